#include "eviction/victims.h"

namespace kvstore {

std::optional<LockedEntry> Victims::next(const Query& query) {
  if (query.size_class) return oldest(*query.size_class, query.limit);
  if (planned_.in_force(clock_.current())) {
    if (auto found = given_up(query); found || query.spares_wanted) return found;
  }
  return query.tenant == nullptr ? std::nullopt : quotas_.oldest(*query.tenant, query.limit);
}

// What LRU would have evicted, and the plan does not want, goes before what the plan has named.
std::optional<LockedEntry> Victims::given_up(const Query& query) {
  if (query.tenant != nullptr) {
    auto found = quotas_.oldest(*query.tenant, query.limit);
    if (found && !planned_.spares(found->stripe, found->id)) return found;
  } else if (const Stamp overdue = planned_.oldest_overdue(); overdue != kNoStamp) {
    // A copy evicts only what is older, and no put evicts an overdue block of its own chain.
    if (overdue >= query.limit) return std::nullopt;
    if (auto found = planned_.first_overdue()) return found;
  }
  return planned_.first_unwanted(query.tenant);
}

std::optional<LockedEntry> Victims::oldest(SizeClass size_class, Stamp limit) {
  while (true) {
    const EvictionOrder::Victim victim = order_.first_of(size_class, limit);
    if (victim.stamp >= limit) return std::nullopt;
    LockedStripe stripe = stripes_.lock_number(victim.stripe);
    const uint32_t id = order_.confirm(stripe, size_class, victim);
    if (id == kNotHere) continue;
    if (order_.stamp_of(stripe, id) >= limit) return std::nullopt;  // The policy only aged it.
    return LockedEntry{std::move(stripe), id};
  }
}

Stamp Victims::next_stamp(uint64_t batch) const {
  const Stamp in_excess = quotas_.oldest_in_excess();
  if (!planned_.in_force(batch)) return in_excess != kNoStamp ? in_excess : order_.oldest_stamp();
  return std::min(in_excess != kNoStamp ? kNoStamp : planned_.oldest_overdue(), planned_.horizon());
}

}  // namespace kvstore
