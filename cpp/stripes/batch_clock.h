// Numbers the batches of a node, from which stamps are made (policy.h). In a cluster the numbers
// follow the time, one a microsecond, so that ages mean the same on every node. So they do under the
// adaptive policy, whose plan speaks of ages.
// Threads: any. It reads no clock: `now` is an argument.
#pragma once

#include <algorithm>

#include "policy/policy.h"

namespace kvstore {

class BatchClock {
 public:
  static constexpr Nanos kMicrosecond = 1'000;
  explicit BatchClock(std::optional<Nanos> start, bool follows_time = false)
      : start_(start), follows_time_(follows_time || start) {}
  bool timed() const { return start_.has_value(); }
  uint64_t current() const { return batch_.load(std::memory_order_relaxed); }
  uint64_t next(Nanos now = 0) {  // Returns a number larger than every one before.
    if (!follows_time_) return batch_.fetch_add(1, std::memory_order_relaxed);
    uint64_t least = current(), batch;
    do {
      batch = std::max(least, at(now));
    } while (!batch_.compare_exchange_weak(least, batch + 1, std::memory_order_relaxed));
    return batch;
  }
  void skip_to(uint64_t batch) {
    batch_.store(std::max(batch, current()));
  }  // before any other use
  // Returns the batch of the time `age` before `now`.
  static uint64_t at(Nanos now, Nanos age = 0) {
    const auto back = static_cast<uint64_t>(std::max<Nanos>(0, age) / kMicrosecond);
    return kBase + static_cast<uint64_t>(now / kMicrosecond) - std::min(back, kBase / 2);
  }
  // A block that a restart found on the SSD has no stamp; it counts as used at the start.
  Nanos age_of(Stamp stamp, Nanos now) const {
    const uint64_t used = stamp == 0 ? at(start_.value_or(0)) : stamp >> kDepthBits;
    return static_cast<Nanos>(at(now) - std::min(at(now), used)) * kMicrosecond;
  }

 private:
  // The batch of time zero. A replica may be older than this host's monotonic clock.
  static constexpr uint64_t kBase = uint64_t{1} << 44;
  const std::optional<Nanos> start_;
  const bool follows_time_;
  alignas(64) std::atomic<uint64_t> batch_{kFirstBatch};
};

}  // namespace kvstore
