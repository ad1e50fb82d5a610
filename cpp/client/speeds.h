// What a client has seen of one node's speed, in one direction. A slow node is partly failed: it is
// avoided, and tried again now and then.
//
// Calls are compared only with calls of about their size, at the other nodes.
// Threads: any. It reads no clock: `now` is an argument.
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
  // What this node has lately taken for so many bytes; 0 if that is not known.
  Nanos usual(uint64_t bytes) const;

  void begin(uint64_t bytes, Nanos now);  // While one call tries a slow node, the others avoid it.
  static bool may_be_slow(Nanos took) { return took >= timing.cluster.slow_call; }
  // `elsewhere` is what the other nodes usually take, or 0. It matters only if the call may be slow.
  // Returns whether slow() has changed.
  bool end(uint64_t bytes, Nanos took, Nanos elsewhere, Nanos now);

 private:
  static constexpr size_t kSizes = 8;
  static size_t size_of(uint64_t bytes);

  std::atomic<bool> slow_{false};
  std::atomic<Nanos> avoided_until_{0};
  mutable std::mutex mutex_;                // It guards the rest.
  std::array<double, kSizes> ns_a_byte_{};  // moving averages
  std::array<unsigned, kSizes> strikes_{};  // slow calls in a row
  size_t slow_size_ = 0;                    // Smaller calls do not show that it has recovered.
  Nanos pause_ = 0;
};

}  // namespace kvstore
