// The Victims class chooses the next block to evict from DRAM, but evicts nothing itself. It
// chooses by access history (eviction_order.h) or by the adaptive policy's hints (planned_order.h).
// Threads: any.
#pragma once

#include "eviction/planned_order.h"

namespace kvstore {

class Victims {
 public:
  Victims(uint32_t num_frames, const Stripes& stripes, const BatchClock& clock,
          EvictionOrder& order, Quotas& quotas, PlannedOrder& planned)
      : num_frames_(num_frames),
        stripes_(stripes),
        clock_(clock),
        order_(order),
        quotas_(quotas),
        planned_(planned) {}

  // A Query says which blocks may be evicted. Unless an eviction plan is active, the caller must
  // set `tenant`, `size_class` or `any_size`.
  struct Query {
    // Blocks accessed since this time are not evicted, except for those marked "evict first".
    Stamp limit = kNoStamp;
    Tenant* tenant = nullptr;
    std::optional<SizeClass> size_class{};
    // If true, never evict a block that the adaptive policy wants to keep. Background eviction sets
    // this flag as long as the node has enough free memory.
    bool spares_retained = false;
    bool any_size = false;  // If true, the size classes compete by the age of their next victims.
  };
  // Returns the next block to evict, with its lock held. The block is neither leased nor pinned.
  std::optional<LockedEntry> next(const Query& query);
  // Returns a Query that the caller can pass to next() repeatedly, to evict several blocks of one
  // size class in LRU order. Returns nullopt while quotas are set or an eviction plan is active.
  std::optional<Query> batch_query(SizeClass size_class) const;
  // Returns whether the block is neither leased nor pinned, and was last accessed before `limit`.
  bool may_go(const LockedStripe& stripe, uint32_t id, Stamp limit) const {
    return !stripe->entry(id).busy() && order_.stamp_of(stripe, id) < limit;
  }
  // Returns whether may_go() would hold if the block had no soft pin.
  bool may_go_last(const LockedStripe& stripe, uint32_t id, Stamp limit) const {
    return stripe->entry(id).movable() && order_.stamp_of(stripe, id) < limit;
  }

  // ---- by quota
  bool has_quotas() const { return quotas_.any(); }
  std::vector<Tenant*> over_quota() const { return quotas_.over_quota(); }
  Quotas::MayEvict may_evict(Tenant& tenant) const {
    return quotas_.may_evict(tenant, clock_.current());
  }

  // ---- by the adaptive policy's plan
  bool plan_is_active() const { return planned_.is_active(clock_.current()); }
  bool plan_decides() const { return planned_.decides(); }
  uint64_t evict_first_bytes() const { return planned_.evict_first_bytes(); }
  bool is_given_up(const LockedStripe& stripe, uint32_t id) const {
    return plan_is_active() && planned_.eviction_class(stripe, id) == EvictionClass::kEvictFirst;
  }

  // ---- by size and by frame
  std::vector<Shape> shapes_in_use() const { return order_.shapes_in_use(); }
  int64_t num_blocks(const Shape& shape) const { return order_.num_blocks(shape); }
  Stamp oldest_of(SizeClass size_class) const { return order_.first_of(size_class).stamp; }
  Stamp oldest_except(SizeClass size_class) const { return order_.oldest_stamp(size_class); }
  // Returns whether the access time `other` is much older than `own`. The evictor uses this test to
  // decide when to take memory from another size class.
  bool is_much_older(Stamp other, Stamp own) const;
  bool is_busy(uint32_t frame) const {
    return order_.frame(frame).busy.load(std::memory_order_relaxed) > 0;
  }
  using AgedFrame = std::pair<Stamp, uint32_t>;
  // Returns the least recently used 2 MiB memory frame that can be reassigned to the size class
  // `own`. The frames in `passed` are skipped.
  std::optional<AgedFrame> oldest_frame(SizeClass own, Stamp limit,
                                        std::span<const uint32_t> passed);
  uint64_t num_frame_scans() const { return num_frame_scans_.load(); }

  // Estimates the last-access time of the next block to be evicted. While an eviction plan is
  // active, it estimates what that time would be under LRU.
  Stamp next_stamp(uint64_t batch) const;

 private:
  std::optional<LockedEntry> next_from_plan(const Query& query);
  std::optional<LockedEntry> oldest(std::optional<SizeClass> only, Stamp limit);
  using ClassVictim = std::pair<SizeClass, EvictionOrder::Victim>;
  ClassVictim first_of_any_class(Stamp limit) const;

  const uint32_t num_frames_;
  const Stripes& stripes_;
  const BatchClock& clock_;
  EvictionOrder& order_;
  Quotas& quotas_;
  PlannedOrder& planned_;
  std::atomic<uint64_t> num_frame_scans_{0};
  // A size class that needs memory takes a 2 MiB frame from another size class. Scanning for the
  // oldest frame is slow, so OldFrames caches the result.
  struct OldFrames {
    // `noted` lists the least recently used memory frames, with the oldest at the end.
    std::vector<AgedFrame> noted;
    // A recent search found no evictable memory older than this time.
    Stamp none_before = 0;
    // If a search finds nothing to evict, the next few searches may be skipped. `skips` limits how
    // many, because blocks become evictable again when their leases or pins end.
    uint32_t skips = 0;
  };
  std::mutex mutex_;
  std::array<OldFrames, kLargeClass + 1> old_frames_;  // Guarded by mutex_.
};

}  // namespace kvstore
