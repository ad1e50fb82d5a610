// The table of blocks: the truth about what this node holds.
//
// Life of a block:
//   1. reserve(): the key is not held, a slot is taken. Nothing is visible; the slot belongs to a
//      grant (session.h).
//   2. commit(): in one step, under its stripe's lock, the key enters the table. Or abort(): no
//      trace is left.
//   3. lease() .. release(): readers. While one is open the memory is not reused.
//   4. remove() or eviction: the key leaves the table at once; the slot follows with the last lease
//      (*doomed*).
//
// Threads: any. Every entry belongs to one of kStripes stripes, each under a mutex of its own; the
//   pool's mutex is taken inside a stripe's. No clock, no thread, no waiting in here: a state
//   machine over its calls.
//   A block that memory has no room for may be demoted to the SSD tier (demote.cc).
// Invariants: a key has at most one committed entry; every removal goes through one function; a
//   slot is freed when no lease is left and never before; entries of a cleared namespace version
//   are never answered.
#pragma once

#include <algorithm>
#include <array>
#include <atomic>
#include <functional>
#include <map>
#include <memory>
#include <mutex>
#include <optional>
#include <span>
#include <string>
#include <vector>

#include "disk/disks.h"
#include "memory/pool.h"
#include "node/policy.h"
#include "node/report.h"
#include "node/tenants.h"
#include "transfer/transport.h"
#include "values/status.h"
#include "values/types.h"
#include "wire/wire_copies.h"

namespace kvstore {

using NamespaceId = uint32_t;
// One of the part sizes in use on this node. Beside the namespace, since one model cut for another
// number of ranks has other parts.
using PartSizeId = uint16_t;
inline constexpr unsigned kPartSizeBits = 10;
inline constexpr uint32_t kNamespacesMax = 1U << (32 - kPartSizeBits);

// One namespace on this node; never moves, lives as long as the table.
struct Namespace {
  NamespaceId id = 0;
  std::string digest;
  std::atomic<uint32_t> version{1};  // raised by clear()
  std::atomic<int64_t> blocks{0};
  std::atomic<int64_t> bytes{0};
  mutable std::atomic<int64_t> pinned_bytes{0}, ssd_bytes{0};
  mutable std::atomic<uint64_t> read_bytes{0}, put_bytes{0};
  std::atomic<Tenant*> tenant{nullptr};  // It is null until bind().
  std::string model;                     // It is constant once there is a tenant.
};

// Everything commit() needs of a granted slot.
struct Committing {
  BlockKey key;
  Namespace* space = nullptr;
  uint32_t version = 0;
  SlotId slot = kNoSlot;
  uint64_t length = 0;
  Stamp stamp = 0;
  Checksums parts;
  std::string text;  // of a text key, else empty
  PartSizeId part_size = 0;
  std::optional<DiskRef> from = std::nullopt;  // It is promoted from here, if it is still here.
  uint8_t replicas = 1;                        // wanted in the cluster
  uint64_t copied_at = 0;  // For a copy from another node: the batch at which it was asked for.
  bool hot = false;        // It counts against the share of hot copies.
  uint64_t put_at =
      0;  // For a copy of a block that was put after a removal: the batch of that put.
};

// A copy is committed within this time after it was asked for, or never.
inline constexpr Nanos kCopyLifetime = 30'000 * kMillisecond;

// A block on its way to another node.
struct LentBlock {
  wire::CopiedBlock about;
  EntryRef entry = kNoEntry;  // It is under a lease, unless it is on the SSD.
  Extents extents;
  std::optional<DiskFound> on_ssd;
};

// What eviction may do for a put.
struct EvictionLimits {
  Stamp stamp = kNoStamp;  // nothing used since goes
  bool unwritten = false;  // what the SSD has no time for goes all the same
};

// Only ever grow; read without a lock.
struct BlockCounters {
  std::atomic<uint64_t> commits{0}, evictions{0}, removals{0}, corrupt{0};
  std::atomic<uint64_t> requested{0}, hits{0};  // blocks asked for by match and get, and found
  std::atomic<uint64_t> scrubbed{0};            // blocks whose bytes were checked in the background
  std::atomic<uint64_t> committed_bytes{0}, pins_refused{0};
  std::atomic<uint64_t> frame_scans{0};  // looks at all frames for the oldest
};

class Blocks {
 public:
  struct Options {
    uint64_t seed = 0;  // of the table's hash
    uint64_t reserve_blocks =
        0;  // free slots kept per size in use; 0: chosen by size (see reserve_for)
    bool log_evictions = false;  // keep the keys of evicted blocks for take_evicted()
    PolicyKind policy = PolicyKind::kLru;
    // In a cluster: when the node started. Its batches then follow the clock, one a microsecond,
    // so that ages mean the same on every node.
    std::optional<Nanos> clock_start = std::nullopt;
    double pin_fraction = 1;  // of the pool, for each tenant
  };
  Blocks(Segment& segment, Pool& pool, const Options& options, Disks* ssd = nullptr);
  ~Blocks();
  Blocks(const Blocks&) = delete;
  Blocks& operator=(const Blocks&) = delete;

