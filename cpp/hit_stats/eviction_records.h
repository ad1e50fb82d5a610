// Why and when blocks have gone, in eight bytes each. It remembers the last departures, about half as
// many as the store holds blocks, and those of a sample of the keys for eight times as long.
// A name is known by its bucket and 28 more bits, so one stranger in 30 million is mistaken.
// Threads: any. Its mutexes are taken inside all others. It reads no clock: `now` is an argument.
#pragma once

#include <atomic>
#include <mutex>
#include <optional>

#include "values/causes.h"

namespace kvstore {

class EvictionRecords {
 public:
  static constexpr Nanos kTick = 100 * kMillisecond;  // Times are rounded down to it.
  explicit EvictionRecords(Nanos now) : start_(now) {}
  void add(EvictionRecord eviction_record, Nanos now);
  struct Known {
    Cause cause;
    Nanos when;
  };
  std::optional<Known> find(uint64_t name) const;
  // Every departure after this time is remembered: of all keys, or with `sampled` of the sample.
  Nanos horizon(bool sampled) const { return time_of(horizons_[sampled ? 1 : 0].load()); }
  Nanos start() const { return start_; }
  void fit(uint64_t held_blocks) { held_.store(held_blocks, std::memory_order_relaxed); }
  uint64_t num_evicted() const { return num_evicted_.load(); }  // from the last tier

 private:
  static constexpr size_t kParts = 16, kWays = 8;
  struct alignas(64) Bucket {
    std::array<uint64_t, kWays> words{};  // tag (28 bits), cause (4), tick (32)
  };
  using Buckets = std::vector<Bucket>;  // Their number is zero or a power of two.
  struct alignas(64) Part {
    mutable std::mutex mutex;
    std::array<Buckets, 2> tables;  // of all keys and of the sample; guarded by mutex
  };
  Nanos time_of(uint32_t tick) const { return start_ + tick * kTick; }
  void grow(Buckets& buckets, bool sampled) const;

  const Nanos start_;
  std::array<Part, kParts> parts_;
  std::array<std::atomic<uint32_t>, 2> horizons_{};
  std::atomic<uint64_t> held_{0}, num_evicted_{0};
};

}  // namespace kvstore
