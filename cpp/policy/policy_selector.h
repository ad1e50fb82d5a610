// Whether a plan is ahead of LRU, from the hits of both on each prompt.
//
// The one that is not in force takes over once it has gained enough since it was last behind (a
// CUSUM test). "Enough" is counted in blocks, since a large store has much noise, and in whole
// prompts, since a small one holds only a few.
//
// When the traffic changes, the losses show only once its blocks come back, and by then they are
// evicted. So a plan in force must also keep earning: a little for each block, and for each new
// block a part of what it has lately earned for one.
// Threads: one at a time.
#pragma once

#include <algorithm>
#include <cmath>
#include <cstddef>

namespace kvstore {

class PolicySelector {
 public:
  struct Blocks {
    double asked = 0, never_seen = 0;
    double gained = 0;  // the plan's hits less LRU's
  };
  void count(const Blocks& prompt, double capacity) {
    const double keep =
        std::exp(-std::min(1 / kRecentPrompts, prompt.asked / (kRecentFills * capacity + 1)));
    recent_ = {recent_.asked * keep + prompt.asked, recent_.never_seen * keep + prompt.never_seen,
               recent_.gained * keep + prompt.gained};
    const double surplus = prompt.gained - kGainMin * prompt.asked;
    const double due =
        std::clamp(kDueShare * recent_.gained / (recent_.never_seen + 1), 0.0, kDueMax);
    const double evidence = is_active_ ? due * prompt.never_seen - surplus : surplus;
    blocks_ = std::max(0.0, blocks_ + evidence);
    prompts_ = blocks_ == 0 ? 0 : std::max(0.0, prompts_ + evidence / prompt.asked);
    if (blocks_ < kEnoughShare * capacity || prompts_ < kEnoughPrompts) return;
    is_active_ = !is_active_;
    blocks_ = prompts_ = 0;
  }
  bool is_active() const { return is_active_; }
  double gain() const { return recent_.asked == 0 ? 0 : recent_.gained / recent_.asked; }

 private:
  static constexpr double kEnoughShare = 1.0 / 16, kEnoughPrompts = 4;
  static constexpr double kGainMin = 0.005, kDueShare = 0.25, kDueMax = 0.5;
  static constexpr double kRecentPrompts = 256, kRecentFills = 4;  // The longer span counts.
  Blocks recent_;                                                  // It fades.
  double blocks_ = 0, prompts_ = 0;  // the evidence against the one in force
  bool is_active_ = false;
};

}  // namespace kvstore