  // ---- namespaces: a digest is known from its first mention on; versions only grow
  // Null if the node knows kNamespacesMax already.
  Namespace* open_namespace(const std::string& digest);
  // The name of a part size; none if too many are in use already.
  std::optional<PartSizeId> part_size(uint64_t part_bytes);
  // To the next version, or to `to` if it is newer; the one it has now.
  uint32_t clear(Namespace& space, uint32_t to = 0);
  std::vector<Listed> list(const Namespace& space) const;

  // A number larger than every one before: the batch part of a stamp.
  uint64_t next_batch(Nanos now = 0);

  // ---- put: reserve → write → commit | abort
  // kExists (and touched), kStale, kOk with a granted slot, or kOutOfSpace. Evicts for room within
  // the limits (a batch never evicts itself).
  Status reserve(const BlockKey& key, const Namespace& space, uint32_t version, uint64_t length,
                 Stamp stamp, const EvictionLimits& limits, Pool::Taken* taken);
  std::optional<Pool::Taken> take_slot(uint64_t length, const EvictionLimits& limits);
  // kOk; else the slot is free again: kExists if another attempt was first, kStale if cleared
  // meanwhile, kMiss if a promoted block has left the SSD.
  Status commit(Committing block);
  void abort(SlotId slot);

  // ---- get: lookup → read → release
  // Calls use(i, hash of key i) for each key in order until it returns false, and meanwhile brings
  // what the next ones will read into the cache: in a table larger than the caches a batch
  // otherwise waits for memory line after line (256 of a million keys: a third of the time).
  template <class Use>
  void for_each(std::span<const BlockKey> keys, Use&& use) const {
    constexpr size_t kAhead = 2 * kPrefetchAhead;
    std::array<uint64_t, kAhead> hashes;  // of keys[i - kAhead, i)
    const size_t count = keys.size();
    for (size_t i = 0; i < count + kAhead; ++i) {
      if (i >= kPrefetchAhead && i - kPrefetchAhead < count)
        prefetch_entry(hashes[(i - kPrefetchAhead) % kAhead]);
      if (i >= kAhead && !use(i - kAhead, hashes[i % kAhead])) return;
      if (i < count) prefetch_index(hashes[i % kAhead] = hash(keys[i]));
    }
  }
  uint64_t hash(const BlockKey& key) const;
  TierKind tier_of(const BlockKey& key, uint64_t hashed, const Namespace& space) const;
  bool holds(const BlockKey& key, uint64_t hashed, const Namespace& space) const {
    return tier_of(key, hashed, space) != TierKind::kNone;
  }
  bool holds(const BlockKey& key, const Namespace& space) const {
    return holds(key, hash(key), space);
  }
  // `used`: as for touch().
  std::optional<Found> lease(const BlockKey& key, uint64_t hashed, const Namespace& space,
                             Stamp stamp, bool used = true);
  std::optional<Found> lease(const BlockKey& key, const Namespace& space, Stamp stamp,
                             bool used = true) {
    return lease(key, hash(key), space, stamp, used);
  }
  void lease_again(EntryRef entry);  // REQUIRES: a lease on it is open
  void release(EntryRef entry);

