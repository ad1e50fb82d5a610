// Admission decides which evicted blocks are written to the SSD tier. By default it admits all of
// them. An operator can limit SSD wear with a write budget, or by admitting only reused blocks.
//
// Threads: the class is thread-safe. It reads no clock, so callers pass the time as `now`.
#pragma once

#include <mutex>
#include <vector>

#include "values/types.h"

namespace kvstore {

class Admission {
 public:
  struct Options {
    // If this is set, a full SSD tier admits only blocks that have been used more than once.
    bool only_reused = false;
    double budget = 0;  // The write budget is in drive writes per day; 0 means unlimited.
  };
  Admission(const Options& options, uint64_t capacity_bytes, Nanos now);
  bool admits_all() const { return refused_.empty(); }
  bool has_budget() const { return bytes_per_ns_ > 0; }
  // Returns whether a block may be written to the SSD. `name` is a hash of its key. If a refused
  // block is offered a second time, it counts as reused and is admitted.
  bool admits(uint64_t name, bool reused, bool tier_full, Nanos now);
  // Charges a write to the budget, or returns false if too little budget is left. Every write of
  // blocks must be charged here.
  bool spend(uint64_t bytes, Nanos now);
  void refund(uint64_t bytes);

 private:
  double balance(Nanos now);  // REQUIRES: mutex_ is held.

  const bool only_reused_;
  const double bytes_per_ns_, balance_max_;
  // The last `for_reused_` bytes of the SSD write budget are reserved for blocks that were used
  // more than once.
  const double for_reused_;
  std::mutex mutex_;  // The mutex guards the members below.
  // This table remembers refused blocks by a 16-bit hash. A collision overwrites the older entry.
  std::vector<uint16_t> refused_;
  // `balance_` is the unspent write budget in bytes. It starts at zero, so restarting a node does
  // not refill the budget.
  double balance_ = 0;
  Nanos filled_at_;
};

}  // namespace kvstore
