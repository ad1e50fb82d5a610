// BlockTable is the authoritative record of the blocks that this node holds.
//
// The life of a block in DRAM:
//   1. Blocks::reserve() allocates a slot, which only the writer can use (session.h).
//   2. commit() makes the block visible atomically, or abort() frees the slot.
//   3. Readers call lease() and release().
//   4. drop() hides the block at once. Its slot is freed when the last lease ends.
//
// The table is split by key into *stripes*, each with its own lock. A change to a block also
// updates the eviction order, quotas, SSD index and change log under that lock.
//
// The table does not choose which blocks to evict. It has no thread and never waits.
// Threads: any.
// Invariants:
//   - A key has at most one committed entry.
//   - Every block leaves through drop().
//   - A leased slot is never freed.
//   - Lookups never return a block that clear() has invalidated.
#pragma once

#include <deque>

#include "eviction/eviction_order.h"
#include "eviction/planned_order.h"
#include "eviction/soft_pins.h"
#include "node/named_put_log.h"
#include "node/tier_index.h"
#include "node/tombstones.h"
#include "node/use_log.h"
#include "stripes/batch_clock.h"
#include "transfer/batches.h"

namespace kvstore {

class Quotas;

// A block comes from a client, another node, the SSD tier, or a warm restart.
enum class Origin : uint8_t { kPut, kCopy, kPromotion, kRestart };

// Describes a written block and its slot for BlockTable::commit().
struct Committing {
  BlockKey key;
  const Namespace* space = nullptr;
  uint32_t version = 0;
  SlotId slot = kNoSlot;
  uint64_t length = 0;
  Stamp stamp = 0;
  Checksums parts;
  // `text` is the client's original string key. It is empty for other kinds of key.
  std::string text;
  PartSizeId part_size = 0;
  // When a block is loaded from the SSD into DRAM, `from` is its location on the SSD. The commit
  // fails if the SSD copy was erased during the load.
  std::optional<TierRef> from = std::nullopt;
  uint8_t replicas = 1;  // `replicas` is the number of nodes that should hold the block.
  // For a block copied from another node, `copied_at` is the BatchClock time at which the copy was
  // requested. For other blocks it is zero.
  uint64_t copied_at = 0;
  // `put_at` is the BatchClock time at which a client put the block, or zero if unknown. It shows
  // whether the block is newer than a recent removal of its key (tombstones.h).
  uint64_t put_at = 0;
  bool hot = false;  // True for an extra replica of a hot block; such replicas have a space limit.
  // `reused` is true for a restored block that was used more than once before the node restarted.
  bool reused = false;
  Exemption exemption = Exemption::kNone;
  uint64_t copy_epoch = 0;  // For a copy, this is BlockTable::copy_epoch() when it was requested.
  bool pins = false;        // It is true for a copy that will get a persistent pin.
  bool of_upsert = false;   // See PutRequest::of_upsert.
  NamedPutLog::PutTime put_time{};  // For a copy of a name, this dates the value.
};

// These counters only increase, and are read without a lock.
struct BlockCounters {
  std::atomic<uint64_t> commits{0}, evictions{0}, removals{0}, corrupt{0};
  // These counters track the blocks requested by match and get calls, and how many of them were
  // found.
  std::atomic<uint64_t> requested{0}, hits{0};
  std::atomic<uint64_t> scrubbed{0}, committed_bytes{0}, pins_refused{0};
  std::atomic<uint64_t> restored_from_pool{0};  // Counts the blocks restored by a warm restart.
  std::atomic<uint64_t> moved_bytes{0};         // Counts the bytes that the compactor has moved.
};

class BlockTable {
 public:
  BlockTable(Pool& pool, const Stripes& stripes, NamespaceRegistry& namespaces,
             const BatchClock& clock, EvictionOrder& order, PlannedOrder& planned, Quotas& quotas,
             TierIndex& tier_index, ChangeLog& log, PerStripe<Tombstones>& tombstones,
             UseLog& uses);