  // ---- the owner's own check (scrub.cc)
  // Of a leased block's bytes; a bad block is dropped. False if it was bad.
  bool check(EntryRef entry);
  // Checks idle blocks, round and round, `bytes_max` bytes or `blocks_max` blocks at a time; bad
  // ones are dropped. Holds nothing meanwhile: eviction and readers never meet it.
  // REQUIRES: one thread at a time.
  void scrub(uint64_t bytes_max, uint32_t blocks_max);

  // Not `used`: only kept younger than its children.
  bool touch(const BlockKey& key, uint64_t hashed, const Namespace& space, Stamp stamp, bool used);
  bool touch(const BlockKey& key, const Namespace& space, Stamp stamp, bool used) {
    return touch(key, hash(key), space, stamp, used);
  }
  bool remove(const BlockKey& key, const Namespace& space);
  // Pins are counted. Those of a session name the block's generation: after a removal another
  // block may stand under the key.
  bool pin(const BlockKey& key, const Namespace& space, uint64_t* generation = nullptr);
  bool unpin(const BlockKey& key, const Namespace& space, uint64_t generation = 0);
  // One more pin, which belongs to nobody, set or ended; false: not held, refused, or there was none.
  // One that has `moved` here with a copy counts in its tenant's quota already.
  bool keep(const BlockKey& key, const Namespace& space, bool kept, bool moved = false);

  // ---- the SSD tier, if there is one (demote.cc)
  // A block that is there, and not in memory.
  std::optional<DiskFound> find_on_ssd(const BlockKey& key, const Namespace& space) const;
  bool any_on_ssd(std::span<const BlockKey> keys, const Namespace& space, bool run) const;
  // Commits a block that was promoted into the slot. If it returns false, the slot is free again.
  bool commit_promoted(const DiskFound& found, SlotId slot, const Namespace& space, Stamp stamp);
  void drop_from_ssd(const DiskFound& found);  // its bytes are bad
  uint64_t name_ssd(uint64_t hashed, const Namespace& space) const;
  // All blocks of a region go; a few that were asked for there are written again.
  void empty_region(const Regions::Leaving& leaving, Nanos deadline);
  // What is in memory, the youngest first; and one of them is demoted, and stays. False: the
  // disk is behind.
  std::vector<EntryRef> by_age() const;
  // A copy in a region no younger than `life_at_risk` does not count: it is about to go.
  bool demote_copy(EntryRef ref, uint64_t life_at_risk);
  // The room that the blocks in memory take in regions, by the life of their copy; 0: without one.
  std::map<uint64_t, uint64_t> bytes_by_life() const;
  // What the disks' journals say was there before.
  std::vector<Disks::Restored> restore_ssd(
      const std::vector<std::optional<JournalTable>>& journals);

  // ---- report: what the masters' indexes are made of (report.cc)
  // What has changed in a stripe, in its order; `whole`: all it holds, since nothing was told
  // before, or too much has happened since.
  struct StripeReport {
    uint32_t stripe = 0;
    bool whole = false;
    std::vector<BlockEvent> events;
  };
  // Of the stripes that have something to tell; the first call begins the telling.
  std::vector<StripeReport> take_reports(size_t master);
  void report_anew(
      std::optional<size_t> master = std::nullopt);  // to one that knows nothing, or all
  // All namespaces with their versions; none if nothing has changed since `seen`, which becomes
  // now.
  std::vector<std::pair<std::string, uint32_t>> namespace_news(uint64_t* seen) const;

