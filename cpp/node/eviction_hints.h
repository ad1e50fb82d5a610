// The adaptive eviction policy marks keys as "keep" or "evict first" (eviction/planned_order.h).
// EvictionHints applies these hints to the blocks in DRAM and on SSD, in any namespace.
// Threads: any. REQUIRES: callers hold no lock of the block table.
#pragma once

#include "eviction/planned_order.h"
#include "node/tier_index.h"

namespace kvstore {

class EvictionHints {
 public:
  EvictionHints(const Stripes& stripes, const NamespaceRegistry& namespaces, BatchClock& clock,
                PlannedOrder& planned, TierIndex& tier_index)
      : stripes_(stripes),
        namespaces_(namespaces),
        clock_(clock),
        planned_(planned),
        tier_index_(tier_index) {}

  void apply(const wire::EvictionPlan& plan, Nanos now);
  using Spaces = std::vector<const Namespace*>;
  // Returns whether the node holds the block. If `retain` has a value, also marks the block as
  // "keep" (true) or "evict first" (false).
  //
  // `demoted` lists the namespaces that have blocks on SSD. `used` is the time at which a prompt has
  // used the block, or nullopt if the block has only arrived. A copy from another node thus keeps
  // its age, and does not push out newer blocks.
  bool classify(const BlockKey& key, std::optional<bool> retain, Spaces& demoted, Nanos now,
                std::optional<Stamp> used);
  // Returns the stamp of a prompt's block. A prompt's `batch` comes from BatchClock::next().
  static Stamp stamp_in(uint64_t batch, size_t depth) {
    return make_stamp(batch, std::min<size_t>(depth, kBatchBlocksMax - 1));
  }
  Spaces spaces() const;  // Returns the namespaces that have blocks on SSD.

 private:
  const Stripes& stripes_;
  const NamespaceRegistry& namespaces_;
  BatchClock& clock_;
  PlannedOrder& planned_;
  TierIndex& tier_index_;
};

}  // namespace kvstore