  // This scope guard releases the lease that commit() or restore_kept() has put into it.
  struct Lease {
    explicit Lease(BlockTable& of) : table(of) {}
    Lease(const Lease&) = delete;
    Lease& operator=(const Lease&) = delete;
    ~Lease() {
      if (entry != kNoEntry) table.release(entry);
    }
    BlockTable& table;
    EntryRef entry = kNoEntry;
  };

  // Makes a written block visible to readers. On failure, frees the slot and returns the reason:
  //   - kExists: the node already holds the block.
  //   - kStale: the namespace was cleared during the write.
  //   - kMiss: the block was removed on its way from the SSD or another node.
  //   - kOutOfSpace: the table could not grow.
  // `lease` receives a lease on the new block, or after kExists on the one that DRAM already holds.
  // A caller that will pin the block needs it, because the block could be evicted before that.
  Status commit(Committing block, Origin origin, Lease* lease = nullptr);
  // Commits a block that survived a restart in DRAM. Unlike commit(), this does not free the
  // block's slot on failure.
  Status restore_kept(Committing block, Lease* lease);
  void abort(SlotId slot) { pool_.free(slot); }

  TierKind tier_of(const BlockName& name) const;
  bool holds(const BlockKey& key, const Namespace& space) const {
    return tier_of(stripes_.name(key, space)) != TierKind::kNone;
  }
  // Returns whether any of the blocks would have to be read from the SSD. Set `run` for a prefix
  // lookup, which ignores all keys after the first miss.
  bool any_demoted(KeySpan keys, const Namespace& space, bool run) const;
  // Updates a block's last-access time, and returns whether the node holds the block. The `used`
  // flag says whether the access counts as a cache hit.
  bool touch(const BlockName& name, Stamp stamp, bool used);
  // Leases a block in DRAM and updates its last-access time. Returns nullopt on a miss.
  std::optional<Found> lease(const BlockName& name, Stamp stamp, bool used = true);
  // Raises the block's target replica count to at least `replicas`.
  void want(const BlockName& name, uint8_t replicas);
  // Updates a block's last-access time when the master reports an access to another replica. The
  // update is not reported back to the master.
  void refresh(const BlockName& name, Stamp stamp, uint8_t replicas);
  void lease_again(EntryRef ref);  // REQUIRES: the entry is already leased.
  void release(EntryRef ref);