  // ---- a cluster's pool (copies.cc)
  NodeLoad load(Nanos now) const;
  void want_replicas(const BlockKey& key, const Namespace& space, uint8_t replicas);  // at least
  // The blocks that want more than one replica, those in memory, or all; the youngest first.
  enum class Scope : uint8_t { kReplicated, kMemory, kAll };
  std::vector<wire::Offer> offers(Scope scope, Nanos now) const;
  // Adds the block of every namespace that has this key, without touching it.
  void lend(const BlockKey& key, Nanos now, std::vector<LentBlock>* lent);
  void end_loan(const LentBlock& lent);
  bool holds_in_memory(const BlockKey& key) const;               // in any namespace
  bool refuses_copies_of(const BlockKey& key, Nanos now) const;  // after very many removals
  // A copy keeps its age, so it evicts only what is older.
  std::optional<Pool::Taken> reserve_copy(const wire::CopiedBlock& block, Nanos now);
  // As commit(); kMiss if the block was removed here since its put. REQUIRES: within kCopyLifetime of `asked_at`.
  Status commit_copy(const wire::CopiedBlock& block, SlotId slot, bool hot, Nanos asked_at);
  void abort_copy(SlotId slot);
  uint64_t hot_bytes() const { return hot_bytes_.load(std::memory_order_relaxed); }

  // ---- tenants (quotas.cc)
  void bind(Namespace& space, const wire::Label& label);  // The first label stays.
  std::vector<wire::NamespaceUse> uses();                 // of all namespaces, always in one order
  Tenants& tenants() { return tenants_; }

  // ---- room
  // While memory is still being populated nothing is evicted: more room is on its way.
  void set_growing(bool growing) { growing_.store(growing); }
  bool growing() const { return growing_.load(); }
  // Evicts until every size in use has its reserve of free slots. False if something it needed is
  // held.
  bool refill_reserves();
  bool reserve_full(const Shape& shape) const;
  // Blocks nobody holds: what eviction could still take.
  int64_t num_evictable() const { return num_evictable_.load(std::memory_order_relaxed); }
  std::vector<BlockKey> take_evicted();

  const BlockCounters& counters() const { return counters_; }
  BlockCounters& counters() { return counters_; }
  uint64_t num_leased() const { return num_leased_.load(std::memory_order_relaxed); }
  uint64_t num_pinned() const { return num_pinned_.load(std::memory_order_relaxed); }
  // Table, allocator, policies and counts agree, with `grants` slots granted and `leases` leases
  // open; else what does not. Exact only while nothing runs.
  std::string audit(uint64_t grants, uint64_t leases) const;

 private:
  struct Entry;
  struct Stripe;
  template <class T>
  class GrowingArray;
  enum class Reason { kRemoved, kEvicted, kCleared, kCorrupt };
  static constexpr uint32_t kNotHere = UINT32_MAX;

  Stripe& stripe_of(uint64_t hash) const;
  // The entry's id, or kNotHere.
  uint32_t find(const Stripe& stripe, uint64_t hash, const BlockKey& key,
                const Namespace& space) const;
  void prefetch_index(uint64_t hashed) const;
  void prefetch_entry(uint64_t hashed) const;
  void touch_entry(Stripe& stripe, uint32_t id, Stamp stamp, bool used);
  void drop(Stripe& stripe, uint32_t id, Reason reason);  // the one way out of the table
  void finish(Stripe& stripe, uint32_t id);               // no lease left: memory and entry go
  void log_eviction(const BlockKey& key);
  void hold(Entry& entry);  // one more lease
  void release(Stripe& stripe, uint32_t id);
  void become_busy(const Entry& entry);
  void become_idle(Stripe& stripe, uint32_t id);
  void count_held(const Entry& entry, int change);
  void publish(const Stripe& stripe, SizeClass size_class);
  void count_shape(const Shape& shape, int change);

