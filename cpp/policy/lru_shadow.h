// What LRU would hold, without the blocks' names: how many blocks were last used at each time.
// Threads: one at a time.
#pragma once

#include <deque>

#include "policy/reuse_model.h"

namespace kvstore {

class LruShadow {
 public:
  void add(Ticks now, size_t blocks) {  // REQUIRES: `now` is later than every time before.
    uses_.push_back({now, blocks});
    size_ += blocks;
    if (uses_.size() > 2 * num_after_sweep_ + kSweepMin) {
      std::erase_if(uses_, [](const Use& use) { return use.blocks == 0; });
      num_after_sweep_ = uses_.size();
    }
  }
  void join(Ticks since) {  // One more block counts as used then.
    if (Use* const use = find(since)) {
      ++use->blocks;
      ++size_;
    }
  }
  // Takes out a block that was last used then, and says whether LRU still had it. Of a use that has
  // partly gone, the first to be asked for are left, as the head of a chain is.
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
  Ticks horizon() const { return uses_.empty() ? 0 : uses_.front().since; }  // the oldest use

 private:
  static constexpr size_t kSweepMin = 1024;
  struct Use {
    Ticks since;
    size_t blocks;
  };
  Use* find(Ticks since) {
    if (last_ >= uses_.size() || uses_[last_].since != since) {  // A chain's blocks share one.
      last_ = static_cast<size_t>(std::ranges::lower_bound(uses_, since, {}, &Use::since) -
                                  uses_.begin());
    }
    return last_ < uses_.size() && uses_[last_].since == since ? &uses_[last_] : nullptr;
  }

  std::deque<Use> uses_;  // the oldest first
  size_t size_ = 0, last_ = 0, num_after_sweep_ = 0;
};

}  // namespace kvstore
