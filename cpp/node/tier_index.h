// TierIndex maps keys to their locations in the SSD tier, and keeps the usage counters and the
// change log consistent with that tier. A block may be in both tiers; it is *demoted* if it is
// readable on SSD and not in DRAM. Without a tier the index is empty.
// Threads: any.
#pragma once

#include <set>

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
  // Works like find_demoted(), but also updates the block's access time, so that the SSD does not
  // evict the block before the caller reads it.
  std::optional<TierBlock> use_demoted(const BlockName& name, Stamp stamp);
  using Visit = std::function<void(const LockedStripe&, const TierBlock&)>;
  // Visits a stripe's SSD blocks, including those also in DRAM or on an offline disk, and releases
  // the lock periodically. The records may lack checksums. The visitor may erase the current block.
  void scan(uint32_t number, const Namespace* only, const Visit& visit);
  // Calls Tier::touch() for the block. Returns nullopt if it has no readable SSD copy.
  std::optional<RecordUse> touch(const LockedStripe& stripe, const BlockName& name, Stamp stamp,
                                 uint8_t replicas);
  // Commits a block that was written to the SSD. Replaces any older copy that is on an offline disk
  // or belongs to an old namespace version.
  void commit(const LockedStripe& stripe, const BlockName& name, TierRef ref, BlockRecord record);
  // Erases the block's SSD copy, even on an offline disk. Returns whether there was one.
  bool erase(const LockedStripe& stripe, const BlockName& name);
  // Erases all blocks from the SSD tier and returns their number. Copies in DRAM stay.
  size_t erase_all();
  void erase_if_cleared(const LockedStripe& stripe, const TierBlock& block);
  // Returns whether any block restored from the SSD has a target replica count above one.
  bool has_restored_replicas() const { return restored_replicas_.load(); }
  size_t size(const LockedStripe& stripe) const { return refs_[stripe].size(); }

  // ---- called by the tier
  BlockName name_of(const BlockRecord& record) const {
    return stripes_.name(record.key, *namespaces_.find(*record.space));
  }
  // Returns the digests of the namespaces whose tenants are over their SSD quota.
  std::set<const std::string*> over_quota() const;
  // Erases a block that the SSD tier is evicting or has found corrupt. Returns false if the block
  // is already gone, or if its eviction was cancelled because it has just been accessed.
  bool lose(const TierBlock& block, bool evicted);
  // Indexes a block found on disk at startup. Returns false if the block is already indexed or
  // belongs to an old namespace version. `space` must be the record's namespace.
  bool restore(TierRef ref, const BlockRecord& record, const Namespace& space);
  // Reports all blocks to the masters again. The tier calls this when a disk goes offline or
  // returns.
  void resync() { log_.resync(); }

 private:
  Tier* const tier_;
  const Stripes& stripes_;
  const NamespaceRegistry& namespaces_;
  ChangeLog& log_;
  // The map's key is BlockName::fingerprint().
  PerStripe<std::unordered_map<uint64_t, TierRef>> refs_;
  PerStripe<unsigned> num_scans_;
  std::atomic<bool> restored_replicas_{false};
};

}  // namespace kvstore
