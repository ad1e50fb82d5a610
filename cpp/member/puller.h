// Puller does the I/O for copying blocks from other nodes, as scheduled by the Pulls class. It
// requests the blocks, and receives them directly into the pool over TCP or RDMA.
// A Puller owns its connections to the other nodes, and is not thread-safe.
#pragma once

#include <map>

#include "client/remote_memory.h"
#include "member/agent.h"

namespace kvstore {

class Puller {
 public:
  // If `nics` is not empty, blocks are read by RDMA from the nodes that support it. Setting the
  // `ending` flag interrupts any blocking call.
  Puller(Agent& agent, Token token, Fabrics nics, const std::atomic<bool>& ending)
      : agent_(agent), token_(std::move(token)), nics_(std::move(nics)), ending_(ending) {}

  void run(Pulls::Pull pull);
  void close_connections() { sources_.clear(); }

 private:
  struct Source {
    std::unique_ptr<Link> link;
    std::shared_ptr<RemoteMemory> remote_memory;  // The pointer is null without RDMA.
  };
  Source* source_of(const Pulls::Pull& pull, std::string* error);
  bool receive(Source& source, std::optional<size_t> path, const wire::Pulled& pulled,
               Pulls::Pull& pull);

  Agent& agent_;
  const Token token_;
  const Fabrics nics_;
  const std::atomic<bool>& ending_;
  std::map<uint64_t, Source> sources_;  // The key is the source node's epoch.
  Nanos warned_at_ = 0;
};

}  // namespace kvstore