  // Protects a block from eviction until every pin() has had its unpin(). `*generation` receives an
  // id with which unpin() can tell this block from a later one that has the same key.
  bool pin(const BlockKey& key, const Namespace& space, uint64_t* generation = nullptr,
           uint64_t* bytes = nullptr);
  bool unpin(const BlockKey& key, const Namespace& space, uint64_t generation = 0);
  // Sets or replaces a block's soft pin. Returns false if the block is not in DRAM or the pin is
  // refused. `moved` has the same meaning as for keep(), also in free_pin_quota().
  bool pin_softly(const BlockKey& key, const Namespace& space, Nanos deadline, bool moved = false);
  void end_soft_pin(const LockedStripe& stripe, uint32_t id);  // The block need not have one.
  // Ends the pin that SoftPins::oldest() finds, and returns whether there was one.
  bool end_oldest_soft_pin(const SoftPins::Chooses& chooses, Stamp limit = kNoStamp);
  // Ends as many of the tenant's soft pins as another pin on this block needs, if that is enough.
  void free_pin_quota(const BlockKey& key, const Namespace& space, bool moved = false);
  // Returns whether this node's pin fraction allows a further pin, if soft pins give way.
  bool has_room_to_pin(const Namespace& space, uint64_t bytes) const;
  const SoftPins& soft_pins() const { return soft_pins_; }
  // Sets or releases a persistent pin. Returns false if the block is not in DRAM, the pin is
  // refused, or there is no pin to release.
  //
  // Set `moved` for a pin that comes from another node or from before a restart. Such a pin may
  // exceed the tenant's pin quota, but not the fraction of the pool that a tenant may pin.
  bool keep(const BlockKey& key, const Namespace& space, bool kept, bool moved = false);
  // Releases the block's persistent pin. A pinned replica may still be on its way from another
  // node, so the unpin is remembered and applied to that replica when it arrives.
  bool unkeep(const BlockKey& key, const Namespace& space);
  bool is_kept(const BlockKey& key, const Namespace& space) const;
  bool unkept_since(const BlockKey& key, const Namespace& space, uint64_t batch);
  // These are the pins of a removed block, which an upsert gives to the new value.
  struct RemovedPins {
    bool was_kept = false;
    Nanos soft_deadline = 0;
  };
  bool remove(const BlockKey& key, const Namespace& space, RemovedPins* pins = nullptr);
  // Drops the node's value of a name that was put on another node, unless it is the same value or was
  // put later. `is_dated` is false if `put.at` only says when this node's absence began.
  enum class Replaced : uint8_t { kNothing, kValue, kKeptValue };
  Replaced drop_older_value(const wire::NamedPut& put, const Namespace& space, bool is_dated);
  // Drops the node's copy of a name if its value was certainly put before this other value. If the
  // node's value stays and its date is the later one, `*later` gets that date.
  Replaced drop_earlier_copy(const wire::NamedPut& other, const Namespace& space,
                             std::optional<wire::NamedPut>* later);
  // Gives this value a persistent pin, unless a client has removed or unpinned its name meanwhile.
  void take_pin(const wire::NamedPut& put, const Namespace& space);
  // Drops this value if it has come from another node while a put was replacing it there.
  enum class LateCopy : uint8_t { kNone, kDropped, kWasPut };
  LateCopy drop_late_copy(const wire::NamedPut& replaced, const Namespace& space);
  bool has_value(const wire::NamedPut& put, const Namespace& space) const;
  bool removed_since(const BlockKey& key, const Namespace& space, Nanos time);
  NamedPutLog& named_puts() { return named_puts_; }
  // Removes all blocks of the namespace without changing its version, and returns their number.
  size_t remove_all(const Namespace& space);
  // Works like remove_all(), but leaves no tombstones, as if the node had restarted empty. Other
  // nodes can then copy their replicas of these blocks back at once.
  size_t discard_all(const Namespace& space);
  // Refuses the copies that are now on their way from other nodes, by starting a new copy epoch.
  // Call this before applying a removal that cannot leave a tombstone for each of its keys.
  void cancel_copies();
  uint64_t copy_epoch() const { return copy_epoch_.load(); }
  // Invalidates the namespace's blocks by raising its version to `to`, or by one if `to` is zero.
  // Returns the resulting version. A large namespace's memory is freed later, by sweep_cleared().
  uint32_t clear(Namespace& space, uint32_t to = 0);
  bool needs_sweep() const { return sweeps_requested_.load() != sweeps_finished_.load(); }
  // Frees the blocks of cleared namespaces that were too large for clear() to free at once. Only
  // one thread at a time may call this.
  void sweep_cleared(const std::function<bool()>& stopped);

  struct Scanned {
    const BlockKey& key;
    TierKind tier;
    uint64_t length;
    Stamp stamp;
    uint8_t replicas;
    bool pinned, kept;
    const std::string& text;
  };
  // Calls `visit` once for each readable block in one stripe (1/64 of the table). The scan releases
  // the stripe's lock periodically, so it may miss a new block or report an outdated tier.
  void scan(uint32_t number, const Namespace* only, bool with_tier,
            const std::function<void(const Scanned&)>& visit) const;
  bool wants_replicas() const { return uses_.is_wanted() || tier_index_.has_restored_replicas(); }

  // ---- for the evictor, the compactor, the replicas and the scrubber
  // Moves a block to a new slot, into which the caller has already copied the data. Returns the old
  // slot, which the caller must free.
  // REQUIRES: both slots have the same size class, and the block has no lease or timed pin.
  SlotId move(const LockedStripe& stripe, uint32_t id, SlotId to);
  // Leases a block without updating its last-access time.
  void lease(const LockedStripe& stripe, uint32_t id);
  void release(const LockedStripe& stripe, uint32_t id);
  enum class Reason : uint8_t { kRemoved, kEvicted, kCleared, kCorrupt };
  void drop(const LockedStripe& stripe, uint32_t id, Reason reason);
  Found found(const LockedStripe& stripe, uint32_t id) const;
  BlockRecord record(const LockedStripe& stripe, uint32_t id, const Namespace& space) const;

