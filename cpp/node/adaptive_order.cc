#include "node/adaptive_order.h"

#include "values/notices.h"

namespace kvstore {

AdaptiveOrder::AdaptiveOrder(bool on, const Stripes& stripes, const BatchClock& clock,
                             TierIndex& tier_index, uint64_t pool_bytes)
    : on_(on),
      stripes_(stripes),
      clock_(clock),
      tier_index_(tier_index),
      policy_(on ? std::make_unique<AdaptivePolicy>(pool_bytes) : nullptr) {}

void AdaptiveOrder::give_up() {
  policy_.reset();
  add_notice("warning", "the adaptive policy ran out of memory, so eviction is by lru from now on");
}

void AdaptiveOrder::insert(const LockedStripe& stripe, uint32_t id, Stamp stamp) {
  if (!on_) return;
  with_policy([&](AdaptivePolicy& policy) {
    policy.insert(stripe->ref(id), stripe->entry(id).size_class, stamp >> kDepthBits);
  });
}

void AdaptiveOrder::erase(const LockedStripe& stripe, uint32_t id, const Namespace& space,
                          bool evicted) {
  if (!on_) return;
  const uint64_t name = stripes_.name(stripe->entry(id).key, space).fingerprint();
  with_policy([&](AdaptivePolicy& policy) { policy.erase(stripe->ref(id), name, evicted); });
}

void AdaptiveOrder::became_idle(const LockedStripe& stripe, uint32_t id) {
  Entry& entry = stripe->entry(id);
  if (!entry.has(Entry::kSpared)) return;
  entry.flags &= static_cast<uint8_t>(~Entry::kSpared);
  with_policy([&](AdaptivePolicy& policy) { policy.set_parked(stripe->ref(id), false); });
}

// It fails if the block was used or has gone meanwhile, or is busy. A busy one is parked.
bool AdaptiveOrder::confirm(const LockedEntry& found, const AdaptivePolicy::Victim& victim) {
  bool confirmed = false;
  with_policy([&](AdaptivePolicy& policy) {
    if (!policy.unchanged(victim)) return;
    Entry& entry = found.stripe->entry(found.id);
    confirmed = !entry.busy();
    if (confirmed) return;
    entry.flags |= Entry::kSpared;
    policy.set_parked(victim.entry, true);
  });
  return confirmed;
}

// An entry may change hands before the policy hears of it. That costs a hit at worst.
std::vector<ChainLink> AdaptiveOrder::links_of(KeySpan keys, const Namespace& space) const {
  std::vector<ChainLink> links;
  links.reserve(keys.size());
  stripes_.for_keys(keys, space, [&](size_t, const BlockName& name) {
    ChainLink& link = links.emplace_back(name.fingerprint());
    const auto seen = stripes_.peek(name);
    link.entry = seen.value_or(kNoEntry);
    if (link.entry != kNoEntry || (seen && tier_index_.tier() == nullptr)) return true;
    const auto [stripe, id] = stripes_.find(name);
    if (id != kNotHere) link.entry = stripe->ref(id);
    link.demoted = tier_index_.find(stripe, name).has_value();
    return true;
  });
  return links;
}

void AdaptiveOrder::matched(KeySpan found, const Namespace& space) {
  if (!on_ || found.empty()) return;
  const uint64_t name = stripes_.name(found.back(), space).fingerprint();
  with_policy([&](AdaptivePolicy& policy) { policy.matched(name); });
}

void AdaptiveOrder::tell(KeySpan keys, const Namespace& space, auto&& call) {
  if (!on_ || keys.empty()) return;
  try {
    const auto links = links_of(keys, space);
    with_policy([&](AdaptivePolicy& policy) { call(policy, links, clock_.current()); });
  } catch (const std::bad_alloc&) {
    return;  // The client's call has succeeded; the policy only misses one use.
  }
}

void AdaptiveOrder::touched(KeySpan keys, const Namespace& space) {
  tell(keys, space, [](auto& policy, auto& links, uint64_t now) { policy.touched(links, now); });
}

void AdaptiveOrder::read(KeySpan keys, const Namespace& space, bool handover) {
  tell(keys, space,
       [&](auto& policy, auto& links, uint64_t now) { policy.read(links, now, handover); });
}

bool AdaptiveOrder::begins_turn(const BlockKey& parent, const Namespace& space) {
  bool begins = false;
  const uint64_t name = stripes_.name(parent, space).fingerprint();
  if (on_) with_policy([&](AdaptivePolicy& policy) { begins = !policy.turn_ends_in(name); });
  return begins;
}

void AdaptiveOrder::put(KeySpan chain, size_t depth, size_t skip, const Namespace& space,
                        bool handover, uint64_t bytes) {
  tell(chain, space, [&](auto& policy, auto& links, uint64_t now) {
    policy.put(links, skip, now, handover, depth);
    const auto last = std::find_if(links.rbegin(), links.rend(),
                                   [](const ChainLink& link) { return link.entry != kNoEntry; });
    if (links.size() > 1 && last != links.rend()) policy.protect(last->entry);
    policy.committed(bytes, now);
  });
}

void AdaptiveOrder::begin_put(KeySpan chain, size_t skip, const Namespace& space) {
  if (!on_ || chain.size() < 2) return;
  EntryRef last = kNoEntry;
  for (const BlockKey& key : chain.subspan(skip > 0 ? skip - 1 : 0)) {
    const auto [stripe, id] = stripes_.find(stripes_.name(key, space));
    if (id == kNotHere) break;
    last = stripe->ref(id);
  }
  with_policy([&](AdaptivePolicy& policy) { policy.protect(last); });
}

void AdaptiveOrder::put_loose(KeySpan keys, size_t depth, const Namespace& space, uint64_t bytes) {
  tell(keys, space, [&](auto& policy, auto& links, uint64_t now) {
    depth == 0 ? policy.touched(links, now) : policy.place_loose(links, depth);
    policy.committed(bytes, now);
  });
}

std::string AdaptiveOrder::audit(uint64_t blocks) const {
  const std::lock_guard lock(mutex_);
  if (policy_ == nullptr) return "";
  return policy_->size() == blocks ? policy_->audit() : "the adaptive policy lacks a block";
}

}  // namespace kvstore
