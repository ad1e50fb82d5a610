// The blocks that want replicas, and have been put or used here. The master marks them as used on
// their other nodes too, and restores missing replicas (master/copy_scheduler.h).
//
// A use is logged only if it is the block's first in the current *period*, which is a fraction of the
// eviction age. A put is logged late, since its client is still putting the other replicas.
// Threads: any; its mutex is innermost. It reads no clock: `now` is an argument.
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
  // Until a block wants replicas, a lookup need not read the counts.
  bool is_on() const { return is_wanted() && clock_.timed(); }
  bool is_wanted() const {
    return wanted_.load(std::memory_order_relaxed);
  }  // also without a cluster
  void turn_on() {
    if (!is_wanted()) wanted_.store(true, std::memory_order_relaxed);
  }
  bool is_due(Stamp last_use) const {
    return last_use < period_began_.load(std::memory_order_relaxed);
  }
  void add_use(const Use& use) { add(&used_, use); }
  void add_put(const Use& use) { add(&put_, use); }

  // Moves what is due into a report. It also begins a new period when that is due.
  void take(Nanos eviction_age, Nanos now, wire::CopyDelta* delta) {
    if (!is_on()) return;
    const Nanos period = std::min(eviction_age / kPeriodsInAge, timing.copies.use_period_max);
    if (const Stamp began = period_began_.load(); began == 0 || clock_.age_of(began, now) >= period)
      period_began_.store(BatchClock::at(now) << kDepthBits);
    const std::lock_guard lock(mutex_);
    for (auto [uses, delay] :
         {std::pair(&used_, Nanos{0}), std::pair(&put_, timing.copies.replica_wait)}) {
      for (; !uses->empty() && delta->used.size() < wire::kUsesMax; uses->pop_front()) {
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
  static constexpr Nanos kPeriodsInAge = 8;
  static constexpr size_t kWaitingMax = size_t{1} << 18;  // of each kind
  void add(std::deque<Use>* uses, const Use& use) {
    turn_on();
    if (!is_on()) return;
    const std::lock_guard lock(mutex_);
    try {
      if (uses->size() < kWaitingMax) return uses->push_back(use);
    } catch (const std::bad_alloc&) {  // NOLINT(bugprone-empty-catch): it is reported as lost.
    }
    lost_ = true;
  }

  const BatchClock& clock_;
  std::atomic<bool> wanted_{false};
  std::atomic<Stamp> period_began_{0};
  std::mutex mutex_;
  // Guarded by mutex_.
  std::deque<Use> used_, put_;
  bool lost_ = false;
};

}  // namespace kvstore