  BlockCounters& counters() { return counters_; }
  uint64_t num_leased() const { return num_leased_.load(std::memory_order_relaxed); }
  int64_t num_evictable() const { return num_evictable_.load(std::memory_order_relaxed); }
  // Returns the total bytes of the slots whose blocks are committed and not pinned.
  int64_t unpinned_bytes() const {
    return slot_bytes_.load(std::memory_order_relaxed) - quotas_.pinned_slot_bytes();
  }
  // Returns the total bytes of the blocks that are leased or pinned.
  int64_t busy_bytes() const { return busy_bytes_.load(); }
  uint64_t hot_bytes() const { return hot_bytes_.load(std::memory_order_relaxed); }
  // Returns whether the last block to leave DRAM was evicted, which suggests that the pool is full.
  bool evicting() const { return evicting_.load(); }

 private:
  Status insert(Committing& block, Origin origin, Lease* leased);
  Status admit(const LockedStripe& stripe, const BlockName& name, Committing& block, Origin origin);
  uint32_t add_entry(const LockedStripe& stripe, const BlockName& name, Committing& block,
                     Origin origin);
  void count_arrival(const Committing& block, Origin origin);
  // Logs an access to a replicated block. Call this before updating the block's last-access time.
  void note_use(const LockedStripe& stripe, uint32_t id, Stamp stamp);
  bool begin_pin(const LockedStripe& stripe, uint32_t id, const Namespace& space, bool moved);
  // Drops a block from DRAM and SSD, and returns whether it was in either. `id` may be kNotHere.
  bool erase(const LockedStripe& stripe, uint32_t id, const BlockName& name);
  // Describes the node's value in either tier, also on an offline disk. `id` may be kNotHere.
  struct Value {
    uint32_t content_id = 0;
    Stamp used = 0;
    bool is_named = false;  // The node dates only the puts that bring the name's text.
  };
  void note_arrival(const LockedStripe& stripe, const BlockName& name, const Committing& block,
                    bool is_put);
  Replaced erase_replaced(const LockedStripe& stripe, uint32_t id, const BlockName& name);
  std::optional<Value> value_of(const LockedStripe& stripe, uint32_t id,
                                const BlockName& name) const;
  std::deque<BlockKey> all_keys(const Namespace& space) const;
  void sweep_stripe(uint32_t number, const Namespace* only);
  Cause cause_of(Reason reason, EvictionClass eviction_class) const;
  // Call become_busy() before adding a lease or pin, and become_idle() after removing one.
  void become_busy(const LockedStripe& stripe, uint32_t id);
  void become_idle(const LockedStripe& stripe, uint32_t id);
  void count_busy(const LockedStripe& stripe, uint32_t id, int change);

  Pool& pool_;
  const Stripes& stripes_;
  NamespaceRegistry& namespaces_;
  const BatchClock& clock_;
  EvictionOrder& order_;
  PlannedOrder& planned_;
  Quotas& quotas_;
  TierIndex& tier_index_;
  ChangeLog& log_;
  PerStripe<Tombstones>& tombstones_;
  UseLog& uses_;
  NamedPutLog named_puts_;
  SoftPins soft_pins_{stripes_, order_};
  alignas(64) std::atomic<int64_t> num_evictable_{0};
  std::atomic<int64_t> slot_bytes_{0}, busy_bytes_{0};
  std::atomic<uint64_t> num_leased_{0}, hot_bytes_{0};
  std::atomic<bool> evicting_{false};
  // clear() frees a large namespace in the background. `sweeps_requested_` is the number of such
  // jobs requested, and `sweeps_finished_` is the number finished.
  std::atomic<uint64_t> sweeps_requested_{0}, sweeps_finished_{0};
  std::atomic<uint64_t> copy_epoch_{0};
  BlockCounters counters_;
};

// Warns that a restart could not restore `count` persistent pins, unless that count is zero.
void warn_of_unrestored_pins(uint64_t count);

}  // namespace kvstore
