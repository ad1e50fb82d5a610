// EvictionOrder sorts the blocks in DRAM for eviction. Each stripe of the block table has its own
// Policy. The evictor compares stripes without locking them, by reading the access times that this
// class publishes for each size class and memory frame. The class itself evicts nothing.
// Threads: any.
#pragma once

#include "policy/policy.h"
#include "stripes/batch_clock.h"
#include "stripes/stripe.h"

namespace kvstore {

class EvictionOrder {
 public:
  EvictionOrder(uint32_t num_frames, PolicyKind kind, const BatchClock& clock);

  // The adaptive policy keeps three eviction lists: blocks without an eviction hint, blocks with a
  // hint, and blocks that a decode engine has yet to read (planned_order.h).
  static constexpr unsigned kUnclassified = 0, kClassified = 1, kAwaited = 2;
  // Returns the time one minute ago. Blocks that wait for a decode engine are protected from
  // eviction only if they were accessed after that time.
  Stamp awaited_since() const;

  // ---- called by BlockTable
  void insert(const LockedStripe& stripe, uint32_t id, Stamp stamp, uint64_t hash, bool promoted);
  void touch(const LockedStripe& stripe, uint32_t id, Stamp stamp, bool used);
  void erase(const LockedStripe& stripe, uint32_t id, bool evicted);
  void count_busy(const LockedStripe& stripe, uint32_t id, int change);
  void unpark(const LockedStripe& stripe, uint32_t id, Stamp stamp = 0, bool used = false);
  // Updates the last-access time of the frame that contains the block.
  void note_use(const LockedStripe& stripe, uint32_t id, Stamp stamp);

  // Moves a block to another list, and raises its last-access time to at least `stamp`.
  void move(const LockedStripe& stripe, uint32_t id, unsigned list, Stamp stamp);

  Stamp stamp_of(const LockedStripe& stripe, uint32_t id) const {
    return policies_[stripe].stamp_of(id);
  }
  struct Victim {
    Stamp stamp = kNoStamp;
    uint32_t stripe = 0;
    unsigned list = 0;
  };
  // Returns the next block to evict from a size class, preferring blocks older than `limit`. Blocks
  // that wait for a decode engine are evicted last, unless they fill over half of the size class.
  Victim first_of(SizeClass size_class, Stamp limit = kNoStamp) const;
  Victim oldest_in(SizeClass size_class, unsigned list) const;
  bool has_blocks(SizeClass size_class) const {
    return num_of_class_[size_class].load(std::memory_order_relaxed) > 0;
  }
  // Rechecks an eviction candidate under the lock, and returns its id. Returns kNotHere if the
  // block was just accessed or is in use (leased or pinned). A block in use also leaves its
  // eviction list until it is released.
  uint32_t confirm(const LockedStripe& stripe, SizeClass size_class, const Victim& victim);
  Stamp oldest_stamp(std::optional<SizeClass> except = std::nullopt) const;
  struct FrameUse {
    std::atomic<uint32_t> busy{0};  // Counts the frame's small blocks that are leased or pinned.
    // Holds the latest access time of any block in the frame, including blocks since dropped.
    std::atomic<Stamp> youngest{0};
    // Holds the size class of the block that was most recently added or accessed in this frame.
    std::atomic<SizeClass> size_class;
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
  // Holds the oldest access time of every eviction list. An element is written only under the lock
  // of the stripe that owns the list.
  const std::unique_ptr<std::atomic<Stamp>[]> oldest_;
  // Each eviction list of each size class has a bitmask here. Bit i is set if stripe i has blocks
  // on that list.
  std::vector<std::atomic<uint64_t>> occupied_;
  static_assert(kStripes <= 64);
  alignas(64) std::atomic<int64_t> num_of_class_[kNumClasses + 1] = {};
  std::atomic<int64_t> num_awaited_[kNumClasses + 1] = {};
  mutable std::mutex mutex_;
  std::map<Shape, int64_t> num_of_large_shape_;  // Guarded by mutex_.
};

}  // namespace kvstore
