// The adaptive eviction policy sends hints that say "keep this block" or "evict it first"
// (eviction/planned_order.h). EvictionHints applies them to the blocks in DRAM and on SSD. A hint
// names no namespace, so its key is looked up in all of them.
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
  // Marks a block as "keep" (`retain` is true) or "evict first" (false). With nullopt, the block is
  // left unchanged. Returns whether the node holds the block.
  //
  // `demoted` lists the namespaces to search on SSD, as returned by spaces(). `place` is the key's
  // index in the caller's batch.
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
