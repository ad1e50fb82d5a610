// The adaptive eviction policy marks keys as "keep" or "evict first" (eviction/planned_order.h).
// EvictionHints applies these hints to the blocks in DRAM and on SSD, in any namespace.
// Threads: any. REQUIRES: callers hold no lock of the block table.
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
  // Returns whether the node holds the block. If `retain` has a value, also marks the block as
  // "keep" (true) or "evict first" (false).
  //
  // `demoted` lists the namespaces that have blocks on SSD. `place` is the key's index in its
  // batch.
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
