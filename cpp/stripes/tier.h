// Tier is the interface of the storage below DRAM, normally SSDs. A tier stores blocks and their
// metadata records at locations that it chooses; TierIndex maps keys to those locations.
//
// To demote a block, call admits() and reserve(), copy the data, and call commit() or abort(). To
// promote a block, call find() and then read().
//
// Any thread may call a Tier. Per-block methods other than read() must not wait for a disk, because
// the caller usually holds a block table lock.
//
// A tier may call TierIndex only from the tier's own thread, with no locks held.
#pragma once

#include <functional>
#include <span>

#include "stripes/namespaces.h"
#include "values/disk_history.h"
#include "values/tier_reader.h"

namespace kvstore {

class TierIndex;

// A TierRef locates a block in a tier. The same value is never reused for another block.
struct TierRef {
  // A `place` can be reused, so `generation` distinguishes the new block from the old one. Blocks
  // that were written later usually have higher generations.
  uint64_t generation = 0;
  uint64_t place = 0;
  bool operator==(const TierRef&) const = default;
};

struct TierBlock {
  TierRef ref;
  uint32_t offset = 0;  // Only Tier::read() may interpret `offset`.
  BlockRecord record;
  bool readable = true;  // False while the block's disk is offline.
  EvictionClass eviction_class = EvictionClass::kUnclassified;
};

struct TierStatus {
  bool online = false;
  // `catch_ups` increases whenever the tier finishes a flush or an eviction. A caller that waits
  // for space watches this counter to see whether the tier is making progress.
  uint64_t catch_ups = 0;
  // `next_victim` is the last-access time of the block that will be evicted next.
  Stamp next_victim = 0;
  bool admits_all = true;
  // True if the tier's write rate is limited. Such a tier may refuse blocks even when it has space.
  bool has_budget = false;
};

struct TierUsage {
  uint64_t capacity_bytes = 0, bytes = 0;
  uint32_t devices_off = 0;
};

class Tier {
 public:
  virtual ~Tier() = default;
  using Callback = std::function<void()>;
  // Starts the tier's eviction thread. The thread calls virtual methods, so a subclass must stop it
  // in its own destructor.
  //
  // The tier calls `wake_evictor` when it may be ready for more blocks from DRAM. It calls
  // `room_freed` after freeing space.
  virtual void start(TierIndex& index, Callback wake_evictor, Callback room_freed) = 0;

  // Returns whether the tier accepts the block. `reused` means it was accessed after its put.
  virtual bool admits(uint64_t fingerprint, bool reused) = 0;
  struct Room {
    TierRef ref;
    std::span<uint8_t> memory;  // The span is empty if the tier has no space.
    std::shared_ptr<void> owner;
    bool later = false;  // True if space will be available once the tier's pending writes finish.
  };
  virtual Room reserve(uint64_t length, const Namespace& space, bool caller_waits) = 0;
  // Commits a block that was written into reserved space. If there is no memory for the block's
  // metadata, cancels the reservation and returns false.
  virtual bool commit(TierRef ref, BlockRecord record) = 0;
  virtual void abort(TierRef ref) = 0;

  enum class Held : uint8_t { kNo, kOffline, kReadable };
  // Returns whether the block for `key` is stored at `ref`, and whether its disk is online. A block
  // from an older version of the namespace does not count.
  virtual Held holds(TierRef ref, const BlockKey& key, const Namespace& space) const = 0;
  virtual std::optional<TierBlock> find(TierRef ref, const Namespace* only = nullptr) const = 0;
  // Updates the block's last-access time and target replica count, but never lowers either. Returns
  // the old values.
  virtual RecordUse touch(TierRef ref, Stamp stamp, uint8_t replicas) = 0;
  // This method receives new parameters for adaptive eviction. A tier may ignore them.
  virtual void follow(const PlanTerms&) {}
  // Advises the tier to retain a block, or to evict it first. A tier may ignore the advice.
  virtual void classify(TierRef, EvictionClass) {}
  // Briefly protects a block from eviction, as if it had just been put.
  virtual void protect(TierRef) {}
  virtual void read(std::span<const TierBlock> blocks, const TierReader& reader) = 0;
  // Tells the tier whether a block that it has read had the right checksum.
  virtual void note_checksum(TierRef, bool /*is_right*/) {}
  // Returns true if the eviction of this block should go ahead. A tier may cancel an eviction
  // because the block has just been used.
  virtual bool evicts(TierRef) const { return true; }
  // Erases a block and returns its length, or 0 if it was not stored. Set `persisted` if the
  // deletion needs no journal record of its own, as after an eviction or a namespace clear.
  virtual int64_t erase(TierRef ref, bool persisted) = 0;

  // status() must not block, because the caller may hold the node's mutex.
  virtual TierStatus status() const = 0;
  // Returns true if the tier has a write backlog, so that new blocks must wait.
  virtual bool behind() const = 0;
  // Returns how many more bytes the tier can store before it must evict.
  virtual uint64_t free_bytes() const = 0;
  // Describes the first broken invariant, or returns an empty string.
  virtual std::string audit(uint64_t num_indexed) const = 0;
  virtual TierUsage usage() const { return {}; }

  // ---- for a tier that outlives a restart
  // Returns a nonzero id for each of the tier's disks.
  virtual std::vector<uint64_t> ids() const { return {}; }
  // Returns when another process last opened one of the disks, or 0.
  virtual Nanos previous_start() const { return 0; }
  // Writes a startup record to each disk. These records help the masters detect a disk with
  // outdated contents (values/disk_history.h).
  virtual void begin_run() {}
  virtual void wait_run_durable(Nanos) {}
  virtual std::vector<DiskHistory> histories() const { return {}; }
  // Saves the cluster's id on disk, so that the node remembers its cluster after a restart.
  virtual void remember_membership(uint64_t) {}
  enum class Change : uint8_t { kVersion, kTenant };
  virtual void persist(const Namespace&, Change) {}
  // Waits until all erasures so far would survive a restart. Returns false on timeout.
  virtual bool wait_durable(Nanos) { return true; }
  // Brings the tier online, and starts restoring its saved pins in the background.
  //
  // In a cluster, clients may have removed blocks while this node was down. The tier stays offline
  // until it has dropped those blocks.
  virtual void release() {}
  virtual bool held_back() const { return false; }
};

}  // namespace kvstore
