// A tier below DRAM. It stores bytes and records, and need not find them by key: TierIndex does.
//
//   demote: admits → reserve → the evictor copies → commit | abort      promote: find → read
//
// Threads: any. Most calls come under a stripe's lock, so only read() may wait for a device, and a
//   tier calls TierIndex only from its own thread and without its own locks.
#pragma once

#include <functional>
#include <span>

#include "stripes/namespaces.h"
#include "values/disk_history.h"
#include "values/tier_reader.h"

namespace kvstore {

class TierIndex;

// The place of a block in a tier. It is never used for another block.
struct TierRef {
  uint64_t generation = 0;  // It is at least that of every block written before.
  uint64_t place = 0;
  bool operator==(const TierRef&) const = default;
};

struct TierBlock {
  TierRef ref;
  uint32_t offset = 0;  // for the tier's own use in read()
  BlockRecord record;
  bool readable = true;  // Its device is online.
  EvictionClass eviction_class = EvictionClass::kUnclassified;
};

struct TierStatus {
  bool online = false;
  uint64_t catch_ups = 0;  // It grows whenever behind() may have ended.
  Stamp next_victim = 0;   // the last use of what it evicts next
  bool admits_all = true;
  bool has_budget = false;  // Then its free space takes no blocks at the speed at which they come.
};

struct TierUsage {
  uint64_t capacity_bytes = 0, bytes = 0;
  uint32_t devices_off = 0;
};

class Tier {
 public:
  virtual ~Tier() = default;
  // Starts the background work, which the most derived destructor must end first, since the index
  // calls the tier back. It evicts by TierIndex::lose(), and calls `wake_evictor` when it may have caught up and `room_freed` after it has made room.
  using Callback = std::function<void()>;
  virtual void start(TierIndex& index, Callback wake_evictor, Callback room_freed) = 0;

  virtual bool admits(uint64_t fingerprint, bool reused) = 0;  // `reused`: after its put
  struct Room {
    TierRef ref;
    std::span<uint8_t> memory;  // It is empty if there is no room.
    std::shared_ptr<void> owner;
    bool later = false;  // There will be room when the tier has caught up.
  };
  virtual Room reserve(uint64_t length, const Namespace& space, bool caller_waits) = 0;
  // Without memory for the record it aborts, and returns false.
  virtual bool commit(TierRef ref, BlockRecord record) = 0;
  virtual void abort(TierRef ref) = 0;

  enum class Held : uint8_t { kNo, kOffline, kReadable };
  // Says whether `ref` is this key in the namespace's current version.
  virtual Held holds(TierRef ref, const BlockKey& key, const Namespace& space) const = 0;
  virtual std::optional<TierBlock> find(TierRef ref, const Namespace* only = nullptr) const = 0;
  // As find(), but the record may lack its checksums.
  virtual std::optional<TierBlock> outline(TierRef ref, const Namespace* only) const {
    return find(ref, only);
  }
  // Raises the record's stamp and replicas, and returns what they were.
  virtual RecordUse touch(TierRef ref, Stamp stamp, uint8_t replicas) = 0;
  // A tier that follows the adaptive policy's plan evicts first what that does not want.
  virtual void follow(const PlanTerms&) {}
  virtual void classify(TierRef, EvictionClass) {}
  virtual void protect(TierRef) {}  // A put has named it, so it has a grace.
  virtual void read(std::span<const TierBlock> blocks, const TierReader& reader) = 0;
  // Says whether a block that the tier has named for eviction is still to go; a use may spare it.
  virtual bool evicts(TierRef) const { return true; }
  // Returns the block's length, or 0. `persisted`: a restart knows already that the block is gone.
  virtual int64_t erase(TierRef ref, bool persisted) = 0;

  virtual TierStatus status() const = 0;    // It must not wait: the node's own mutex may be held.
  virtual bool behind() const = 0;          // reserve() has no room now, but will have.
  virtual uint64_t free_bytes() const = 0;  // that it takes before it evicts
  virtual std::string audit(uint64_t num_indexed) const = 0;  // Describes a contradiction, if any.
  virtual TierUsage usage() const { return {}; }

  // ---- for a tier that outlives a restart
  virtual std::vector<uint64_t> ids() const { return {}; }  // of its devices; none is zero
  // These tell the masters of a cluster whether a device is an outdated copy (values/disk_history.h).
  virtual void begin_run() {}
  virtual void wait_run_durable(Nanos) {}
  virtual std::vector<DiskHistory> histories() const { return {}; }
  virtual void remember_membership(uint64_t) {}  // The next process finds this id in its histories.
  enum class Change : uint8_t { kVersion, kTenant };
  virtual void persist(const Namespace&, Change) {}
  // Waits until a restart cannot undo what was erased. Returns false at the deadline.
  virtual bool wait_durable(Nanos) { return true; }
  // In a cluster it starts offline, since its blocks may have been removed elsewhere. Some time
  // after release(), its blocks are in the change log and its pins are restored.
  virtual void release() {}
  virtual bool held_back() const { return false; }
};

}  // namespace kvstore
