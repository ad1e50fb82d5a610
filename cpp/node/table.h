// The table of blocks: the truth about what this node holds.
//
// Life of a block:
//   1. Blocks::reserve(): the key is not held, and a slot is taken. Nothing is visible; the slot
//      belongs to a grant (session.h).
//   2. commit(): the key enters the table in one step. After abort() no trace is left.
//   3. lease() .. release(): while a lease is open, the memory is not reused.
//   4. drop(): the key leaves the table at once. The entry is *doomed* until its last lease ends,
//      and then the slot is freed.
//
// Each step updates the eviction order, the quotas, the tier's index and the change log under the
// same lock. The table chooses no victim, has no thread and never waits. Threads: any.
// Invariants: a key has at most one committed entry; every block leaves through drop(); a slot is
//   freed when no lease is left and never before; entries of a cleared version are never answered.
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

// Where a block comes from: a client, another node, the SSD tier, or the pool of the last process.
enum class Origin : uint8_t { kPut, kCopy, kPromotion, kRestart };

// Everything commit() needs of a granted slot.
struct Committing {
  BlockKey key;
  const Namespace* space = nullptr;
  uint32_t version = 0;
  SlotId slot = kNoSlot;
  uint64_t length = 0;
  Stamp stamp = 0;
  Checksums parts;
  std::string text;  // of a text key, else empty
  PartSizeId part_size = 0;
  std::optional<TierRef> from = std::nullopt;  // It is promoted from here, if it is still here.
  uint8_t replicas = 1;                        // wanted in the cluster
  uint64_t copied_at = 0;  // For a copy from another node: the batch at which it was asked for.
  uint64_t put_at = 0;     // The batch of its put; a copy has it only if that followed a removal.
  bool hot = false;        // It counts against the share of hot copies.
  bool reused = false;     // It was used after its put, in an earlier process.
  Exemption exemption = Exemption::kNone;
};

// They only grow, and are read without a lock.
struct BlockCounters {
  std::atomic<uint64_t> commits{0}, evictions{0}, removals{0}, corrupt{0};
  std::atomic<uint64_t> requested{0}, hits{0};  // blocks asked for by match and get, and found
  std::atomic<uint64_t> scrubbed{0}, committed_bytes{0}, pins_refused{0};
  std::atomic<uint64_t> restored_from_pool{0};  // blocks of the last process
  std::atomic<uint64_t> moved_bytes{0};         // by the compactor
};

class BlockTable {
 public:
  BlockTable(Pool& pool, const Stripes& stripes, NamespaceRegistry& namespaces,
             const BatchClock& clock, EvictionOrder& order, PlannedOrder& planned, Quotas& quotas,
             TierIndex& tier_index, ChangeLog& log, PerStripe<Tombstones>& tombstones,
             UseLog& uses);

  // Unless it returns kOk, the slot is free again: kExists if another attempt was first, kStale
  // after a clear, kMiss if a promoted or copied block was removed meanwhile, or kOutOfSpace.
  Status commit(Committing block, Origin origin);
  // Commits a block of the last process, and leases it if `lease` is given. If that fails, the slot
  // stays the caller's.
  bool restore_kept(Committing block, EntryRef* lease);
  void abort(SlotId slot) { pool_.free(slot); }

  TierKind tier_of(const BlockName& name) const;
  bool holds(const BlockKey& key, const Namespace& space) const {
    return tier_of(stripes_.name(key, space)) != TierKind::kNone;
  }
  // Says whether a lookup would need a promotion. With `run` it stops at the first miss.
  bool any_demoted(KeySpan keys, const Namespace& space, bool run) const;
  // A block that is not `used` is only kept younger than its children.
  bool touch(const BlockName& name, Stamp stamp, bool used);
  std::optional<Found> lease(const BlockName& name, Stamp stamp, bool used = true);  // It touches.
  void want(const BlockName& name, uint8_t replicas);  // at least so many
  // Marks a block as used at another node. Unlike a touch, that is not reported.
  void refresh(const BlockName& name, Stamp stamp, uint8_t replicas);
  void lease_again(EntryRef ref);  // REQUIRES: a lease on it is open.
  void release(EntryRef ref);

