// Exposure registers a node's pool with each NIC in the background, so that UCX clients can read
// the pool by RDMA.
//
// The pool is registered as several RDMA regions, because some NICs refuse regions above 2 GiB, and
// a long registration stalls other calls into the NIC's library.
//
// Clients older than wire version 4 need a single remote key. When one connects, the whole pool is
// additionally registered as one region.
//
// All methods are thread-safe. None blocks, because RDMA memory registration runs on background
// threads. An Exposure owns the registered regions. Connections to its UCX ports are not
// authenticated.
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
  // Opens the RDMA NICs. The pool is registered with them in the background, once its pages are
  // faulted in. On failure, returns null and sets `error`.
  static std::shared_ptr<Exposure> open(std::shared_ptr<Node> node, std::string* error);
  ~Exposure();
  Exposure(const Exposure&) = delete;
  Exposure& operator=(const Exposure&) = delete;

  const Fabrics& nics() const { return nics_; }  // Returns the node's RDMA NICs, if any.
  // Returns the UCX context (Fabric) of the NIC with this index, or null if it is not open.
  std::shared_ptr<Fabric> fabric(uint8_t nic);
  // Returns the UCX addresses and remote keys with which a client can read the pool. If the pool is
  // not registered for RDMA yet, this starts the registration and returns nullopt, and the caller
  // must retry.
  std::optional<wire::Reached> reach(bool by_nic, bool in_pieces);

  std::atomic<unsigned> num_probes{0};  // num_probes counts the clients' RDMA probes in progress.

 private:
  struct Opened {
    // If opening failed, `fabric` is null and `why` has the reason.
    std::shared_ptr<Fabric> fabric;
    std::string why;
  };
  // Regions lists the pool's RDMA memory regions on one NIC. It is empty if registering them
  // failed.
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
  // mutex_ guards the fields below.
  // general_ is a fallback UCX context for clients that have no RDMA NIC or run kvstore 0.2. A node
  // with RDMA NICs opens it only on demand, to avoid registering the whole pool once more.
  std::shared_future<Opened> general_;
  std::vector<Port> ports_;  // ports_ has one entry per NIC, plus a last one for general_.
};

}  // namespace kvstore
