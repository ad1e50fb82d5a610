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
  // Opens the RDMA NICs, and starts registering the pool with them in the background. On failure,
  // returns null and sets `error`.
  static std::shared_ptr<Exposure> open(std::shared_ptr<Node> node, std::string* error);
  ~Exposure();
  Exposure(const Exposure&) = delete;
  Exposure& operator=(const Exposure&) = delete;

  const Fabrics& nics() const { return nics_; }  // Returns the node's RDMA NICs, if any.
  // Returns the UCX context for NIC number `nic`. If the number is out of range, returns a
  // general-purpose context, which is null until it has been opened.
  std::shared_ptr<Fabric> fabric(uint8_t nic);
  // Returns the UCX addresses and remote keys that a client needs to read the pool. Starts
  // registering the pool if necessary. Until that finishes, the result is nullopt or has no keys.
  // After nullopt, the caller must retry. After a result without keys, the client asks again.
  std::optional<wire::Reached> reach(bool by_nic, bool in_pieces);

  // num_probes is the number of RDMA connection tests that clients are running right now.
  std::atomic<unsigned> num_probes{0};

 private:
  struct Opened {
    // If opening failed, `fabric` is null and `why` has the reason.
    std::shared_ptr<Fabric> fabric;
    std::string why;
  };
  // This type lists the memory regions that are registered with one NIC. An empty list means that
  // registration failed.
  using Regions = std::vector<std::unique_ptr<Fabric::Region>>;
  struct NicRegistration {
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
  // This UCX context serves clients without RDMA, and kvstore 0.2 clients. It needs its own
  // registration of the pool, so a node with RDMA opens it only on demand.
  std::shared_future<Opened> general_;
  // registrations_[i] holds the memory registered with NIC i. An extra entry at the end is for
  // general_.
  std::vector<NicRegistration> registrations_;
};

}  // namespace kvstore
