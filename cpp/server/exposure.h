// A node's pool as UCX's clients read it: registered with each NIC, in the background.
//
// The pool is lent in pieces, because some NICs take no region above 2 GiB, and because nothing else
// may call a NIC's library during a registration. Clients before wire 4 know one key for a NIC, so
// the first of them has the pool lent once more, whole.
// Threads: any; no call waits. Each registration has a thread of its own.
// Owns: the regions. Its ports know no token.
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
  // Opens the NICs, which register the pool once it is populated. Null, with why.
  static std::shared_ptr<Exposure> open(std::shared_ptr<Node> node, std::string* error);
  ~Exposure();
  Exposure(const Exposure&) = delete;
  Exposure& operator=(const Exposure&) = delete;

  const Fabrics& nics() const { return nics_; }  // It is empty if the node has no NIC.
  // The fabric that a Fetch names. Null if no client was told of it.
  std::shared_ptr<Fabric> fabric(uint8_t nic);
  // Begins what such a client needs. Empty: the answer is not known yet, so ask again.
  std::optional<wire::Reached> reach(bool by_nic, bool in_pieces);

  std::atomic<unsigned> num_probes{0};  // of clients, under way

 private:
  struct Opened {
    std::shared_ptr<Fabric> fabric;  // Null, with why.
    std::string why;
  };
  using Regions = std::vector<std::unique_ptr<Fabric::Region>>;  // None: the NIC has refused.
  struct Port {
    std::shared_future<Regions> pieces, whole;
  };
  Exposure(std::shared_ptr<Node> node, Fabrics nics);
  Regions lend(Fabric& fabric, bool in_pieces) const;

  const std::shared_ptr<Node> node_;  // It comes first: the regions end before its memory.
  const Fabrics nics_;
  const uint64_t piece_bytes_;
  std::atomic<bool> ending_{false};
  std::mutex mutex_;
  // Guarded by mutex_. The general fabric, in which UCX chooses, is for clients of 0.2 and those
  // without a NIC. It registers the pool once more, so a node with NICs opens it for the first of them.
  std::shared_future<Opened> general_;
  std::vector<Port> ports_;  // of each NIC, and then of the general fabric
};

}  // namespace kvstore
