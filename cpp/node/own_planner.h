// The adaptive policy on a node without a master: the node runs the plan (policy/plan.h) over its
// own matches, and follows it as it would a master's. With another policy it does nothing.
// Threads: any. A match queues its keys, and a put does the work before it needs room. While nothing
//   is put, a match does it now and then. Its mutex is taken outside all others.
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

  // REQUIRES (all): no stripe is locked.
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
  std::atomic<Nanos> due_{kNever};  // the next step; there is none before the first prompt
  std::atomic<uint64_t> due_bytes_{UINT64_MAX};  // or once so many have been committed
  std::mutex mutex_;
  // Guarded by mutex_.
  std::unique_ptr<Plan> plan_;
  EvictionHints::Spaces spaces_;
  Nanos now_ = 0, scrubbed_at_ = 0;
  size_t place_ = 0;
};

}  // namespace kvstore