  // room (evict.cc)
  bool evict_for(const Shape& shape, const EvictionLimits& limits);
  bool evict_one(SizeClass size_class, const EvictionLimits& limits);
  using AgedFrame = std::pair<Stamp, uint32_t>;  // by its youngest block
  std::optional<AgedFrame> oldest_frame(SizeClass own, Stamp limit,
                                        std::span<const uint32_t> passed);
  bool evict_beside(SizeClass own, const EvictionLimits& limits);
  bool evict_frame(uint32_t frame, const EvictionLimits& limits);
  void note_use(const Entry& entry, Stamp stamp);
  bool evictable(const Pool::Occupant& tenant, const EvictionLimits& limits, bool evict);
  // Who goes first of a class: where it stands, and how old it is. If it is no older than the
  // limit, nobody is.
  struct Oldest {
    Stamp stamp = kNoStamp;
    uint32_t stripe = 0;
    unsigned list = 0;
  };
  Oldest oldest(SizeClass size_class, Stamp limit = kNoStamp) const;
  std::atomic<Stamp>& oldest_of(SizeClass size_class, unsigned list, uint32_t stripe) const {
    return oldest_[(size_class * rule_.num_lists() + list) * kStripes + stripe];
  }
  std::vector<Shape> shapes_in_use() const;
  uint64_t reserve_for(const Shape& shape) const;
  // demote.cc
  // It has left the table; it was used since; the disk is behind; it may be dropped now.
  enum class Going : uint8_t { kGone, kUsed, kLater, kWritten };
  Going evict_block(std::unique_lock<std::mutex>& lock, Stripe& stripe, uint32_t id,
                    const EvictionLimits& limits);
  Going demote(std::unique_lock<std::mutex>& lock, Stripe& stripe, uint32_t id,
               const EvictionLimits& limits, uint64_t life_at_risk = 0);
  std::optional<DiskRef> ref_ssd(const Stripe& stripe, uint64_t hashed, const BlockKey& key,
                                 const Namespace& space, bool off = false) const;
  BlockRecord record_of(const Stripe& stripe, uint32_t id, const Namespace& space) const;
  void enter_ssd(Stripe& stripe, uint64_t hashed, const Namespace& space, DiskRef ref,
                 BlockRecord record, bool again = false);
  bool erase_from_ssd(Stripe& stripe, uint64_t hashed, const BlockKey& key, const Namespace& space);
  bool leave_ssd(Stripe& stripe, DiskRef ref, const BlockRecord& record, bool told);
  void clear_ssd(Stripe& stripe, const Namespace& space);
  void write_again(const std::vector<DiskRef>& used, Nanos deadline);
  void report_ssd(const Stripe& stripe, std::vector<BlockEvent>* events) const;
  Namespace& namespace_of(const Entry& entry) const;
  Namespace* find_namespace(const std::string& digest) const;  // null: never mentioned
  // copies.cc
  uint64_t free_bytes() const;
  Nanos age_of(Stamp stamp, Nanos now) const;
  static Stamp stamp_of(const wire::CopiedBlock& block, Nanos now);
  std::vector<const Namespace*> all_namespaces() const;
  bool follows_removals(Stripe& stripe, uint64_t hashed, const Committing& block) const;
  // quotas.cc. What takes a stripe REQUIRES its lock.
  wire::Label label_of(const Namespace& space) const;
  void restore_labels(const JournalTable& journal);
  Tenant& tenant_of(const Stripe& stripe, uint32_t id);
  void enter_tenant(Stripe& stripe, uint32_t id, const Namespace& space, uint64_t length);
  void leave_tenant(Stripe& stripe, uint32_t id, uint64_t length);
  void list_for_tenant(Stripe& stripe, uint32_t id);
  std::vector<Tenant*> tenants_beyond_quota() const;
  bool evict_beyond_quota(const EvictionLimits& limits);
  uint64_t evict_of(Tenant& tenant, const EvictionLimits& limits);  // the bytes that went
  double fill() const;
  double quota_share_max() const;
  bool has_room_only_elsewhere(const Tenant& tenant) const;
  std::optional<Pool::Taken> take_slot_for(const Namespace& space, uint64_t length,
                                           const EvictionLimits& limits);
  bool begin_pin(const Stripe& stripe, uint32_t id, const Namespace& space,
                 bool moved = false);  // false: too many
  void count_pin(const Stripe& stripe, uint32_t id, const Namespace& space, int change);
  static void count_ssd(const Namespace& space, int64_t bytes);
  bool ssd_takes(const Namespace& space) const;
  // scrub.cc
  bool bytes_match(const Extents& extents, uint64_t length, uint64_t part_bytes,
                   std::span<const uint32_t> parts) const;
  std::optional<uint64_t> scrub_entry(Stripe& stripe, uint32_t id);
  struct Census;
  std::string audit_stripe(const Stripe& stripe, Census* census) const;

