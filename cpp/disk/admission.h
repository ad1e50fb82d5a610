// Decides which blocks the SSD tier writes: all by default, and fewer where the operator bounds its
// wear. Threads: any. It reads no clock: `now` is an argument.
#pragma once

#include <mutex>
#include <vector>

#include "values/types.h"

namespace kvstore {

class Admission {
 public:
  struct Options {
    bool only_reused = false;  // A full tier admits only blocks that it has seen twice.
    double budget = 0;         // drive writes a day; 0 has no bound
  };
  Admission(const Options& options, uint64_t capacity_bytes, Nanos now);
  bool admits_all() const { return refused_.empty(); }
  bool has_budget() const { return bytes_per_ns_ > 0; }
  // A block that was refused before counts as `reused`.
  bool admits(uint64_t name, bool reused, bool tier_full, Nanos now);
  // Takes bytes from the budget, if it has so many. Every write passes here.
  bool spend(uint64_t bytes, Nanos now);
  void refund(uint64_t bytes);

 private:
  double balance(Nanos now);  // REQUIRES: mutex_

  const bool only_reused_;
  const double bytes_per_ns_, balance_max_;
  const double for_reused_;        // Only reused blocks may take the balance below this.
  std::mutex mutex_;               // It guards the rest.
  std::vector<uint16_t> refused_;  // hashes of refused names; a collision overwrites
  double balance_ = 0;             // It starts empty, so that restarts add nothing.
  Nanos filled_at_;
};

}  // namespace kvstore
