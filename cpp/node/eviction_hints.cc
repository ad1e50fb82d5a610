#include "node/eviction_hints.h"

namespace kvstore {

void EvictionHints::apply(const wire::EvictionPlan& plan, Nanos now) {
  if (!planned_.on()) return;
  const PlanTerms terms = planned_.renew(plan, now);
  if (Tier* const tier = tier_index_.tier()) tier->follow(terms);
  Spaces demoted = plan.hints.empty() ? Spaces{} : spaces();
  using enum wire::EvictionHint::Occasion;
  uint64_t batch = BatchClock::at(now);
  uint64_t last_prompt = 0;
  size_t depth = 0;
  for (const wire::EvictionHint& hint : plan.hints) {
    if (hint.occasion == kNewPrompt && hint.retain) {
      batch = hint.age_us == 0 ? clock_.next(now)
                               : BatchClock::at(now, hint.age_us * BatchClock::kMicrosecond);
      last_prompt = batch = std::max(batch, last_prompt + 1);
      depth = 0;
    }
    classify(hint.key, hint.retain, demoted, now,
             hint.occasion == kArrival ? std::nullopt : std::optional(stamp_in(batch, depth++)));
  }
}

EvictionHints::Spaces EvictionHints::spaces() const {
  Spaces all = tier_index_.tier() == nullptr ? Spaces{} : namespaces_.in_use();
  std::erase_if(all, [](const Namespace* space) { return space->ssd_bytes.load() == 0; });
  return all;
}

bool EvictionHints::classify(const BlockKey& key, std::optional<bool> retain, Spaces& demoted,
                             Nanos now, std::optional<Stamp> used) {
  const uint64_t hash = stripes_.hash(key);
  const LockedStripe stripe = stripes_.lock(hash);
  bool in_dram = false;
  stripe->find_if(hash, [&](uint32_t id) {
    if (stripe->entry(id).key != key) return false;
    if (retain && used) planned_.classify(stripe, id, *retain, *used);
    if (retain && !used) planned_.classify_arrival(stripe, id, *retain, now);
    in_dram = true;
    return false;
  });
  if (in_dram) return true;
  for (const Namespace*& space : demoted) {
    const auto ref = tier_index_.find(stripe, {key, *space, hash});
    if (!ref) continue;
    // The eviction policy wants to keep this block, so mark it as recently used on the SSD.
    if (retain == true && used) tier_index_.tier()->touch(*ref, *used, 1);
    if (retain)
      tier_index_.tier()->classify(*ref,
                                   *retain ? EvictionClass::kRetain : EvictionClass::kEvictFirst);
    // The next key is probably in the same namespace, so move that namespace to the front.
    std::swap(space, demoted.front());
    return true;
  }
  return false;
}

}  // namespace kvstore