  // Pins are counted. A session names the block's generation, since the key may be put again.
  bool pin(const BlockKey& key, const Namespace& space, uint64_t* generation = nullptr,
           uint64_t* bytes = nullptr);
  bool unpin(const BlockKey& key, const Namespace& space, uint64_t generation = 0);
  // Sets or ends the one pin that belongs to no session. Returns false if the block is not in DRAM,
  // the pin is refused, or there was none to end. A `moved` pin has come with a copy.
  bool keep(const BlockKey& key, const Namespace& space, bool kept, bool moved = false);
  // Ends that pin, also for a copy that was asked for before (unkept_since).
  bool unkeep(const BlockKey& key, const Namespace& space);
  bool unkept_since(const BlockKey& key, const Namespace& space, uint64_t batch);
  bool remove(const BlockKey& key, const Namespace& space, bool* was_kept = nullptr);
  size_t remove_all(const Namespace& space);  // Returns how many; the version stays.
  // Raises the version by one, or to `to` if that is not zero. Returns the version. Of a large namespace
  // the older blocks keep their room until sweep_cleared().
  uint32_t clear(Namespace& space, uint32_t to = 0);
  bool has_cleared() const { return clears_.load() != clears_swept_.load(); }
  void sweep_cleared(const std::function<bool()>& stopped);  // Threads: one at a time.

  // Visits each readable block of a stripe once, and releases the stripe's lock now and then. It may
  // miss a block that is put meanwhile, or give the tier that one has left.
  struct Scanned {
    const BlockKey& key;
    TierKind tier;
    uint64_t length;
    Stamp stamp;
    uint8_t replicas;
    bool pinned, kept;
    const std::string& text;
  };
  void scan(uint32_t number, const Namespace* only, bool with_tier,
            const std::function<void(const Scanned&)>& visit) const;
  bool wants_replicas() const { return uses_.is_wanted() || tier_index_.has_restored_replicas(); }

  // ---- for the evictor, the compactor, the replicas and the scrubber
  // Gives an idle block a granted slot of its class that has its bytes. The caller frees the old one.
  SlotId move(const LockedStripe& stripe, uint32_t id, SlotId to);
  void lease(const LockedStripe& stripe, uint32_t id);  // It does not touch.
  void release(const LockedStripe& stripe, uint32_t id);
  enum class Reason : uint8_t { kRemoved, kEvicted, kCleared, kCorrupt };
  void drop(const LockedStripe& stripe, uint32_t id, Reason reason);
  Found found(const LockedStripe& stripe, uint32_t id) const;
  BlockRecord record(const LockedStripe& stripe, uint32_t id, const Namespace& space) const;

  BlockCounters& counters() { return counters_; }
  uint64_t num_leased() const { return num_leased_.load(std::memory_order_relaxed); }
  int64_t num_evictable() const { return num_evictable_.load(std::memory_order_relaxed); }
  int64_t busy_bytes() const { return busy_bytes_.load(); }  // of blocks under a lease or pin
  uint64_t hot_bytes() const { return hot_bytes_.load(std::memory_order_relaxed); }
  bool evicting() const { return evicting_.load(); }  // The last block that left was evicted.

 private:
  Status insert(Committing& block, Origin origin, EntryRef* leased = nullptr);
  // These are the steps of insert(), in their order.
  Status admit(const LockedStripe& stripe, const BlockName& name, Committing& block, Origin origin);
  uint32_t add_entry(const LockedStripe& stripe, const BlockName& name, Committing& block,
                     Origin origin);
  void count_arrival(const Committing& block, Origin origin);
  void note_use(const LockedStripe& stripe, uint32_t id, Stamp stamp);  // before the touch
  bool begin_pin(const LockedStripe& stripe, uint32_t id, const Namespace& space, bool moved);
  void sweep_stripe(uint32_t number, const Namespace* only);
  Cause cause_of(Reason reason, EvictionClass eviction_class) const;
  void become_busy(const LockedStripe& stripe, uint32_t id);  // before a count is raised
  void become_idle(const LockedStripe& stripe, uint32_t id);  // after a count was lowered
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
  std::atomic<uint64_t> clears_{0}, clears_swept_{0};  // that were left to sweep_cleared()
  BlockCounters counters_;
};

}  // namespace kvstore
