// PolicySelector switches eviction between the adaptive policy and LRU. It compares how many hits
// each of them would get on the same prompts.
//
// A small difference in hits between the two policies could be noise. The selector therefore waits
// for a clear lead before it switches (a CUSUM test).
//
// PolicySelector is not thread-safe.
#pragma once

#include <algorithm>
#include <cmath>
#include <cstddef>

namespace kvstore {

class PolicySelector {
 public:
  struct Blocks {
    double asked = 0, never_seen = 0;
    double gained = 0;  // `gained` is the adaptive policy's hits minus LRU's hits.
  };
  void count(const Blocks& prompt, double capacity) {
    const double keep =
        std::exp(-std::min(1 / kRecentPrompts, prompt.asked / (kRecentFills * capacity + 1)));
    recent_ = {recent_.asked * keep + prompt.asked, recent_.never_seen * keep + prompt.never_seen,
               recent_.gained * keep + prompt.gained};
    // Give LRU a small advantage in the comparison.
    const double surplus = prompt.gained - kGainMin * prompt.asked;
    // The adaptive policy can look better than it is, because a bad eviction causes a miss only
    // much later. `due` is a penalty that makes up for this, in hits per new block.
    const double due =
        std::clamp(kPenaltyFraction * recent_.gained / (recent_.never_seen + 1), 0.0, kPenaltyMax);
    const double evidence = is_active_ ? due * prompt.never_seen - surplus : surplus;
    blocks_ = std::max(0.0, blocks_ + evidence);
    prompts_ = blocks_ == 0 ? 0 : std::max(0.0, prompts_ + evidence / prompt.asked);
    if (blocks_ < kSwitchLeadFraction * capacity || prompts_ < kSwitchLeadPrompts) return;
    is_active_ = !is_active_;
    blocks_ = prompts_ = 0;
  }
  bool is_active() const { return is_active_; }
  double gain() const { return recent_.asked == 0 ? 0 : recent_.gained / recent_.asked; }

 private:
  // A policy takes over once it has enough extra hits. They must add up to at least 1/16 of the
  // cache's capacity, and to at least four whole prompts.
  static constexpr double kSwitchLeadFraction = 1.0 / 16, kSwitchLeadPrompts = 4;
  static constexpr double kGainMin = 0.005, kPenaltyFraction = 0.25, kPenaltyMax = 0.5;
  // These constants set the window of `recent_`. The window spans at least 256 prompts, and at
  // least enough traffic to fill the cache four times.
  static constexpr double kRecentPrompts = 256, kRecentFills = 4;
  Blocks recent_;  // These totals decay exponentially, so they reflect recent prompts.
  // These fields estimate how many hits the cache has lost by not switching policies. `blocks_`
  // measures the loss in blocks, and `prompts_` measures it in whole prompts.
  double blocks_ = 0, prompts_ = 0;
  bool is_active_ = false;
};

}  // namespace kvstore
