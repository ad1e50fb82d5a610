// What changes in the index, for somebody who keeps a copy of it.
// Threads: any.
#pragma once

#include <cstddef>
#include <mutex>
#include <optional>
#include <utility>
#include <vector>

#include "master/index.h"

namespace kvstore {

class Follower {
 public:
  struct Change {
    NodeNumber node = 0;
    bool gone = false;  // with all it had
    std::vector<BlockEvent> events;
  };

  void add(Change change) {
    const std::lock_guard lock(mutex_);
    if (lost_) return;
    num_events_ += change.events.size() + 1;
    lost_ = num_events_ > kEventsMax;
    if (lost_) {
      changes_ = {};  // its memory, too
    } else {
      changes_.push_back(std::move(change));
    }
  }
  // The changes so far no longer count, so the copy must begin anew.
  void lose() {
    const std::lock_guard lock(mutex_);
    lost_ = true;
    changes_ = {};
  }
  // In their order; none if some were lost. After that it gets the later ones.
  std::optional<std::vector<Change>> take() {
    const std::lock_guard lock(mutex_);
    num_events_ = 0;
    if (std::exchange(lost_, false)) return std::nullopt;
    return std::exchange(changes_, {});
  }

 private:
  static constexpr size_t kEventsMax = size_t{1} << 20;
  std::mutex mutex_;
  // Guarded by mutex_.
  std::vector<Change> changes_;
  size_t num_events_ = 0;
  bool lost_ = true;  // nothing is known yet
};

}  // namespace kvstore
