// PolicySelector decides whether the adaptive plan or LRU is the active policy, by comparing their
// hits on each prompt.
//
// The inactive policy takes over once it has accumulated enough extra hits (a CUSUM test). To
// filter out noise, the extra hits must exceed both a fraction of the cache's capacity and several
// whole prompts.
//
// The eviction plan must beat LRU by a margin to stay active, because bad evictions show up as
// misses only much later. The margin grows with the number of new blocks and with the plan's recent
// advantage.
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
  // Hit counts are averaged over a window of kRecentPrompts prompts or kRecentFills turnovers of
  // the cache, whichever is longer.
  static constexpr double kRecentPrompts = 256, kRecentFills = 4;
  Blocks recent_;  // These totals decay exponentially.
  // Both sums count how many more hits the inactive policy got than the active one. The first is in
  // blocks, and the second in prompts.
  double blocks_ = 0, prompts_ = 0;
  bool is_active_ = false;
};

}  // namespace kvstore
