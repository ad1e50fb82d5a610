// ChangeLog queues block changes until the node reports them to each master. It also records why
// blocks were dropped, so that misses can be explained.
// Threads: any.
#pragma once

#include "hit_stats/eviction_records.h"
#include "node/report.h"
#include "node/watches.h"
#include "stripes/stripe.h"

namespace kvstore {

struct StripeChanges {
  uint32_t stripe = 0;
  // `events` normally lists only changes. If `whole` is true, it lists every block in this stripe
  // of the block table.
  bool whole = false;
  StripeItems<BlockEvent> events;
  StripeItems<EvictionRecord> eviction_records{};
};

class ChangeLog {
 public:
  ChangeLog(const Stripes& stripes, EvictionRecords& eviction_records, bool log_evictions)
      : stripes_(stripes), eviction_records_(eviction_records), log_evictions_(log_evictions) {}

  // REQUIRES: the caller still holds the lock under which it changed the block. Otherwise the
  // masters could see changes in the wrong order.
  void add(const LockedStripe& stripe, const BlockKey& key, const Namespace& space, TierKind tier) {
    watches_.add(space, key);
    for (Log& log : logs_[stripe]) {
      if (log.synced && !append(&log.events, {key, tier}))
        log = {false, {}, std::move(log.eviction_records)};
    }
  }
  // Records why the node no longer holds a block in any tier, or why it refused to store the block.
  void add_eviction_record(const LockedStripe& stripe, const BlockKey& key, const Namespace& space,
                           Cause cause) {
    const EvictionRecord eviction_record{block_fingerprint(key, space.seed), cause};
    eviction_records_.add(eviction_record, monotonic_now());
    for (Log& log : logs_[stripe]) {
      const bool listens = log.synced || !log.eviction_records.empty();
      if (listens) append(&log.eviction_records, eviction_record);
    }
  }
  bool is_synced(const LockedStripe& stripe, size_t master) const {
    return logs_[stripe][master].synced;
  }
  // Removes and returns the changes queued for this master. If the master needs a full snapshot,
  // the result has `whole` set, and the caller must fill in the blocks.
  StripeChanges take(const LockedStripe& stripe, size_t master) {
    Log& log = logs_[stripe][master];
    return {stripe->number, !std::exchange(log.synced, true), std::exchange(log.events, {}),
            std::exchange(log.eviction_records, {})};
  }
  // Makes the node resend its full list of blocks to `master`, or by default to all masters.
  void resync(std::optional<size_t> master = std::nullopt) {
    // Clients can watch for block changes. Tell them that they may have missed some.
    if (!master) watches_.lose_all();
    stripes_.for_each([&](const LockedStripe& stripe) {
      for (size_t i = 0; i < kMastersMax; ++i) {
        if (master.value_or(i) == i) logs_[stripe][i] = {};
      }
    });
  }

  // Records that the node has lost many blocks at once, for example with a disk. The master then
  // repairs their replicas, which it does not do after an eviction.
  // REQUIRES: the loss is already in the log, through add() or resync().
  void note_loss() { losses_.fetch_add(1); }
  uint64_t losses() const { return losses_.load(); }

  Watches& watches() { return watches_; }

  // Records the key of an evicted block that is now in neither DRAM nor SSD. Does nothing unless
  // NodeOptions::log_evictions is set.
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
  // If more than this many changes pile up in one queue, the node discards them and sends the
  // master a snapshot instead.
  static constexpr size_t kEventsMax = 16384;
  struct Log {
    // `synced` is false while the master needs a full snapshot. No changes are queued meanwhile.
    bool synced = false;
    StripeItems<BlockEvent> events;
    StripeItems<EvictionRecord> eviction_records;
  };
  // Returns false if the queue is full or memory has run out. The caller is in the middle of changing
  // the block table, so this function must not throw.
  template <class Item>
  static bool append(StripeItems<Item>* queue, const Item& item) try {
    if (queue->size() == kEventsMax) return false;
    queue->push_back(item);
    return true;
  } catch (const std::bad_alloc&) {
    return false;
  }

  const Stripes& stripes_;
  EvictionRecords& eviction_records_;
  const bool log_evictions_;
  Watches watches_;
  PerStripe<std::array<Log, kMastersMax>> logs_;
  std::atomic<uint64_t> losses_{0};
  std::mutex mutex_;
  std::vector<BlockKey> evicted_;  // Guarded by mutex_.
};

}  // namespace kvstore
