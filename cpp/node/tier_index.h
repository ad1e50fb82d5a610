// Finds the blocks of the lower tier by key, and keeps the accounts and the change log in step with
// it. A block may be in both tiers; it is *demoted* if it is readable there and not in DRAM.
// Without a tier the index is empty. Threads: any.
#pragma once

#include <set>

#include "node/change_log.h"
#include "stripes/tier.h"

namespace kvstore {

class TierIndex {
 public:
  TierIndex(Tier* tier, const Stripes& stripes, const NamespaceRegistry& namespaces, ChangeLog& log)
      : tier_(tier), stripes_(stripes), namespaces_(namespaces), log_(log) {}
  Tier* tier() const { return tier_; }  // It may be null.
  TierStatus status() const { return tier_ == nullptr ? TierStatus{} : tier_->status(); }
  bool behind() const { return tier_ != nullptr && tier_->behind(); }

  std::optional<TierRef> find(const LockedStripe& stripe, const BlockName& name,
                              Tier::Held least = Tier::Held::kReadable) const;
  std::optional<TierBlock> find_demoted(const BlockName& name) const;
  // It also marks the block as used, so that the tier keeps it for the read that follows.
  std::optional<TierBlock> use_demoted(const BlockName& name, Stamp stamp);
  // Visits the blocks of a stripe, also those in DRAM or on an offline device, and releases its lock
  // now and then. The visitor may erase the block that it is given, which is a Tier::outline().
  using Visit = std::function<void(const LockedStripe&, const TierBlock&)>;
  void scan(uint32_t number, const Namespace* only, const Visit& visit);
  // As Tier::touch(); it returns nothing unless the block is readable there.
  std::optional<RecordUse> touch(const LockedStripe& stripe, const BlockName& name, Stamp stamp,
                                 uint8_t replicas);
  // Commits reserved room. It replaces a copy on an offline device, or the block of a cleared version.
  void commit(const LockedStripe& stripe, const BlockName& name, TierRef ref, BlockRecord record);
  bool erase(const LockedStripe& stripe, const BlockName& name);  // also from an offline device
  size_t erase_all();  // Returns how many blocks it has erased. Their copies in DRAM stay.
  void erase_if_cleared(const LockedStripe& stripe, const TierBlock& block);
  bool has_restored_replicas() const { return restored_replicas_.load(); }  // that want several
  size_t size(const LockedStripe& stripe) const { return refs_[stripe].size(); }

  // ---- what a tier calls
  BlockName name_of(const BlockRecord& record) const {
    return stripes_.name(record.key, *namespaces_.find(*record.space));
  }
  std::set<const std::string*> over_quota() const;  // the namespaces whose blocks should go first
  // Erases a block that the tier evicts or has found bad. Returns false if it is gone or spared.
  bool lose(const TierBlock& block, bool evicted);
  // It refuses what is stale or known. `space` is the record's.
  bool restore(TierRef ref, const BlockRecord& record, const Namespace& space);
  void resync() { log_.resync(); }  // A device has gone offline or come back.

 private:
  Tier* const tier_;
  const Stripes& stripes_;
  const NamespaceRegistry& namespaces_;
  ChangeLog& log_;
  PerStripe<std::unordered_map<uint64_t, TierRef>> refs_;  // by fingerprint
  PerStripe<unsigned> num_scans_;
  std::atomic<bool> restored_replicas_{false};
};

}  // namespace kvstore
