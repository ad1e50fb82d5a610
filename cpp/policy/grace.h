// Grace protects newly stored blocks from eviction for a short *grace period*, so that a client can
// read them back.
//
// A new block is safe from eviction for three seconds, or until newer blocks fill 1/32 of the pool.
// As an exception, the most recently written blocks stay safe until another put writes data.
//
// When a put extends a prompt, the existing prefix is also protected from eviction. This is limited
// to 1/16 of the pool, so that one long prompt cannot push out everything else.
//
// The caller registers each protected block with hold(). Grace calls back when that block may be
// evicted again.
// Threads: one at a time. The class reads no clock; `batch` arguments are times in microseconds.
#pragma once

#include <deque>
#include <optional>
#include <utility>
#include <vector>

#include "memory/pool.h"

namespace kvstore {

class Grace {
 public:
  static uint64_t prefix_max(uint64_t pool_size) { return pool_size / kPrefixDivisor; }
  // `pool_size` has the same unit, bytes or blocks, as the sizes passed to commit().
  explicit Grace(uint64_t pool_size) : share_(pool_size / kPoolDivisor) {}
  void resize(uint64_t pool_size) { share_ = pool_size / kPoolDivisor; }

  // Returns the sequence number that the next committed put will get.
  uint64_t next() const { return first_ + puts_.size() - 1; }
  bool covers(uint64_t put) const { return put == latest_ || (put >= first_ && put <= next()); }
  // Protects a block from eviction until the grace period of `put` ends.
  // REQUIRES: covers(put).
  void hold(uint64_t put, EntryRef entry) {
    (put < first_ ? held_by_latest_ : puts_[put - first_].held).push_back(entry);
  }

  // Records a committed put, and calls release(entry, put) for each block that is no longer
  // protected from eviction.
  void commit(uint64_t size, uint64_t batch, auto&& release) {
    if (size > 0) {
      for (const EntryRef entry : std::exchange(held_by_latest_, {})) release(entry, latest_);
      latest_ = next();
    }
    // Add an entry to `puts_`. For puts that wrote no data, do so at most once per second.
    if (Put& put = puts_.back(); size > 0 || batch >= put.batch + kSecond) {
      puts_.push_back({batch, 0, {}});
      put.batch = batch;
      put.total = total_ += size;
    }
    while (puts_.size() > 1 && (total_ - puts_.front().total >= share_ ||
                                batch >= puts_.front().batch + kSeconds * kSecond))
      end_oldest(release);
  }
  // Returns the commit time of the oldest put that is still in its grace period, if any.
  std::optional<uint64_t> oldest() const {
    return puts_.size() > 1 ? std::optional(puts_.front().batch) : std::nullopt;
  }
  void end_oldest(auto&& release) {  // REQUIRES: oldest() has a value.
    std::vector<EntryRef>& held = puts_.front().held;
    if (first_ == latest_) held_by_latest_.swap(held);
    for (const EntryRef entry : held) release(entry, first_);
    puts_.pop_front();
    ++first_;
  }

 private:
  static constexpr uint64_t kPoolDivisor = 32, kPrefixDivisor = 16, kSeconds = 3,
                            kSecond = 1'000'000;
  struct Put {
    // `batch` is the time at which this put was committed, in microseconds. Until then, it holds
    // the time of the previous commit.
    uint64_t batch = 0;
    uint64_t total = 0;  // `total` is the combined size of this put and all earlier ones.
    std::vector<EntryRef> held;
  };
  uint64_t share_, first_ = 1, latest_ = 0, total_ = 0;
  std::deque<Put> puts_ = std::deque<Put>(1);  // puts_[i] has the sequence number first_ + i.
  // The newest put's blocks stay safe from eviction even after its time is up. They wait in this
  // list until another put writes data.
  std::vector<EntryRef> held_by_latest_;
};

}  // namespace kvstore
