// OwnPlanner runs the adaptive eviction policy (policy/plan.h) on a node that has no master. It
// queues the prompts that clients look up, and usually passes them to the policy during the next
// put.
// Threads: any. mutex_ is taken before all other locks.
#pragma once

#include "eviction/prompts.h"
#include "node/blocks.h"

namespace kvstore {

class OwnPlanner final : public Plan::Store {
 public:
  OwnPlanner(Blocks& blocks, uint64_t pool_bytes)
      : blocks_(blocks),
        pool_bytes_(pool_bytes),
        on_(blocks.planned.on() && !blocks.clock.timed()) {}
  bool on() const { return on_; }

  // REQUIRES: callers of the next three methods hold none of the block table's locks.
  void add(wire::Prompt prompt, Nanos now);
  void before_put(Nanos now);
  std::string audit();

 private:
  bool holds(const BlockKey& key) override;
  std::vector<bool> classify(std::span<const BlockKey> keys, bool retain) override;
  void step(Nanos now);
  void take_changes();
  Plan::Room room() const;

  Blocks& blocks_;
  const uint64_t pool_bytes_;
  const bool on_;
  Prompts prompts_;
  // Holds the time of the next eviction plan update, or kNever if no prompt has arrived yet.
  std::atomic<Nanos> due_{kNever};
  // When the node's count of written bytes reaches this value, the eviction plan needs an update.
  std::atomic<uint64_t> due_bytes_{UINT64_MAX};
  std::mutex mutex_;
  // mutex_ guards the members below.
  std::unique_ptr<Plan> plan_;
  EvictionHints::Spaces spaces_;
  Nanos now_ = 0, scrubbed_at_ = 0;
};

}  // namespace kvstore
