// TierIndex maps each key to its block's location on the SSD. As blocks come and go there, it also
// updates the usage counters and the change log. The index is empty on a node without an SSD.
//
// A block may be in DRAM and on the SSD at once. A *demoted* block is readable only from the SSD.
// Threads: any.
#pragma once

#include <memory>
#include <set>
#include <unordered_map>

#include "memory/small_object_pool.h"
#include "node/change_log.h"
#include "stripes/tier.h"

namespace kvstore {

class TierIndex {
 public:
  TierIndex(Tier* tier, const Stripes& stripes, const NamespaceRegistry& namespaces, ChangeLog& log)
      : tier_(tier), stripes_(stripes), namespaces_(namespaces), log_(log) {}
  Tier* tier() const { return tier_; }  // Returns null on a node without an SSD tier.
  TierStatus status() const { return tier_ == nullptr ? TierStatus{} : tier_->status(); }
  bool behind() const { return tier_ != nullptr && tier_->behind(); }

  std::optional<TierRef> find(const LockedStripe& stripe, const BlockName& name,
                              Tier::Held least = Tier::Held::kReadable) const;
  std::optional<TierBlock> find_demoted(const BlockName& name) const;
  // Finds a block that is only on the SSD. Marks it as recently used, so that it is not evicted
  // before the caller reads it.
  std::optional<TierBlock> use_demoted(const BlockName& name, Stamp stamp);
  // A Visit callback receives a block's metadata. The callback is allowed to erase that block.
  using Visit = std::function<void(const LockedStripe&, const TierBlock&)>;
  // Calls `visit` for each SSD block in one stripe (1/64 of the index). This includes blocks that
  // are also in DRAM, and blocks on offline disks. The scan releases its lock periodically.
  void scan(uint32_t number, const Namespace* only, const Visit& visit);
  // Raises an SSD block's last-access time and target replica count, and returns the old values.
  // Returns nullopt if the SSD has no readable copy.
  std::optional<RecordUse> touch(const LockedStripe& stripe, const BlockName& name, Stamp stamp,
                                 uint8_t replicas);
  // Adds a newly written SSD block to the index. Erases any older copy, such as one on an offline
  // disk.
  void commit(const LockedStripe& stripe, const BlockName& name, TierRef ref, BlockRecord record);
  // Erases the block's SSD copy, even on an offline disk. Returns whether there was one.
  bool erase(const LockedStripe& stripe, const BlockName& name);
  // Erases all blocks from the SSD tier and returns their number. Copies in DRAM stay.
  size_t erase_all();
  void erase_if_cleared(const LockedStripe& stripe, const TierBlock& block);
  // Returns whether the SSD held any replicated block at startup.
  bool has_restored_replicas() const { return restored_replicas_.load(); }
  // Returns whether a disk started empty, because it is new, stale or has no usable journal.
  bool has_unrestored_disk() const { return unrestored_disk_.load(); }
  size_t size(const LockedStripe& stripe) const { return refs_[stripe].map.size(); }

  // ---- called by the tier
  BlockName name_of(const BlockRecord& record) const {
    return stripes_.name(record.key, *namespaces_.find(*record.space));
  }
  // Returns the digests of the namespaces whose tenants are over their SSD quota.
  std::set<const std::string*> over_quota() const;
  // Erases a block from the SSD, because it is corrupt or was chosen for eviction. Returns false if
  // the block is already gone, or if a recent access has saved it from eviction.
  bool lose(const TierBlock& block, bool evicted);
  // At startup, adds a block from the disk to the index. Returns false if the block is a duplicate,
  // or if its namespace has since been cleared.
  // REQUIRES: `space` is the block's namespace.
  bool restore(TierRef ref, const BlockRecord& record, const Namespace& space);
  void note_unrestored_disk() { unrestored_disk_.store(true); }
  // Reports all blocks to the masters again. The tier calls this when a disk goes offline or
  // returns. `has_lost` is true if a disk has gone offline.
  void resync(bool has_lost) {
    log_.resync();
    if (has_lost) log_.note_loss();
  }

 private:
  Tier* const tier_;
  const Stripes& stripes_;
  const NamespaceRegistry& namespaces_;
  ChangeLog& log_;
  struct Refs {
    // An entry of the map consists of a link, a key and a value.
    using Pool = SmallObjectPool<sizeof(void*) + sizeof(uint64_t) + sizeof(TierRef)>;
    std::unique_ptr<Pool> pool = std::make_unique<Pool>();
    // This maps a block's hash (BlockName::fingerprint()) to its location on the SSD.
    std::pmr::unordered_map<uint64_t, TierRef> map{pool.get()};
  };
  PerStripe<Refs> refs_;
  PerStripe<unsigned> num_scans_;
  std::atomic<bool> restored_replicas_{false}, unrestored_disk_{false};
};

}  // namespace kvstore
