// The order in which blocks leave DRAM: a Policy for each stripe, and summaries by size class and
// by frame that the evictor reads without a lock. It names victims and evicts nothing.
// Threads: any.
#pragma once

#include "policy/policy.h"
#include "stripes/batch_clock.h"
#include "stripes/stripe.h"

namespace kvstore {

class EvictionOrder {
 public:
  EvictionOrder(uint32_t num_frames, PolicyKind kind, const BatchClock& clock);

  // The lists of a node that takes plans (planned_order.h).
  static constexpr unsigned kUnclassified = 0, kClassified = 1, kAwaited = 2;
  Stamp awaited_since() const;  // A handover that was last used before this is over.

  // ---- what the table calls
  void insert(const LockedStripe& stripe, uint32_t id, Stamp stamp, uint64_t hash, bool promoted);
  void touch(const LockedStripe& stripe, uint32_t id, Stamp stamp, bool used);
  void erase(const LockedStripe& stripe, uint32_t id, bool evicted);
  void count_busy(const LockedStripe& stripe, uint32_t id, int change);
  void unpark(const LockedStripe& stripe, uint32_t id, Stamp stamp = 0, bool used = false);
  void note_use(const LockedStripe& stripe, uint32_t id, Stamp stamp);  // for the block's frame

  // Puts a block into another list, with `stamp` if that is later than its own.
  void move(const LockedStripe& stripe, uint32_t id, unsigned list, Stamp stamp);

  Stamp stamp_of(const LockedStripe& stripe, uint32_t id) const {
    return policies_[stripe].stamp_of(id);
  }
  // The next victim of a size class: its stamp, stripe and list. If it is not older than the
  // limit, no block of the class is. Handovers come last, unless they are most of the blocks.
  struct Victim {
    Stamp stamp = kNoStamp;
    uint32_t stripe = 0;
    unsigned list = 0;
  };
  Victim first_of(SizeClass size_class, Stamp limit = kNoStamp) const;
  Victim oldest_in(SizeClass size_class, unsigned list) const;
  bool has_blocks(SizeClass size_class) const {
    return num_of_class_[size_class].load(std::memory_order_relaxed) > 0;
  }
  // Returns its id, or kNotHere if it was used meanwhile or is busy. A busy one is parked.
  uint32_t confirm(const LockedStripe& stripe, SizeClass size_class, const Victim& victim);
  Stamp oldest_stamp(std::optional<SizeClass> except = std::nullopt) const;
  struct FrameUse {
    std::atomic<uint32_t> busy{0};      // small blocks under a lease or pin
    std::atomic<Stamp> youngest{0};     // the last use of any block in it, also of one that is gone
    std::atomic<SizeClass> size_class;  // of the block that came last
  };
  const FrameUse& frame(uint32_t number) const { return frames_[number]; }
  std::vector<Shape> shapes_in_use() const;
  int64_t num_blocks(const Shape& shape) const;
  uint64_t num_blocks() const;
  const Policy& policy(const LockedStripe& stripe) const { return policies_[stripe]; }

 private:
  std::atomic<Stamp>& oldest(SizeClass size_class, unsigned list, uint32_t stripe) const {
    return oldest_[(size_class * num_lists_ + list) * kStripes + stripe];
  }
  void publish(const LockedStripe& stripe, SizeClass size_class);
  void count_shape(const LockedStripe& stripe, uint32_t id, int change);
  void count_awaited(const LockedStripe& stripe, uint32_t id, int change);

  const BatchClock& clock_;
  PolicyRule rule_;
  const unsigned num_lists_ = rule_.num_lists();
  alignas(64) PerStripe<Policy> policies_{rule_};
  const std::unique_ptr<FrameUse[]> frames_;
  const std::unique_ptr<std::atomic<Stamp>[]> oldest_;  // Each is written under its stripe's lock.
  // Each size class and list has a bit for each stripe in which it is not empty.
  std::vector<std::atomic<uint64_t>> occupied_;
  static_assert(kStripes <= 64);
  alignas(64) std::atomic<int64_t> num_of_class_[kNumClasses + 1] = {};
  std::atomic<int64_t> num_awaited_[kNumClasses + 1] = {};
  mutable std::mutex mutex_;
  std::map<Shape, int64_t> num_of_large_shape_;  // guarded by mutex_
};

}  // namespace kvstore
