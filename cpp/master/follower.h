// Follower queues index changes for one subscriber that mirrors the index, such as a router.
// All methods are thread-safe.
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
    bool gone = false;  // If set, the node has left, and all its blocks are gone.
    std::vector<BlockEvent> events;
  };

  void add(Change change) {
    const std::lock_guard lock(mutex_);
    if (lost_) return;
    num_events_ += change.events.size() + 1;
    lost_ = num_events_ > kEventsMax;
    if (lost_) {
      changes_ = {};
    } else {
      changes_.push_back(std::move(change));
    }
  }
  // Discards the queued changes, which forces the subscriber to resync from a snapshot.
  void lose() {
    const std::lock_guard lock(mutex_);
    lost_ = true;
    changes_ = {};
  }
  // Removes and returns the queued changes, oldest first. Returns nullopt if changes were lost, in
  // which case the subscriber must resync. Changes made after this call are queued in either case.
  std::optional<std::vector<Change>> take() {
    const std::lock_guard lock(mutex_);
    num_events_ = 0;
    if (std::exchange(lost_, false)) return std::nullopt;
    return std::exchange(changes_, {});
  }

 private:
  static constexpr size_t kEventsMax = size_t{1} << 20;
  std::mutex mutex_;
  // mutex_ guards the fields below.
  std::vector<Change> changes_;
  size_t num_events_ = 0;
  // This flag means that the subscriber needs a full snapshot. It starts as true, because a new
  // subscriber has no data yet.
  bool lost_ = true;
};

}  // namespace kvstore
