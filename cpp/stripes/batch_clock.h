// BatchClock is a node's logical clock. It gives each request a timestamp, called its batch number.
// Blocks record that number as their last-access time (Stamp in policy/policy.h).
//
// The clock counts microseconds if the node is in a cluster or uses adaptive eviction, because both
// need the real ages of blocks. Otherwise it ticks once per request.
//
// The class is thread-safe. Callers supply the current time as `now`.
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
  uint64_t next(Nanos now = 0) {  // Returns a new timestamp, which is larger than all earlier ones.
    if (!follows_time_) return batch_.fetch_add(1, std::memory_order_relaxed);
    uint64_t least = current(), batch;
    do {
      batch = std::max(least, at(now));
    } while (!batch_.compare_exchange_weak(least, batch + 1, std::memory_order_relaxed));
    return batch;
  }
  // Advances the clock to at least `batch`. REQUIRES: no other thread uses the clock yet.
  void skip_to(uint64_t batch) { batch_.store(std::max(batch, current())); }
  // Returns this clock's value, in microseconds, for the time `now - age`.
  static uint64_t at(Nanos now, Nanos age = 0) {
    const auto back = static_cast<uint64_t>(std::max<Nanos>(0, age) / kMicrosecond);
    return kBase + static_cast<uint64_t>(now / kMicrosecond) - std::min(back, kBase / 2);
  }
  // Returns the time since a block's last access. If the access time is unknown (0), as for some
  // blocks restored from the SSD, returns the node's uptime.
  Nanos age_of(Stamp stamp, Nanos now) const {
    const uint64_t used = stamp == 0 ? at(start_.value_or(0)) : stamp >> kDepthBits;
    return static_cast<Nanos>(at(now) - std::min(at(now), used)) * kMicrosecond;
  }

 private:
  // kBase is added to all timestamps to keep them positive. That matters for a block from another
  // node, whose last access may have been before this host booted.
  static constexpr uint64_t kBase = uint64_t{1} << 44;
  const std::optional<Nanos> start_;
  const bool follows_time_;
  alignas(64) std::atomic<uint64_t> batch_{kFirstBatch};
};

}  // namespace kvstore
