// EvictionHints applies the adaptive policy's hints to the blocks in DRAM and on SSD
// (eviction/planned_order.h). A hint has only a key, so all namespaces are searched for the block.
// Threads: any. REQUIRES: callers hold no stripe lock.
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
  using Spaces = std::vector<const Namespace*>;
  // Marks a block as retained or evict-first, and returns whether the node holds it. If `retain` is
  // nullopt, only checks for the block. Pass the result of spaces() as `demoted`, and the hint's
  // index in its batch as `place`.
  bool classify(const BlockKey& key, std::optional<bool> retain, Spaces& demoted, Nanos now,
                size_t place);
  Spaces spaces() const;  // Returns the namespaces that have blocks on SSD.

 private:
  const Stripes& stripes_;
  const NamespaceRegistry& namespaces_;
  PlannedOrder& planned_;
  TierIndex& tier_index_;
};

}  // namespace kvstore
