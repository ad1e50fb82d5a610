// Exposure registers a node's pool with each NIC in the background, so that UCX clients can read
// the pool by RDMA.
//
// The pool is registered as several RDMA regions, because some NICs refuse regions above 2 GiB, and
// a long registration stalls other calls into the NIC's library.
//
// Clients before kvstore 0.4 expect one RDMA remote key for the whole pool. When such a client
// connects, the pool is registered a second time, in one piece.
//
// All methods are thread-safe. Memory is registered for RDMA on background threads, and only the
// destructor waits for them. The memory stays registered until the Exposure is destroyed.
//
// Connections to the node's UCX ports are not authenticated.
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
  // Returns the UCX context of the NIC with this index. An out-of-range index selects the fallback
  // context, which is null until it has been opened.
  std::shared_ptr<Fabric> fabric(uint8_t nic);
  // Returns the UCX addresses and remote keys with which a client can read the pool. A result of
  // nullopt means that setup is still running in the background, and the caller must retry. With
  // in_pieces=true, the addresses are returned early, without keys, while the pool is registering.
  std::optional<wire::Reached> reach(bool by_nic, bool in_pieces);

  // num_probes is the number of RDMA connection tests that clients are running right now.
  std::atomic<unsigned> num_probes{0};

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
  std::mutex mutex_;  // mutex_ guards the fields below.
  // general_ is a fallback UCX context for clients that have no RDMA NIC or run kvstore 0.2. Each
  // context must register the whole pool, so a node with RDMA NICs opens this one only on demand.
  std::shared_future<Opened> general_;
  // ports_[i] holds the memory registered with NIC i. One extra entry at the end serves the
  // fallback UCX context.
  std::vector<Port> ports_;
};

}  // namespace kvstore
