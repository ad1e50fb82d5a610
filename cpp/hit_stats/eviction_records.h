// EvictionRecords remembers why and when blocks left the store, so that misses can be explained. It
// keeps about one 8-byte record for every two stored blocks. For a sample of the keys, it keeps a
// history that is eight times longer.
//
// A record is identified by its bucket and a 28-bit tag, so about one lookup in 30 million is a
// false positive.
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
  // The times of records are rounded down to a multiple of kTick.
  static constexpr Nanos kTick = 100 * kMillisecond;
  explicit EvictionRecords(Nanos now) : start_(now) {}
  void add(EvictionRecord eviction_record, Nanos now);
  struct Known {
    Cause cause;
    Nanos when;
  };
  std::optional<Known> find(uint64_t name) const;
  // Returns the time since which no eviction record has been lost. Pass true for `sampled` to ask
  // about the sampled keys, which have a longer history.
  Nanos horizon(bool sampled) const { return time_of(horizons_[sampled ? 1 : 0].load()); }
  Nanos start() const { return start_; }
  void fit(uint64_t held_blocks) { held_.store(held_blocks, std::memory_order_relaxed); }
  // Returns how many blocks were evicted from the lowest tier, and so left the store.
  uint64_t num_evicted() const { return num_evicted_.load(); }

 private:
  static constexpr size_t kParts = 16, kWays = 8;
  struct alignas(64) Bucket {
    // Each word packs a 28-bit tag, a 4-bit cause and a 32-bit time in ticks.
    std::array<uint64_t, kWays> words{};
  };
  using Buckets = std::vector<Bucket>;  // The number of buckets is zero or a power of two.
  struct alignas(64) Part {
    mutable std::mutex mutex;
    // tables[0] covers all keys and tables[1] the sampled keys. `mutex` guards both.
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
