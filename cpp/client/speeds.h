// Speed tracks how fast one node serves a client's puts or gets. A slow node is avoided, and
// retried from time to time. Each call is compared only with calls of similar size on other nodes.
//
// Threads: all methods are thread-safe. The class reads no clock; callers pass `now`.
#pragma once

#include <array>
#include <atomic>
#include <mutex>

#include "values/timing.h"
#include "values/types.h"

namespace kvstore {

class Speed {
 public:
  bool slow() const { return slow_.load(std::memory_order_relaxed); }
  bool avoided(Nanos now) const { return now < avoided_until_.load(std::memory_order_relaxed); }
  // Returns how long the node has recently taken to transfer `bytes`, or 0 if that is unknown.
  Nanos usual(uint64_t bytes) const;

  // Records the start of a call, so that only one call at a time tests whether a slow node has
  // recovered.
  void begin(uint64_t bytes, Nanos now);
  static bool may_be_slow(Nanos took) { return took >= timing.cluster.slow_call; }
  // Records a finished call, and returns whether the node has become slow or has recovered. The
  // `elsewhere` argument is the usual duration on other nodes, or 0 if unknown. It is needed only
  // if may_be_slow(took).
  bool end(uint64_t bytes, Nanos took, Nanos elsewhere, Nanos now);

 private:
  static constexpr size_t kSizes = 8;
  static size_t size_of(uint64_t bytes);

  std::atomic<bool> slow_{false};
  std::atomic<Nanos> avoided_until_{0};
  mutable std::mutex mutex_;                // This mutex guards the members below.
  std::array<double, kSizes> ns_a_byte_{};  // Each size class has its own moving average.
  std::array<unsigned, kSizes> strikes_{};  // Each size class counts its consecutive slow calls.
  // slow_size_ records how large the slow calls were. The node counts as recovered only when a call
  // at least as large is fast.
  size_t slow_size_ = 0;
  Nanos pause_ = 0;
};

}  // namespace kvstore
