// EvictionOrder sorts the blocks in DRAM for eviction, but evicts nothing itself.
// Threads: any.
//
// The block table has 64 separately locked partitions ("stripes"), each with its own eviction
// lists. This class copies each list's oldest access time into an atomic variable. The evictor can
// thus find the oldest block without taking any lock.
#pragma once

#include "policy/policy.h"
#include "stripes/batch_clock.h"
#include "stripes/stripe.h"

namespace kvstore {

class EvictionOrder {
 public:
  EvictionOrder(uint32_t num_frames, PolicyKind kind, const BatchClock& clock);

  // The adaptive policy has three eviction lists. kClassified holds blocks that were marked
  // "retain". kAwaited holds blocks that a decode engine has yet to read. kUnclassified holds the
  // rest.
  static constexpr unsigned kUnclassified = 0, kClassified = 1, kAwaited = 2;
  // A prefilled block waits up to a minute for a decode engine to read it. Returns the cutoff for
  // that wait, which is the current time minus one minute.
  Stamp awaited_since() const;

  // ---- called by BlockTable
  void make_room(const LockedStripe& stripe, uint32_t id, Stamp stamp) {
    policies_[stripe].make_room(id, stamp);
  }
  void insert(const LockedStripe& stripe, uint32_t id, Stamp stamp, uint64_t hash, bool promoted);
  void touch(const LockedStripe& stripe, uint32_t id, Stamp stamp, bool used);
  void erase(const LockedStripe& stripe, uint32_t id, bool evicted);
  void count_busy(const LockedStripe& stripe, uint32_t id, int change);
  void unpark(const LockedStripe& stripe, uint32_t id, Stamp stamp = 0, bool used = false);
  // Updates the last-access time of the 2 MiB memory frame where the block starts.
  void note_use(const LockedStripe& stripe, uint32_t id, Stamp stamp);

  // Moves a block to another eviction list, and advances its last-access time to `stamp`. The time
  // never moves backwards.
  void move(const LockedStripe& stripe, uint32_t id, unsigned list, Stamp stamp);

  Stamp stamp_of(const LockedStripe& stripe, uint32_t id) const {
    return policies_[stripe].stamp_of(id);
  }
  struct Victim {
    Stamp stamp = kNoStamp;
    uint32_t stripe = 0;
    unsigned list = 0;
  };
  // Returns the next block to evict from a size class, preferably one older than `limit`.
  Victim first_of(SizeClass size_class, Stamp limit = kNoStamp) const;
  Victim oldest_in(SizeClass size_class, unsigned list) const;
  bool has_blocks(SizeClass size_class) const {
    return num_of_class_[size_class].load(std::memory_order_relaxed) > 0;
  }
  // Checks that `victim`, which was chosen without a lock, can still be evicted. Returns its block
  // id if so, and kNotHere otherwise.
  uint32_t confirm(const LockedStripe& stripe, SizeClass size_class, const Victim& victim);
  Stamp oldest_stamp(std::optional<SizeClass> except = std::nullopt) const;
  struct FrameUse {
    // `busy` is the number of leased or pinned blocks in this 2 MiB of memory. Blocks of
    // kLargeClass are not counted.
    std::atomic<uint32_t> busy{0};
    // `youngest` is the time of the latest access to this 2 MiB of memory. Removing a block does
    // not change it.
    std::atomic<Stamp> youngest{0};
    // `size_class` is the size class of the last block added or accessed in this 2 MiB of memory.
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
  // `oldest_` holds the access time of the oldest block on each eviction list. Writers must hold
  // the lock that guards the list. Readers need no lock.
  const std::unique_ptr<std::atomic<Stamp>[]> oldest_;
  // Each eviction list of each size class has a bitmask here. Bit i is set if stripe i has blocks
  // on that list, so a search can skip the other stripes.
  std::vector<std::atomic<uint64_t>> occupied_;
  static_assert(kStripes <= 64);
  alignas(64) std::atomic<int64_t> num_of_class_[kNumClasses + 1] = {};
  std::atomic<int64_t> num_awaited_[kNumClasses + 1] = {};
  mutable std::mutex mutex_;
  std::map<Shape, int64_t> num_of_large_shape_;  // Guarded by mutex_.
};

}  // namespace kvstore
