// UseLog records puts and reads of replicated blocks, to be reported to the master. The master then
// updates the access times of the other replicas, and recreates any that are missing
// (master/copy_scheduler.h).
//
// To limit traffic to the master, a block that is read often is logged only now and then.
// Threads: any. No other lock is taken while mutex_ is held. The class reads no clock.
#pragma once

#include <deque>
#include <mutex>

#include "stripes/batch_clock.h"
#include "values/timing.h"
#include "wire/wire_copies.h"

namespace kvstore {

class UseLog {
 public:
  explicit UseLog(const BatchClock& clock) : clock_(clock) {}

  struct Use {
    BlockKey key;
    uint64_t bytes = 0;
    Stamp stamp = 0;
    uint8_t replicas = 1;
  };
  // To keep lookups cheap, the log stays off until some block needs more than one replica.
  bool is_on() const { return is_wanted() && clock_.timed(); }
  // Returns whether any block has had a target replica count above one.
  bool is_wanted() const { return wanted_.load(std::memory_order_relaxed); }
  void turn_on() {
    if (!is_wanted()) wanted_.store(true, std::memory_order_relaxed);
  }
  bool is_due(Stamp last_use) const {
    return last_use < period_began_.load(std::memory_order_relaxed);
  }
  void add_use(const Use& use) { add(&used_, use); }
  void add_put(const Use& use) { add(&put_, use); }

  // Moves the log's entries into `delta`, the next report to the master. Very recent puts are left
  // for a later report, so that their clients have time to write all replicas.
  void take(Nanos eviction_age, Nanos now, wire::CopyDelta* delta) {
    if (!is_on()) return;
    const Nanos period =
        std::min(eviction_age / kPeriodsPerEvictionAge, timing.copies.use_period_max);
    if (const Stamp began = period_began_.load(); began == 0 || clock_.age_of(began, now) >= period)
      period_began_.store(BatchClock::at(now) << kDepthBits);
    const std::lock_guard lock(mutex_);
    for (auto [uses, delay] :
         {std::pair(&used_, Nanos{0}), std::pair(&put_, timing.copies.replica_wait)}) {
      for (; !uses->empty() && delta->used.size() < wire::kAccessedBlocksMax; uses->pop_front()) {
        const Use& use = uses->front();
        const Nanos age = clock_.age_of(use.stamp, now);
        if (age < delay) break;
        delta->used.push_back({{use.key, use.bytes, age, use.replicas},
                               static_cast<uint16_t>(~use.stamp),
                               uses == &put_});
      }
    }
    delta->uses_lost = std::exchange(lost_, false);
  }

 private:
  static constexpr Nanos kPeriodsPerEvictionAge = 8;
  // kQueueLengthMax is the maximum length of each of the two queues, `used_` and `put_`.
  static constexpr size_t kQueueLengthMax = size_t{1} << 18;
  void add(std::deque<Use>* uses, const Use& use) {
    turn_on();
    if (!is_on()) return;
    const std::lock_guard lock(mutex_);
    try {
      if (uses->size() < kQueueLengthMax) return uses->push_back(use);
    } catch (const std::bad_alloc&) {  // NOLINT(bugprone-empty-catch): lost_ reports the loss.
    }
    lost_ = true;
  }

  const BatchClock& clock_;
  std::atomic<bool> wanted_{false};
  std::atomic<Stamp> period_began_{0};
  std::mutex mutex_;
  // mutex_ guards the members below.
  std::deque<Use> used_, put_;
  bool lost_ = false;
};

}  // namespace kvstore
