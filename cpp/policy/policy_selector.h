// PolicySelector decides whether the adaptive plan or LRU is the active policy, by comparing their
// hits on each prompt.
//
// The inactive policy takes over once it has gained enough hits since it was last behind (a CUSUM
// test). The gain must pass one threshold in blocks, because a large store is noisy, and another in
// whole prompts, because a small store holds only a few.
//
// After the traffic changes, the plan's losses show only when the new blocks are requested again,
// and by then they are evicted. To stay active, the plan must therefore keep gaining: a little per
// requested block, plus, for each new block, a fraction of its recent gain per new block.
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
    double gained = 0;  // The gain is the plan's hits minus LRU's hits.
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
  // The recent totals span this many prompts or this many cache turnovers, whichever is longer.
  static constexpr double kRecentPrompts = 256, kRecentFills = 4;
  Blocks recent_;                    // These totals decay exponentially.
  double blocks_ = 0, prompts_ = 0;  // Both sums accumulate the evidence for switching policies.
  bool is_active_ = false;
};

}  // namespace kvstore
