// PolicySelector switches eviction between the adaptive policy and LRU. It compares how many hits
// each of them would get on the same prompts.
//
// We switch between adaptive eviction and LRU once the unused policy has a clear lead in hits (a
// CUSUM test). A small lead could be noise. It must therefore reach 1/16 of the cache's capacity,
// and also four prompts' worth of blocks.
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
    const double surplus = prompt.gained - kGainMin * prompt.asked;
    // A bad eviction shows up as a miss only much later. To stay in use, the adaptive policy must
    // therefore beat LRU by a margin: `due` extra hits for each new block. The better it has done
    // recently, the larger the margin.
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
  // Hit counts are averaged over about the last 256 prompts. For a large cache the window is
  // longer: it covers enough prompts to fill the cache four times.
  static constexpr double kRecentPrompts = 256, kRecentFills = 4;
  Blocks recent_;  // `recent_` sums the block counts of past prompts, with exponential decay.
  // We compare adaptive eviction with LRU while only one of them is in use. These fields hold the
  // other one's lead in hits, with a bias towards LRU. For example, 5 extra hits on a 10-block
  // prompt add about 5 to `blocks_` and 0.5 to `prompts_`.
  double blocks_ = 0, prompts_ = 0;
  bool is_active_ = false;
};

}  // namespace kvstore
