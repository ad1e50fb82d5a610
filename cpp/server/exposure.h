// Exposure registers a node's pool with each NIC in the background, so that UCX clients can read
// the pool by RDMA.
//
// The pool is registered in pieces, because some NICs refuse regions above 2 GiB, and because a
// registration blocks all other calls into that NIC's library. Clients before wire version 4
// support only one remote key per NIC, so the first of them triggers a second registration of the
// whole pool.
//
// All methods are thread-safe and non-blocking, and each registration runs on its own thread. An
// Exposure owns the registered regions. Its UCX ports do not check tokens.
#pragma once

#include <atomic>
#include <future>
#include <memory>
#include <mutex>
#include <optional>
#include <string>
#include <vector>

#include "node/node.h"
#include "wire/ucx.h"
#include "wire/wire_messages.h"

namespace kvstore {

class Exposure {
 public:
  // Opens the NICs, which register the pool once it is populated. On failure, returns null and sets
  // `error`.
  static std::shared_ptr<Exposure> open(std::shared_ptr<Node> node, std::string* error);
  ~Exposure();
  Exposure(const Exposure&) = delete;
  Exposure& operator=(const Exposure&) = delete;

  const Fabrics& nics() const { return nics_; }  // Returns the node's RDMA NICs, if any.
  // Returns the fabric for the NIC index in a Fetch request, or null if that fabric is not open.
  std::shared_ptr<Fabric> fabric(uint8_t nic);
  // Returns the addresses and remote keys for a client, and starts any registration that they need.
  // Returns nullopt if the caller must ask again later.
  std::optional<wire::Reached> reach(bool by_nic, bool in_pieces);

  std::atomic<unsigned> num_probes{0};  // num_probes counts the clients' RDMA probes in progress.

 private:
  struct Opened {
    // If opening failed, `fabric` is null and `why` has the reason.
    std::shared_ptr<Fabric> fabric;
    std::string why;
  };
  // The list of regions is empty if the NIC refused the registration.
  using Regions = std::vector<std::unique_ptr<Fabric::Region>>;
  struct Port {
    std::shared_future<Regions> pieces, whole;
  };
  Exposure(std::shared_ptr<Node> node, Fabrics nics);
  Regions lend(Fabric& fabric, bool in_pieces) const;

  // node_ is declared first, so that its memory outlives the registered regions.
  const std::shared_ptr<Node> node_;
  const Fabrics nics_;
  const uint64_t piece_bytes_;
  std::atomic<bool> ending_{false};
  std::mutex mutex_;
  // mutex_ guards the fields below. In the general fabric, UCX chooses the device. It serves
  // clients of release 0.2 and clients without an RDMA NIC. It registers the pool a second time, so
  // a node with NICs opens it only on demand.
  std::shared_future<Opened> general_;
  std::vector<Port> ports_;  // Each NIC has one port, and the general fabric has the last.
};

}  // namespace kvstore
