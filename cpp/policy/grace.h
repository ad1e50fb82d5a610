// Which puts are too new to be evicted, so that what was just put can be read.
//
// A put has its grace from its commit, until three seconds have passed or a 32nd of the pool has
// been put after it. The latest put always has it. The blocks before it in its chain share it, up to
// a 16th of the pool, or each long prompt would flush a small one. Puts are numbered; the owner
// notes which of them covers a block, and gets the block back when that grace ends.
// Threads: one at a time. It reads no clock: times are batches that count microseconds.
#pragma once

#include <deque>
#include <optional>
#include <utility>
#include <vector>

#include "memory/pool.h"

namespace kvstore {

class Grace {
 public:
  static uint64_t head_max(uint64_t pool_size) { return pool_size / kHeadShare; }
  explicit Grace(uint64_t pool_size) : share_(pool_size / kPoolShare) {}  // in the puts' unit
  void resize(uint64_t pool_size) { share_ = pool_size / kPoolShare; }

  uint64_t next() const { return first_ + puts_.size() - 1; }  // It is not committed yet.
  bool covers(uint64_t put) const { return put == latest_ || (put >= first_ && put <= next()); }
  // REQUIRES: covers(put).
  void hold(uint64_t put, EntryRef entry) {
    (put < first_ ? held_by_latest_ : puts_[put - first_].held).push_back(entry);
  }

  // Commits the next put, and calls release(entry, put) for what was held by those whose grace ends.
  // Puts that add nothing share one number for a second, and none of them is the latest.
  void commit(uint64_t size, uint64_t batch, auto&& release) {
    if (size > 0) {
      for (const EntryRef entry : std::exchange(held_by_latest_, {})) release(entry, latest_);
      latest_ = next();
    }
    if (Put& put = puts_.back(); size > 0 || batch >= put.batch + kSecond) {
      puts_.push_back({batch, 0, {}});
      put.batch = batch;
      put.total = total_ += size;
    }
    while (puts_.size() > 1 && (total_ - puts_.front().total >= share_ ||
                                batch >= puts_.front().batch + kSeconds * kSecond))
      end_oldest(release);
  }
  // The oldest grace that may end early, by the time of its commit.
  std::optional<uint64_t> oldest() const {
    return puts_.size() > 1 ? std::optional(puts_.front().batch) : std::nullopt;
  }
  void end_oldest(auto&& release) {  // REQUIRES: there is one.
    std::vector<EntryRef>& held = puts_.front().held;
    if (first_ == latest_) held_by_latest_.swap(held);
    for (const EntryRef entry : held) release(entry, first_);
    puts_.pop_front();
    ++first_;
  }

 private:
  static constexpr uint64_t kPoolShare = 32, kHeadShare = 16, kSeconds = 3, kSecond = 1'000'000;
  struct Put {
    uint64_t batch = 0;  // of its commit, or until then of the one before
    uint64_t total = 0;  // the size of all puts up to this one
    std::vector<EntryRef> held;
  };
  uint64_t share_, first_ = 1, latest_ = 0, total_ = 0;
  std::deque<Put> puts_ = std::deque<Put>(1);  // from first_ on
  std::vector<EntryRef> held_by_latest_;       // once its time is over
};

}  // namespace kvstore
