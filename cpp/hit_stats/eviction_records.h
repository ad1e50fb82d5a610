// EvictionRecords remembers why and when blocks left the store, so that misses can be explained.
//
// Evictions are kept in two hash tables. The first covers all keys, and uses about 4 bytes per
// block in the store. The second covers only 1 key in 32, but goes back eight times as far.
//
// An entry stores only 28 bits of its block's hash. About one lookup in 30 million therefore
// finds another block's eviction by mistake.
//
// All methods are thread-safe. The mutexes are last in the lock order. The class reads no clock:
// callers pass `now`.
#pragma once

#include <atomic>
#include <mutex>
#include <optional>

#include "values/causes.h"

namespace kvstore {

class EvictionRecords {
 public:
  // Eviction times are stored with a resolution of 100 ms, rounded down.
  static constexpr Nanos kTick = 100 * kMillisecond;
  explicit EvictionRecords(Nanos now) : start_(now) {}
  void add(EvictionRecord eviction_record, Nanos now);
  struct Known {
    Cause cause;
    Nanos when;
  };
  std::optional<Known> find(uint64_t name) const;
  // Returns the time since which all evictions are remembered. Sampled keys have a longer history;
  // set `sampled` to ask about those.
  Nanos horizon(bool sampled) const { return time_of(horizons_[sampled ? 1 : 0].load()); }
  Nanos start() const { return start_; }
  void fit(uint64_t held_blocks) { held_.store(held_blocks, std::memory_order_relaxed); }
  // Returns how many blocks were evicted from the lowest tier, and so left the store.
  uint64_t num_evicted() const { return num_evicted_.load(); }

 private:
  static constexpr size_t kParts = 16, kWays = 8;
  struct alignas(64) Bucket {
    // Each word is one eviction: 28 bits of the block's hash, a 4-bit cause, and a 32-bit time in
    // units of kTick.
    std::array<uint64_t, kWays> words{};
  };
  using Buckets = std::vector<Bucket>;  // The number of buckets is zero or a power of two.
  struct alignas(64) Part {
    mutable std::mutex mutex;
    // tables[0] holds the recent evictions of all keys. tables[1] holds a longer history for 1 key
    // in 32. `mutex` guards both.
    std::array<Buckets, 2> tables;
  };
  Nanos time_of(uint32_t tick) const { return start_ + tick * kTick; }
  void grow(Buckets& buckets, bool sampled) const;

  const Nanos start_;
  std::array<Part, kParts> parts_;
  std::array<std::atomic<uint32_t>, 2> horizons_{};
  std::atomic<uint64_t> held_{0}, num_evicted_{0};
};

}  // namespace kvstore
