// The one way to choose the block that leaves DRAM next. The caller says whose it must be, by the
// quotas, or of which size. The policy says which: a plan that is in force (planned_order.h), and
// then the order of use (eviction_order.h). It evicts nothing.
// Threads: any.
#pragma once

#include "eviction/planned_order.h"

namespace kvstore {

class Victims {
 public:
  Victims(const Stripes& stripes, const BatchClock& clock, EvictionOrder& order, Quotas& quotas,
          PlannedOrder& planned)
      : stripes_(stripes), clock_(clock), order_(order), quotas_(quotas), planned_(planned) {}

  // With neither a tenant nor a size, only what a plan gives up is a victim.
  struct Query {
    Stamp limit = kNoStamp;  // A block that was used since then is none, unless it is unwanted.
    Tenant* tenant = nullptr;
    std::optional<SizeClass> size_class{};
    bool spares_wanted = false;  // The room is not needed yet.
  };
  std::optional<LockedEntry> next(const Query& query);  // an idle block

  // The last use of the blocks that go next. Under a plan a victim is worth as much as a block of
  // the age at which LRU would evict.
  Stamp next_stamp(uint64_t batch) const;

 private:
  std::optional<LockedEntry> given_up(const Query& query);
  std::optional<LockedEntry> oldest(SizeClass size_class, Stamp limit);

  const Stripes& stripes_;
  const BatchClock& clock_;
  EvictionOrder& order_;
  Quotas& quotas_;
  PlannedOrder& planned_;
};

}  // namespace kvstore
