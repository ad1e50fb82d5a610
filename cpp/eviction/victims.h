// The one way to choose the block that leaves DRAM next. The caller says whose it must be, by the
// quotas, or of which size. The policy says which: a plan that is in force (planned_order.h), and
// then the order of use (eviction_order.h). It evicts nothing.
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

  // With neither a tenant nor a size, only what a plan gives up is a victim.
  struct Query {
    Stamp limit = kNoStamp;  // A block that was used since then is none, unless it is unwanted.
    Tenant* tenant = nullptr;
    std::optional<SizeClass> size_class{};
    bool spares_wanted = false;  // The room is not needed yet.
  };
  std::optional<LockedEntry> next(const Query& query);  // an idle block
  // Returns a query that holds for a whole batch of victims of this size: it ends where another size
  // has an older block. There is none while a quota or a plan may prefer other blocks.
  std::optional<Query> batch_query(SizeClass size_class) const;
  // Returns whether the block is idle, and was last used before the limit.
  bool may_go(const LockedStripe& stripe, uint32_t id, Stamp limit) const {
    return !stripe->entry(id).busy() && order_.stamp_of(stripe, id) < limit;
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
  // Returns whether another size's oldest block is old enough for that size to lose a frame.
  bool is_much_older(Stamp other, Stamp own) const;
  bool is_busy(uint32_t frame) const {
    return order_.frame(frame).busy.load(std::memory_order_relaxed) > 0;
  }
  // Returns the idle frame of another size whose last use is the oldest, with the stamp of that use.
  using AgedFrame = std::pair<Stamp, uint32_t>;
  std::optional<AgedFrame> oldest_frame(SizeClass own, Stamp limit,
                                        std::span<const uint32_t> passed);
  uint64_t num_frame_scans() const { return num_frame_scans_.load(); }

  // The last use of the blocks that go next. Under a plan a victim is worth as much as a block of
  // the age at which LRU would evict.
  Stamp next_stamp(uint64_t batch) const;

 private:
  std::optional<LockedEntry> given_up(const Query& query);
  std::optional<LockedEntry> oldest(SizeClass size_class, Stamp limit);

  const uint32_t num_frames_;
  const Stripes& stripes_;
  const BatchClock& clock_;
  EvictionOrder& order_;
  Quotas& quotas_;
  PlannedOrder& planned_;
  std::atomic<uint64_t> num_frame_scans_{0};
  // What a size class knows of the frames of the others.
  struct OldFrames {
    std::vector<AgedFrame> noted;  // the oldest frames, the very oldest last
    Stamp none_before = 0;         // A search found no frame older than this.
    uint32_t skips = 0;            // calls until the next search; busy frames may be idle by then
  };
  std::mutex mutex_;
  std::array<OldFrames, kLargeClass + 1> old_frames_;  // guarded by mutex_
};

}  // namespace kvstore
