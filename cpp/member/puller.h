// Moves the bytes of the copies that pulls.h decides on: it asks the source, over TCP or RDMA, and
// receives straight into the slots.
// Threads: one at a time.
// Owns: its connections to sources.
#pragma once

#include <map>

#include "client/remote_memory.h"
#include "member/agent.h"

namespace kvstore {

class Puller {
 public:
  // With `nics` it reads by RDMA from sources that offer it. `ending` cancels its waits.
  Puller(Agent& agent, Token token, Fabrics nics, const std::atomic<bool>& ending)
      : agent_(agent), token_(std::move(token)), nics_(std::move(nics)), ending_(ending) {}

  void run(Pulls::Pull pull);
  void close_connections() { sources_.clear(); }

 private:
  struct Source {
    std::unique_ptr<Link> link;
    std::shared_ptr<RemoteMemory> remote_memory;  // It is null without RDMA.
  };
  Source* source_of(const Pulls::Pull& pull, std::string* error);
  bool receive(Source& source, std::optional<size_t> path, const wire::Pulled& pulled,
               Pulls::Pull& pull);

  Agent& agent_;
  const Token token_;
  const Fabrics nics_;
  const std::atomic<bool>& ending_;
  std::map<uint64_t, Source> sources_;  // by epoch
  Nanos warned_at_ = 0;
};

}  // namespace kvstore
