// Takes a plan's verdicts to the blocks of both tiers (eviction/planned_order.h). A plan knows no
// namespaces, so a verdict holds for its key in all of them.
// Threads: any. REQUIRES (all): no stripe is locked.
#pragma once

#include "eviction/planned_order.h"
#include "node/tier_index.h"

namespace kvstore {

class EvictionHints {
 public:
  EvictionHints(const Stripes& stripes, const NamespaceRegistry& namespaces, PlannedOrder& planned,
                TierIndex& tier_index)
      : stripes_(stripes), namespaces_(namespaces), planned_(planned), tier_index_(tier_index) {}

  void apply(const wire::EvictionPlan& plan, Nanos now);
  // Returns whether the block is held. Without a verdict it only looks. `place` orders the blocks of
  // one time.
  using Spaces = std::vector<const Namespace*>;
  bool classify(const BlockKey& key, std::optional<bool> retain, Spaces& demoted, Nanos now,
                size_t place);
  Spaces spaces() const;  // that may have demoted blocks

 private:
  const Stripes& stripes_;
  const NamespaceRegistry& namespaces_;
  PlannedOrder& planned_;
  TierIndex& tier_index_;
};

}  // namespace kvstore
