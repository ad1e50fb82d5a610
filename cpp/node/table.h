// BlockTable is the authoritative record of the blocks that this node holds.
//
// A block goes through these steps:
//   1. Blocks::reserve() allocates a slot for a new key. The slot belongs to a grant (session.h),
//      and is invisible to readers.
//   2. commit() makes the key visible atomically. Alternatively, abort() frees the slot.
//   3. Between lease() and release(), the block's memory is not reused.
//   4. drop() removes the key at once. The entry is *doomed* until its last lease ends, and then
//      the slot is freed.
//
// Each step updates the eviction order, the quotas, the tier's index and the change log under the
// same stripe lock. The table chooses no victims, has no thread and never waits.
// Threads: any.
// Invariants: a key has at most one committed entry; every block leaves through drop(); a slot is
//   never freed while it is leased; lookups never return entries of a cleared version.
#pragma once

#include "eviction/eviction_order.h"
#include "eviction/planned_order.h"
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
  // If the client used a string as the key, holds that string. Otherwise it is empty.
  std::string text;
  PartSizeId part_size = 0;
  // For a block being promoted from the SSD, holds its location there. The commit fails if the SSD
  // copy has been erased meanwhile.
  std::optional<TierRef> from = std::nullopt;
  uint8_t replicas = 1;  // The cluster should hold this many replicas of the block.
  // For a replica from another node, holds the BatchClock time at which the copy was requested.
  uint64_t copied_at = 0;
  // Holds the BatchClock time of the client's put, for comparison with recent removals of the key.
  // A replica has zero here unless its key was recently removed and put again.
  uint64_t put_at = 0;
  bool hot = false;  // True for an extra replica of a hot block; such replicas have a space limit.
  // In a warm restart, true if the previous process saw the block being reused.
  bool reused = false;
  Exemption exemption = Exemption::kNone;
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

  // Makes a written block visible. Any result but kOk frees the slot: kExists if another put came
  // first, kStale after a clear, kMiss if a promoted or copied block was removed meanwhile, or
  // kOutOfSpace.
  Status commit(Committing block, Origin origin);
  // Commits a block during a warm restart, and leases it if `lease` is not null. On failure the
  // caller still owns the slot.
  bool restore_kept(Committing block, EntryRef* lease);
  void abort(SlotId slot) { pool_.free(slot); }

  TierKind tier_of(const BlockName& name) const;
  bool holds(const BlockKey& key, const Namespace& space) const {
    return tier_of(stripes_.name(key, space)) != TierKind::kNone;
  }
  // Returns whether any of the blocks is on SSD but not in DRAM. If the `run` flag is set, the
  // search stops at the first key that the node does not hold.
  bool any_demoted(KeySpan keys, const Namespace& space, bool run) const;
  // Updates a block's last-access time, and returns whether the node holds the block. The `used`
  // flag says whether the access counts as a cache hit.
  bool touch(const BlockName& name, Stamp stamp, bool used);
  // Leases a block in DRAM and updates its last-access time. Returns nullopt on a miss.
  std::optional<Found> lease(const BlockName& name, Stamp stamp, bool used = true);
  // Raises the block's target replica count to at least `replicas`.
  void want(const BlockName& name, uint8_t replicas);
  // Updates a block's last-access time because another node's replica was accessed. The update is
  // not reported back to the master.
  void refresh(const BlockName& name, Stamp stamp, uint8_t replicas);
  void lease_again(EntryRef ref);  // REQUIRES: the entry is already leased.
  void release(EntryRef ref);

  // Pins are reference-counted. Pass `*generation` on to unpin(), so that a late unpin cannot
  // affect a newer block with the same key.
  bool pin(const BlockKey& key, const Namespace& space, uint64_t* generation = nullptr,
           uint64_t* bytes = nullptr);
  bool unpin(const BlockKey& key, const Namespace& space, uint64_t generation = 0);
  // Sets or releases the block's persistent pin, which outlives all sessions. Returns false if the
  // block is not in DRAM, the pin is refused, or there is no pin to release. Set `moved` for a pin
  // carried over from another node or a restart.
  bool keep(const BlockKey& key, const Namespace& space, bool kept, bool moved = false);
  // Releases the persistent pin, and leaves a tombstone so that a replica already in flight does
  // not bring the pin back (see unkept_since()).
  bool unkeep(const BlockKey& key, const Namespace& space);
  bool unkept_since(const BlockKey& key, const Namespace& space, uint64_t batch);
  bool remove(const BlockKey& key, const Namespace& space, bool* was_kept = nullptr);
  // Removes all blocks of the namespace without changing its version, and returns their number.
  size_t remove_all(const Namespace& space);
  // Invalidates the namespace's blocks by raising its version to `to`, or by one if `to` is zero.
  // Returns the resulting version. A large namespace's memory is freed later, by sweep_cleared().
  uint32_t clear(Namespace& space, uint32_t to = 0);
  bool has_cleared() const { return clears_.load() != clears_swept_.load(); }
  // Frees the blocks that clear() left behind. Only one thread at a time may call this.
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
  // Visits each readable block of a stripe once, releasing the lock periodically. The scan may miss
  // a block that is put concurrently, or report an outdated tier.
  void scan(uint32_t number, const Namespace* only, bool with_tier,
            const std::function<void(const Scanned&)>& visit) const;
  bool wants_replicas() const { return uses_.is_wanted() || tier_index_.has_restored_replicas(); }

  // ---- for the evictor, the compactor, the replicas and the scrubber
  // Points the entry of an unleased, unpinned block at a new slot, and returns the old slot for the
  // caller to free. The new slot must have the same size class and already contain the block's
  // data.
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
  // Returns the total bytes of the blocks that are leased or pinned.
  int64_t busy_bytes() const { return busy_bytes_.load(); }
  uint64_t hot_bytes() const { return hot_bytes_.load(std::memory_order_relaxed); }
  // Returns whether the last block to leave DRAM was evicted, which suggests that the pool is full.
  bool evicting() const { return evicting_.load(); }

 private:
  Status insert(Committing& block, Origin origin, EntryRef* leased = nullptr);
  // insert() calls the next three functions in order.
  Status admit(const LockedStripe& stripe, const BlockName& name, Committing& block, Origin origin);
  uint32_t add_entry(const LockedStripe& stripe, const BlockName& name, Committing& block,
                     Origin origin);
  void count_arrival(const Committing& block, Origin origin);
  // Logs an access to a replicated block. Call this before updating the block's last-access time.
  void note_use(const LockedStripe& stripe, uint32_t id, Stamp stamp);
  bool begin_pin(const LockedStripe& stripe, uint32_t id, const Namespace& space, bool moved);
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
  alignas(64) std::atomic<int64_t> num_evictable_{0};
  std::atomic<int64_t> busy_bytes_{0};
  std::atomic<uint64_t> num_leased_{0}, hot_bytes_{0};
  std::atomic<bool> evicting_{false};
  // These count the background sweeps that clear() has requested, and those that have finished.
  std::atomic<uint64_t> clears_{0}, clears_swept_{0};
  BlockCounters counters_;
};

}  // namespace kvstore
