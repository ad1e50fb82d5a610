// The adaptive policy inside a node: it turns keys into the table's entries, and has the lock. With
// another policy every call returns at once. The LRU order stays underneath (eviction_order.h), for
// moving frames between sizes and for when this one names no victim.
// Threads: any. Its mutex is taken inside a stripe's.
#pragma once

#include "node/batch_clock.h"
#include "node/tier_index.h"
#include "policy/adaptive.h"
#include "transfer/batches.h"

namespace kvstore {

class AdaptiveOrder {
 public:
  AdaptiveOrder(bool on, const Stripes& stripes, const BatchClock& clock, TierIndex& tier_index,
                uint64_t pool_bytes);
  bool on() const { return on_; }

  // ---- what the table calls
  void insert(const LockedStripe& stripe, uint32_t id, Stamp stamp);
  void erase(const LockedStripe& stripe, uint32_t id, const Namespace& space, bool evicted);
  void became_idle(const LockedStripe& stripe, uint32_t id);

  // ---- what a client has done. REQUIRES: no stripe is locked.
  void matched(KeySpan found, const Namespace& space);
  void touched(KeySpan keys, const Namespace& space);
  void read(KeySpan keys, const Namespace& space, bool handover);
  // The held head of a chain gets a grace at a put's start, and the whole chain one at its end.
  void begin_put(KeySpan chain, size_t skip, const Namespace& space);
  // `depth` is that of the first key; a long head may be left out but for its last block.
  void put(KeySpan chain, size_t depth, size_t skip, const Namespace& space, bool handover,
           uint64_t bytes);
  void put_loose(KeySpan keys, size_t depth, const Namespace& space, uint64_t bytes);
  bool begins_turn(const BlockKey& parent, const Namespace& space);  // A put after it would.

  // Returns an idle block. One that was used since `limit` is passed over, unless it is an orphan,
  // for which the limit is lifted.
  std::optional<LockedEntry> next_victim(SizeClass size_class, Stamp* limit, auto&& stamp_of) {
    std::vector<EntryRef> passed;
    while (passed.size() < kPassedMax) {
      std::optional<AdaptivePolicy::Victim> victim;
      with_policy([&](AdaptivePolicy& policy) { victim = policy.victim(size_class, passed); });
      if (!victim) break;
      LockedEntry found = stripes_.lock_entry(victim->entry);
      if (!confirm(found, *victim)) continue;
      if (victim->orphan) *limit = kNoStamp;
      if (stamp_of(found.stripe, found.id) < *limit) return found;
      passed.push_back(victim->entry);
    }
    return std::nullopt;
  }
  std::string audit(uint64_t blocks) const;

 private:
  static constexpr size_t kPassedMax = 8;
  bool confirm(const LockedEntry& found, const AdaptivePolicy::Victim& victim);
  std::vector<ChainLink> links_of(KeySpan keys, const Namespace& space) const;
  void tell(KeySpan keys, const Namespace& space, auto&& call);
  // A change that runs out of memory is half done, so the policy ends there.
  void with_policy(auto&& use) {
    const std::lock_guard lock(mutex_);
    try {
      if (policy_ != nullptr) use(*policy_);
    } catch (const std::bad_alloc&) {
      give_up();
    }
  }
  void give_up();

  const bool on_;
  const Stripes& stripes_;
  const BatchClock& clock_;
  TierIndex& tier_index_;
  mutable std::mutex mutex_;
  std::unique_ptr<AdaptivePolicy> policy_;  // guarded by mutex_
};

}  // namespace kvstore
