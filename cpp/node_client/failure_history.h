// FailureHistory remembers which of a client's latest puts to one node, or loads from it, have failed.
// It tells lasting trouble from a single failure, whatever the cause is.
//
// Threads: all methods are thread-safe. Concurrent calls may overwrite each other's results.
#pragma once

#include <algorithm>
#include <atomic>
#include <bit>
#include <span>

#include "values/status.h"

namespace kvstore {

class FailureHistory {
 public:
  // Records one call. Returns true if it has failed, and so have the call before it or half of the
  // last eight. `is_late` marks a failure that the statuses show only as misses.
  bool add(std::span<const Status> statuses, bool is_late = false) {
    const bool failed = is_late || std::ranges::any_of(statuses, is_failure);
    const uint8_t before = failures_.load(std::memory_order_relaxed);
    if (!failed && before == 0) return false;
    const auto after = static_cast<uint8_t>(before << 1 | (failed ? 1 : 0));
    failures_.store(after, std::memory_order_relaxed);
    return failed && ((before & 1) != 0 || std::popcount(after) >= 4);
  }

 private:
  // A lack of room is left to the node's own report, since only the node knows if a quota caused it.
  static bool is_failure(Status status) {
    return status == Status::kCorrupt || status == Status::kUnavailable ||
           status == Status::kTimedOut || status == Status::kOutcomeUnknown;
  }

  std::atomic<uint8_t> failures_{0};  // Each call has one bit, and the latest call has the lowest.
};

}  // namespace kvstore