  uint8_t* allocate(size_t bytes);  // zeroed, by cache lines, never given back

  Segment& segment_;
  Pool& pool_;
  Disks* const ssd_;  // null: nothing
  std::mutex slabs_mutex_;
  // The memory of entries and index; guarded by slabs_mutex_.
  std::vector<std::unique_ptr<PrivateSlab>> slabs_;
  size_t slab_used_ = 0;  // of the last one
  const Options options_;
  PolicyRule rule_;
  std::unique_ptr<Stripe[]> stripes_;
  // What eviction knows of a frame before it walks through it.
  struct FrameUse {
    std::atomic<uint32_t> held{0};      // small blocks under lease or pin: it cannot go whole
    std::atomic<Stamp> youngest{0};     // last use of anything in it; late where a block has gone
    std::atomic<SizeClass> size_class;  // of what came last
  };
  std::unique_ptr<FrameUse[]> frames_;
  uint32_t scrub_stripe_ = 0;  // where the next scrub() goes on
  uint32_t scrub_entry_ = 0;
  std::atomic<bool> growing_{false};
  std::atomic<uint64_t> batch_{kFirstBatch};
  std::atomic<int64_t> num_evictable_{0};
  std::atomic<int64_t> held_bytes_{0};  // of blocks under lease or pin
  std::atomic<uint64_t> num_leased_{0};
  std::atomic<uint64_t> num_pinned_{0};
  std::atomic<uint64_t> num_lent_{0}, num_arriving_{0};  // leases and slots of copies
  std::atomic<uint64_t> hot_bytes_{0};
  std::atomic<bool> memory_full_{false};  // It has evicted since the last removal.
  std::atomic<Stamp> ssd_victim_{0};      // of the region that went last
  std::atomic<int64_t> payload_bytes_{0};
  Tenants tenants_;
  BlockCounters counters_;
  // Of each class, list of the policy and stripe the oldest stamp, published under the stripe's
  // lock, read without it.
  const std::unique_ptr<std::atomic<Stamp>[]> oldest_;
  std::atomic<int64_t> live_[kNumClasses + 1] = {};

  // Sizes of parts by their names; zero: not used yet. Set under namespaces_mutex_.
  std::array<std::atomic<uint64_t>, 1U << kPartSizeBits> part_sizes_{};
  mutable std::mutex namespaces_mutex_;  // guards the next two
  std::vector<std::unique_ptr<Namespace>> namespaces_;
  std::map<std::string, NamespaceId> namespace_ids_;
  std::atomic<uint64_t> namespace_changes_{0};

  // What a class knows of the frames of the others.
  struct OldFrames {
    std::vector<AgedFrame> noted;  // the oldest, the very oldest last
    Stamp none_before = 0;         // a search found none older than this
    uint32_t skips = 0;            // calls until the next scan; held frames may be free by then
  };
  std::mutex old_frames_mutex_;
  std::array<OldFrames, kLargeClass + 1> old_frames_;  // guarded by it
  mutable std::mutex shapes_mutex_;
  std::map<Shape, int64_t> large_shapes_;  // committed blocks per large shape

  mutable std::mutex evicted_mutex_;
  std::vector<BlockKey> evicted_;
};

}  // namespace kvstore
