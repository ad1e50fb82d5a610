#include "eviction/planned_order.h"
#include "values/timing.h"

namespace kvstore {
namespace {

// Inserting an old block into a sorted eviction list is slow. So when a block older than 250 ms is
// marked "retain", it gets the current time as its last-access time.
constexpr uint64_t kRecent = 250'000;

}  // namespace

void PlannedOrder::make_room(const LockedStripe& stripe, uint32_t id) {
  if (on_ && id >= marks_[stripe].size()) marks_[stripe].resize(id + 1);
}

void PlannedOrder::exempt(const LockedStripe& stripe, uint32_t id, Exemption exemption) {
  if (!on_) return;
  marks_[stripe][id].exemption = exemption;
  if (exemption != Exemption::kHandover) return;
  set_evict_first(stripe, id, false);
  order_.move(stripe, id, kAwaited, 0);
}

void PlannedOrder::erase(const LockedStripe& stripe, uint32_t id) {
  if (on_) set_evict_first(stripe, id, false);
}

void PlannedOrder::read(const LockedStripe& stripe, uint32_t id) {
  if (!on_) return;
  Mark& mark = marks_[stripe][id];
  const bool awaited = mark.exemption == Exemption::kHandover;
  if (awaited) mark.exemption = Exemption::kNone;
  if (awaited || mark.evict_first || mark.deferred) unclassify(stripe, id);
}

void PlannedOrder::hand_over(KeySpan keys, const Namespace& space) {
  if (!on_) return;
  for (const BlockKey& key : keys) {
    const auto [stripe, id] = stripes_.find(stripes_.name(key, space));
    if (id == kNotHere || marks_[stripe][id].exemption == Exemption::kUnchained) continue;
    exempt(stripe, id, Exemption::kHandover);
  }
}

void PlannedOrder::unclassify(const LockedStripe& stripe, uint32_t id) {
  set_evict_first(stripe, id, false);
  order_.move(stripe, id, kUnclassified, 0);
}

void PlannedOrder::set_evict_first(const LockedStripe& stripe, uint32_t id, bool evict_first) {
  Mark& mark = marks_[stripe][id];
  if (!evict_first) mark.deferred = false;
  if (mark.evict_first == evict_first || mark.deferred) return;
  if (evict_first) {
    const std::lock_guard lock(mutex_);
    const uint64_t put = grace_.next() - ((grace_.next() - mark.put) & kPutMask);
    if (grace_.covers(put)) {
      if (!mark.in_grace) grace_.hold(put, stripe->ref(id));
      mark.in_grace = mark.deferred = true;
      return;
    }
    const Tenant& tenant = quotas_.tenant_of(stripe, id);
    evict_first_[tenant.dram.has_quota() ? &tenant : nullptr].emplace(++last_place_,
                                                                      stripe->ref(id));
    mark.place = last_place_;
  } else {
    dequeue(stripe, id);
  }
  mark.evict_first = evict_first;
  const uint64_t bytes = shape_bytes(shape_of(stripe->header(id).length));
  evict_first_bytes_.fetch_add(evict_first ? bytes : -bytes, std::memory_order_relaxed);
}

// Removes a block from the "evict first" queues. A tenant uses its own queue while it has a quota,
// and a shared queue otherwise. The quota may have changed, so check both queues.
void PlannedOrder::dequeue(const LockedStripe& stripe, uint32_t id) {
  const std::lock_guard lock(mutex_);
  for (const Tenant* const tenant :
       {&quotas_.tenant_of(stripe, id), static_cast<Tenant*>(nullptr)}) {
    const auto at = evict_first_.find(tenant);
    if (at == evict_first_.end()) continue;
    at->second.erase({marks_[stripe][id].place, stripe->ref(id)});
    if (at->second.empty()) evict_first_.erase(at);
  }
}

// ---- grace periods ------------------------------------------------------------------------------

void PlannedOrder::protect(const LockedStripe& stripe, uint32_t id) {
  if (!on_) return;
  Mark& mark = marks_[stripe][id];
  mark.put = next_put_.load() & kPutMask;
  if (mark.evict_first) reclassify(stripe, id);
}

void PlannedOrder::protect_prefix(const LockedStripe& stripe, uint32_t id) {
  if (on_ && shares_grace(order_.stamp_of(stripe, id), stripe->header(id).length))
    protect(stripe, id);
}

// New blocks are protected from eviction for a short time. This function restarts that time when
// their put commits.
void PlannedOrder::end_put(KeySpan chain, size_t num_prefix, const Namespace& space,
                           uint64_t bytes) {
  const std::lock_guard one_at_a_time(ending_put_);
  stripes_.for_keys(chain, space, [&](size_t i, const BlockName& name) {
    const auto [stripe, id] = stripes_.find(name);
    if (id != kNotHere) i < num_prefix ? protect_prefix(stripe, id) : protect(stripe, id);
    return true;
  });
  try {
    advance_grace(bytes, clock_.current());
  } catch (const std::bad_alloc&) {
    return;  // Ignoring the error is safe: blocks merely stay protected from eviction for longer.
  }
}

void PlannedOrder::advance_grace(uint64_t put_bytes, uint64_t batch) {
  std::vector<std::pair<Stamp, EntryRef>> ended;
  {
    const std::lock_guard lock(mutex_);
    grace_.commit(put_bytes, batch, [&](EntryRef ref, uint64_t) { ended.emplace_back(0, ref); });
    next_put_.store(grace_.next());
  }
  for (auto& [stamp, ref] : ended) {
    const LockedEntry found = stripes_.lock_entry(ref);
    if (marks_[found.stripe][found.id].deferred) stamp = order_.stamp_of(found.stripe, found.id);
  }
  // Sort oldest first, so that the blocks are queued for eviction in LRU order.
  std::ranges::sort(ended);
  for (const auto& [stamp, ref] : ended) {
    const LockedEntry found = stripes_.lock_entry(ref);
    Mark& mark = marks_[found.stripe][found.id];
    mark.in_grace = false;
    if (mark.deferred) reclassify(found.stripe, found.id);
  }
}

// A new block is kept out of the "evict first" queue for a short grace period. This function
// updates the queue when that period begins or ends.
void PlannedOrder::reclassify(const LockedStripe& stripe, uint32_t id) {
  set_evict_first(stripe, id, false);
  try {
    set_evict_first(stripe, id, true);
  } catch (const std::bad_alloc&) {
    // Ignoring the error is safe: the block merely loses its "evict first" hint.
    return;
  }
}

// ---- the plan ----------------------------------------------------------------------------------

PlanTerms PlannedOrder::renew(const wire::EvictionPlan& plan, Nanos now) {
  if (const std::unique_lock no_put{ending_put_, std::try_to_lock})
    advance_grace(0, BatchClock::at(now));
  const auto before = [&](Nanos age) { return BatchClock::at(now, age) << kDepthBits; };
  const Nanos oldest = later(timing.member.relay_delay, plan.oldest);
  const PlanTerms terms{plan.is_active ? now + timing.member.plan_ttl : 0, before(plan.horizon),
                        before(oldest)};
  overdue_before_[kUnclassified].store(terms.horizon, std::memory_order_relaxed);
  overdue_before_[kClassified].store(terms.retained_since, std::memory_order_relaxed);
  until_.store(plan.is_active ? BatchClock::at(terms.until) : 0, std::memory_order_relaxed);
  gain_ppm_.store(plan.gain_ppm, std::memory_order_relaxed);
  return terms;
}

void PlannedOrder::classify(const LockedStripe& stripe, uint32_t id, bool retain, Stamp now) {
  const Stamp stamp = order_.stamp_of(stripe, id);
  const Exemption exemption = marks_[stripe][id].exemption;
  if (exemption == Exemption::kUnchained ||
      (exemption == Exemption::kHandover && stamp >= order_.awaited_since()))
    return;
  set_evict_first(stripe, id, !retain);
  const bool is_recent = (stamp >> kDepthBits) + kRecent > now >> kDepthBits;
  if (retain) order_.move(stripe, id, kClassified, is_recent ? 0 : now);
}

// classify() would make an old block look new. So a block that was already old when it arrived stays
// unclassified, and is evicted by its age.
void PlannedOrder::classify_arrival(const LockedStripe& stripe, uint32_t id, bool retain,
                                    Nanos now) {
  if (!retain || clock_.age_of(order_.stamp_of(stripe, id), now) < timing.member.relay_delay)
    classify(stripe, id, retain, make_stamp(BatchClock::at(now), 0));
}

EvictionClass PlannedOrder::eviction_class(const LockedStripe& stripe, uint32_t id) const {
  if (!on_ || marks_[stripe][id].deferred) return EvictionClass::kUnclassified;
  if (marks_[stripe][id].evict_first) return EvictionClass::kEvictFirst;
  return order_.policy(stripe).list_number(id) == kClassified ? EvictionClass::kRetain
                                                              : EvictionClass::kUnclassified;
}

// ---- victim selection ---------------------------------------------------------------------------

PlannedOrder::Overdue PlannedOrder::overdue() const {
  Overdue oldest;
  const Stamp before[] = {horizon(), overdue_before_[kClassified].load(std::memory_order_relaxed),
                          std::min(horizon(), order_.awaited_since())};
  for (SizeClass size_class = 0; size_class <= kLargeClass; ++size_class) {
    if (!order_.has_blocks(size_class)) continue;
    for (const unsigned list : {kUnclassified, kClassified, kAwaited}) {
      const EvictionOrder::Victim first = order_.oldest_in(size_class, list);
      if (first.stamp < std::min(oldest.victim.stamp, before[list])) oldest = {size_class, first};
    }
  }
  return oldest;
}

bool PlannedOrder::decides() const {
  return is_active(clock_.current()) && oldest_overdue() > order_.oldest_stamp();
}

bool PlannedOrder::spares(const LockedStripe& stripe, uint32_t id) const {
  const Stamp stamp = order_.stamp_of(stripe, id);
  if (order_.policy(stripe).list_number(id) == kAwaited) return stamp >= order_.awaited_since();
  return eviction_class(stripe, id) == EvictionClass::kRetain &&
         stamp >= overdue_before_[kClassified].load(std::memory_order_relaxed);
}

std::optional<LockedEntry> PlannedOrder::first_overdue() {
  for (Overdue next = overdue(); next.victim.stamp != kNoStamp; next = overdue()) {
    LockedStripe stripe = stripes_.lock_number(next.victim.stripe);
    const uint32_t id = order_.confirm(stripe, next.size_class, next.victim);
    if (id != kNotHere) return LockedEntry{std::move(stripe), id};
  }
  return std::nullopt;
}

std::optional<LockedEntry> PlannedOrder::next_to_evict_first(const Tenant* tenant) {
  while (true) {
    std::optional<std::pair<uint32_t, EntryRef>> first;
    std::unique_lock lock(mutex_);
    auto [at, end] = tenant == nullptr ? std::pair(evict_first_.begin(), evict_first_.end())
                                       : evict_first_.equal_range(tenant);
    for (; at != end; ++at) {
      if (!at->second.empty() && (!first || *at->second.begin() < *first))
        first = *at->second.begin();
    }
    lock.unlock();
    if (!first) return std::nullopt;
    LockedEntry found = stripes_.lock_entry(first->second);
    const Mark& mark = marks_[found.stripe][found.id];
    if (!mark.evict_first || mark.place != first->first) continue;
    if (!found.stripe->entry(found.id).busy()) return found;
    unclassify(found.stripe, found.id);
  }
}

std::string PlannedOrder::audit() const {
  if (!on_) return "";
  uint64_t bytes = 0;
  stripes_.for_each([&](const LockedStripe& stripe) {
    stripe->for_each_live([&](uint32_t id, const Entry&) {
      if (marks_[stripe][id].evict_first) bytes += shape_bytes(shape_of(stripe->header(id).length));
    });
  });
  return bytes == evict_first_bytes() ? "" : "evict-first blocks are miscounted";
}

}  // namespace kvstore
