// Makes room in the pool. It takes each victim from eviction/victims.h, demotes
// that block if the tier admits it, and drops it from the table. It also moves frames between sizes.
// Threads: any. It has no thread and never waits.
#pragma once

#include "eviction/victims.h"
#include "node/compactor.h"

namespace kvstore {

// What eviction may do for a put.
struct EvictionLimits {
  Stamp stamp = kNoStamp;     // No block that was used since then is evicted.
  bool unwritten = false;     // If the tier is behind, blocks are evicted without a demotion.
  bool only_demotes = false;  // A block that the tier refuses stays.
};

class Evictor {
 public:
  Evictor(Segment& segment, Pool& pool, const Stripes& stripes, const NamespaceRegistry& namespaces,
          Victims& victims, TierIndex& tier_index, BlockTable& table, uint64_t reserve_blocks);

  // Takes a slot, and evicts for it within the limits. The second one applies a tenant's quota.
  // It also demotes blocks beyond the limits' stamp, so that a chain can outgrow the DRAM.
  std::optional<Pool::Taken> take_slot(uint64_t length, const EvictionLimits& limits);
  std::optional<Pool::Taken> take_slot(Tenant* tenant, uint64_t length,
                                       const EvictionLimits& limits);
  // Evicts until every size in use has its reserve of free slots. Returns whether all have.
  bool refill_reserves();
  bool reserve_full(const Shape& shape) const { return reserve_lacks(shape) == 0; }
  uint64_t free_bytes() const;
  uint64_t spare_bytes() const;  // of unwanted blocks, beyond those that the reserves are to take
  // While memory is still being populated nothing is evicted, since more room is coming.
  void set_growing(bool growing) { growing_.store(growing); }
  bool growing() const { return growing_.load(); }
  // Writes a block to the tier and keeps it in DRAM. Returns false if the tier is behind.
  bool write_back(EntryRef ref);

 private:
  enum class Outcome : uint8_t { kGone, kUsedMeanwhile, kTierBehind, kRefused, kMayDrop };
  std::optional<Pool::Taken> take_within_quota(Tenant* tenant, uint64_t length,
                                               const EvictionLimits& limits);
  bool evict_for(const Shape& shape, const EvictionLimits& limits);
  enum class Compacted : uint8_t { kFrameFreed, kTooFewHoles, kStuck };
  Compacted compact_for(const Shape& shape);
  bool evict_over_quota(const Shape& shape, const EvictionLimits& limits,
                        bool spares_wanted = false);
  bool evict_by_plan(const Shape& shape, const EvictionLimits& limits);
  std::optional<uint64_t> evict_one(const Victims::Query& query,
                                    const EvictionLimits& limits);  // its bytes
  bool evict_batch(const Shape& shape);
  bool evict_other_frame(SizeClass own, const EvictionLimits& limits);
  bool evict_frame(uint32_t frame, const EvictionLimits& limits);
  // These two release the lock while they copy.
  Outcome evict(LockedStripe& stripe, uint32_t id, const EvictionLimits& limits);
  Outcome demote(LockedStripe& stripe, uint32_t id, const EvictionLimits& limits);
  uint64_t reserve_for(const Shape& shape) const;
  uint64_t reserve_lacks(const Shape& shape) const;  // Returns a number of slots.
  uint64_t unreserved_bytes() const;

  Segment& segment_;
  Pool& pool_;
  const Stripes& stripes_;
  const NamespaceRegistry& namespaces_;
  Victims& victims_;
  TierIndex& tier_index_;
  BlockTable& table_;
  Compactor compactor_{segment_, pool_, stripes_, table_};
  const uint64_t reserve_blocks_;
  std::atomic<bool> growing_{false};
};

}  // namespace kvstore
