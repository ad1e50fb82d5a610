// LruShadow simulates an LRU cache for comparison with the adaptive policy. It stores no keys, only
// the number of blocks for each last-access time.
// Threads: one at a time.
#pragma once

#include <deque>

#include "policy/reuse_model.h"

namespace kvstore {

class LruShadow {
 public:
  void add(Ticks now, size_t blocks) {  // REQUIRES: `now` increases with every call.
    uses_.push_back({now, blocks});
    size_ += blocks;
    if (uses_.size() > 2 * num_after_sweep_ + kSweepMin) {
      std::erase_if(uses_, [](const Use& use) { return use.blocks == 0; });
      num_after_sweep_ = uses_.size();
    }
  }
  void join(Ticks since) {  // Adds one block to a prompt. `since` is the prompt's last-access time.
    if (Use* const use = find(since)) {
      ++use->blocks;
      ++size_;
    }
  }
  // Takes a block out of the simulated cache, or returns false on a miss. `since` is the block's
  // last-access time. Take a prompt's blocks in order, so that the misses fall on its last blocks.
  bool take(Ticks since) {
    Use* const use = find(since);
    if (use == nullptr || use->blocks == 0) return false;
    --use->blocks;
    --size_;
    return true;
  }
  void trim(size_t capacity) {
    while (!uses_.empty() && (size_ > capacity || uses_.front().blocks == 0)) {
      const size_t gone = std::min(uses_.front().blocks, size_ - std::min(size_, capacity));
      size_ -= gone;
      if ((uses_.front().blocks -= gone) == 0) uses_.pop_front();
    }
  }
  // Returns the last-access time of the oldest block that LRU would hold.
  Ticks horizon() const { return uses_.empty() ? 0 : uses_.front().since; }

 private:
  static constexpr size_t kSweepMin = 1024;
  struct Use {
    Ticks since;
    size_t blocks;
  };
  Use* find(Ticks since) {
    // Consecutive calls usually ask for the same entry, so check the last result before searching.
    if (last_ >= uses_.size() || uses_[last_].since != since) {
      last_ = static_cast<size_t>(std::ranges::lower_bound(uses_, since, {}, &Use::since) -
                                  uses_.begin());
    }
    return last_ < uses_.size() && uses_[last_].since == since ? &uses_[last_] : nullptr;
  }

  std::deque<Use> uses_;  // The oldest access comes first.
  size_t size_ = 0, last_ = 0, num_after_sweep_ = 0;
};

}  // namespace kvstore
