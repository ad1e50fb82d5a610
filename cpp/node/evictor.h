// Evictor frees space in the DRAM pool. It asks eviction/victims.h which block to evict, offers
// that block to the SSD tier, and drops it from DRAM. It also moves memory from one size class to
// another.
//
// Soft-pinned blocks go last. But if they left no room at all, each new block would be the next
// victim. So when few other blocks are left to evict, the least recently used soft pins end.
// Threads: any. The class has no thread of its own and never waits.
#pragma once

#include "eviction/victims.h"
#include "node/compactor.h"
#include "node/pin_room.h"

namespace kvstore {

// EvictionLimits restricts which blocks may be evicted to make space for a put.
struct EvictionLimits {
  // A block may be evicted only if it was last used before this time, or is marked "evict first".
  Stamp stamp = kNoStamp;
  // If true, eviction does not wait for a busy SSD. It drops the victim without saving a copy.
  bool unwritten = false;
  bool only_demotes = false;  // If true, a victim that the SSD tier refuses stays in DRAM.
  // If true, no soft pin ends for this block, which is only a further replica.
  bool spares_soft_pins = false;
  // If true, blocks with a persistent pin may be moved when nothing else makes room. The caller must
  // hold back other puts, which would fill the holes that this needs.
  bool moves_kept = false;
};

// These counters only increase. wire::Outcomes says what they count.
struct RoomCounters {
  std::atomic<uint64_t> refused{0}, dropped{0}, demoted{0}, not_demoted{0};
};

class Evictor {
 public:
  Evictor(Segment& segment, Pool& pool, const Stripes& stripes, const NamespaceRegistry& namespaces,
          Victims& victims, TierIndex& tier_index, BlockTable& table, const PinRoom& pin_room,
          uint64_t reserve_blocks);

  // Allocates a slot, evicting within `limits` if necessary.
  std::optional<Pool::Taken> take_slot(uint64_t length, const EvictionLimits& limits);
  // Allocates a slot within the tenant's quota, evicting blocks if necessary. If `limits` protects
  // too many blocks, some of the protected ones are moved to the SSD.
  std::optional<Pool::Taken> take_slot(Tenant* tenant, uint64_t length,
                                       const EvictionLimits& limits);
  // Evicts blocks until there are enough free slots of each size. Returns false if it runs out of
  // blocks to evict.
  bool refill_reserves();
  bool reserve_full(const Shape& shape) const { return reserve_shortfall(shape) == 0; }
  uint64_t free_bytes() const;
  // Returns the total size of the blocks marked "evict first", minus the bytes that background
  // eviction is about to free.
  uint64_t spare_bytes() const;
  // Nothing is evicted while the pool's memory is still being populated, since more space is
  // coming.
  void set_growing(bool growing) { growing_.store(growing); }
  bool growing() const { return growing_.load(); }
  // A pool that grows on demand keeps only some memory free. want_growth() notes a block that has
  // found no slot, and growth_is_wanted() is true until that much memory has been free.
  void want_growth(uint64_t length);
  bool growth_is_wanted();
  // Writes a block to the SSD tier without evicting it. Returns false if the tier has a write
  // backlog, in which case the caller should retry.
  bool write_back(EntryRef ref);
  RoomCounters& counters() { return counters_; }

 private:
  enum class Outcome : uint8_t { kGone, kUsedMeanwhile, kTierBehind, kRefused, kMayDrop };
  std::optional<Pool::Taken> take_within_quota(Tenant* tenant, uint64_t length,
                                               const EvictionLimits& limits);
  bool evict_for(const Shape& shape, const EvictionLimits& limits);
  enum class Compacted : uint8_t { kFrameFreed, kTooFewHoles, kStuck };
  Compacted compact_for(const Shape& shape, bool moves_kept = false);
  bool evict_over_quota(const Shape& shape, const EvictionLimits& limits,
                        bool spares_retained = false);
  bool evict_by_plan(const Shape& shape, const EvictionLimits& limits);
  bool evict_around_soft_pins(const Shape& shape, const EvictionLimits& limits);
  bool evict_around_kept_pins(const Shape& shape, const EvictionLimits& limits);
  bool fits_beside_busy_blocks(const Shape& shape) const;
  // In the next two methods, a null `tenant` stands for the whole pool.
  void keep_room_for_new_blocks(const Tenant* tenant);
  bool end_soft_pin(const Tenant* tenant, Stamp limit);
  std::optional<LockedEntry> next_victim(const Victims::Query& query, const EvictionLimits& limits);
  // Evicts one block and returns its length in bytes, or nullopt if none could be evicted.
  std::optional<uint64_t> evict_one(const Victims::Query& query, const EvictionLimits& limits);
  bool evict_batch(const Shape& shape);
  bool evict_other_frame(SizeClass own, const EvictionLimits& limits);
  bool evict_frame(uint32_t frame, const EvictionLimits& limits, bool ends_soft_pins = false);
  // evict() and demote() temporarily release the caller's lock while they copy the block to SSD.
  Outcome evict(LockedStripe& stripe, uint32_t id, const EvictionLimits& limits);
  Outcome demote(LockedStripe& stripe, uint32_t id, const EvictionLimits& limits);
  bool is_lost_early(const LockedStripe& stripe, uint32_t id) const;
  uint64_t reserve_for(const Shape& shape) const;
  // Returns how many more slots of this size must be freed to reach the evictor's target.
  uint64_t reserve_shortfall(const Shape& shape) const;
  uint64_t unreserved_bytes() const;

  Segment& segment_;
  Pool& pool_;
  const Stripes& stripes_;
  const NamespaceRegistry& namespaces_;
  Victims& victims_;
  TierIndex& tier_index_;
  BlockTable& table_;
  const PinRoom& pin_room_;
  Compactor compactor_{segment_, pool_, stripes_, table_};
  const uint64_t reserve_blocks_;
  std::atomic<bool> growing_{false};
  std::atomic<uint64_t> frames_wanted_{0};
  RoomCounters counters_;
};

}  // namespace kvstore
