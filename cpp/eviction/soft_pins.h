// SoftPins orders the soft-pinned blocks by deadline and by last use, but ends no pin itself.
//
// A soft pin puts a block at the end of the eviction order until a deadline, as in Mooncake. It
// belongs to the block and has no owner. It counts against the tenant's pin quota, but gives way when
// the evictor runs short of other blocks (node/evictor.h), or when another pin needs the quota.
//
// Threads: any. No other lock is taken while mutex_ is held. The class reads no clock.
// Invariant: a live block is listed here exactly if it has Entry::kSoftPinned.
#pragma once

#include <functional>
#include <map>
#include <set>

#include "eviction/eviction_order.h"

namespace kvstore {

class SoftPins {
 public:
  SoftPins(const Stripes& stripes, const EvictionOrder& order) : stripes_(stripes), order_(order) {}

  // Lists a block that is not listed yet. Returns false if there is no memory for that.
  bool add(const LockedStripe& stripe, uint32_t id, const Namespace& space, Nanos deadline);
  void erase(const LockedStripe& stripe, uint32_t id);

  bool any() const { return bytes() > 0; }
  int64_t bytes() const { return bytes_.load(std::memory_order_relaxed); }
  uint64_t bytes(const Namespace& space) const;
  using Chooses = std::function<bool(const Namespace&)>;
  uint64_t bytes(const Chooses& chooses) const;
  // Returns when the block's pin ends, or 0 for a block without one.
  Nanos deadline(const LockedStripe& stripe, uint32_t id) const;

  std::optional<LockedEntry> first_expired(Nanos now) const;
  // Returns the least recently used block of the chosen namespaces, if it was used before `limit`.
  // Right after very many of them were used, it may return a newer one.
  std::optional<LockedEntry> oldest(const Chooses& chooses, Stamp limit);

 private:
  struct Pin {
    const Namespace* space = nullptr;
    Nanos deadline = 0;
    Stamp listed = 0;  // This is the block's sort key in `by_age`.
  };
  struct OfNamespace {
    // A read does not update this set. Instead, oldest() corrects the entries that it meets.
    std::set<std::pair<Stamp, EntryRef>> by_age;
    uint64_t bytes = 0;
  };
  void unlist(EntryRef ref, Pin pin);  // REQUIRES: mutex_ is held.

  const Stripes& stripes_;
  const EvictionOrder& order_;
  std::atomic<int64_t> bytes_{0};
  std::atomic<Nanos> next_deadline_{kNever};  // Every put reads this without the mutex.
  mutable std::mutex mutex_;                  // Guards the members below.
  std::map<EntryRef, Pin> pins_;
  std::set<std::pair<Nanos, EntryRef>> by_deadline_;
  std::map<const Namespace*, OfNamespace> spaces_;  // Only namespaces with pins have an entry.
};

}  // namespace kvstore
