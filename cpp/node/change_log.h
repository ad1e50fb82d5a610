// The changes that each master has not been sent yet. A change is logged under the lock that covers
// it, so a master's index can be late but does not stay wrong. It also notes why blocks
// have gone, for this node and for the masters. Threads: any.
#pragma once

#include "hit_stats/eviction_records.h"
#include "node/report.h"
#include "node/watches.h"
#include "stripes/stripe.h"

namespace kvstore {

struct StripeChanges {
  uint32_t stripe = 0;
  bool whole = false;  // It is a resync: the events name all blocks of the stripe.
  StripeItems<BlockEvent> events;
  StripeItems<EvictionRecord> eviction_records{};
};

class ChangeLog {
 public:
  ChangeLog(const Stripes& stripes, EvictionRecords& eviction_records, bool log_evictions)
      : stripes_(stripes), eviction_records_(eviction_records), log_evictions_(log_evictions) {}

  void add(const LockedStripe& stripe, const BlockKey& key, const Namespace& space, TierKind tier) {
    watches_.add(space, key);
    for (Log& log : logs_[stripe]) {
      if (log.events.size() == kEventsMax) log = {false, {}, std::move(log.eviction_records)};
      if (log.synced) log.events.push_back({key, tier});
    }
  }
  // The block has left the last tier, or was not let in.
  void add_eviction_record(const LockedStripe& stripe, const BlockKey& key, const Namespace& space,
                           Cause cause) {
    const EvictionRecord eviction_record{block_name(key, space.seed), cause};
    eviction_records_.add(eviction_record, monotonic_now());
    for (Log& log : logs_[stripe]) {
      const bool listens = log.synced || !log.eviction_records.empty();
      if (listens && log.eviction_records.size() < kEventsMax)
        log.eviction_records.push_back(eviction_record);
    }
  }
  bool is_synced(const LockedStripe& stripe, size_t master) const {
    return logs_[stripe][master].synced;
  }
  // If the result is `whole`, the caller adds the stripe's blocks.
  StripeChanges take(const LockedStripe& stripe, size_t master) {
    Log& log = logs_[stripe][master];
    return {stripe->number, !std::exchange(log.synced, true), std::exchange(log.events, {}),
            std::exchange(log.eviction_records, {})};
  }
  void resync(std::optional<size_t> master = std::nullopt) {  // Without a master it means all.
    if (!master) watches_.lose_all();
    stripes_.for_each([&](const LockedStripe& stripe) {
      for (size_t i = 0; i < kMastersMax; ++i) {
        if (master.value_or(i) == i) logs_[stripe][i] = {};
      }
    });
  }

  Watches& watches() { return watches_; }

  // With NodeOptions::log_evictions it also keeps the keys that were evicted from the last tier.
  void add_evicted(const BlockKey& key) {
    if (!log_evictions_) return;
    const std::lock_guard lock(mutex_);
    evicted_.push_back(key);
  }
  std::vector<BlockKey> take_evicted() {
    const std::lock_guard lock(mutex_);
    return std::exchange(evicted_, {});
  }

 private:
  static constexpr size_t kEventsMax = 16384;  // A longer log is dropped for a resync.
  struct Log {
    bool synced = false;  // The master has everything that came before `events`.
    StripeItems<BlockEvent> events;
    StripeItems<EvictionRecord> eviction_records;
  };
  const Stripes& stripes_;
  EvictionRecords& eviction_records_;
  const bool log_evictions_;
  Watches watches_;
  PerStripe<std::array<Log, kMastersMax>> logs_;
  std::mutex mutex_;
  std::vector<BlockKey> evicted_;  // guarded by mutex_
};

}  // namespace kvstore
