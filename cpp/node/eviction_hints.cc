#include "node/eviction_hints.h"

namespace kvstore {

void EvictionHints::apply(const wire::EvictionPlan& plan, Nanos now) {
  if (!planned_.on()) return;
  const PlanTerms terms = planned_.renew(plan, now);
  if (Tier* const tier = tier_index_.tier()) tier->follow(terms);
  Spaces demoted = plan.hints.empty() ? Spaces{} : spaces();
  size_t place = 0;
  for (const wire::EvictionHint& hint : plan.hints)
    classify(hint.key, hint.retain, demoted, now, place++);
}

EvictionHints::Spaces EvictionHints::spaces() const {
  Spaces all = tier_index_.tier() == nullptr ? Spaces{} : namespaces_.all();
  std::erase_if(all, [](const Namespace* space) { return space->ssd_bytes.load() == 0; });
  return all;
}

bool EvictionHints::classify(const BlockKey& key, std::optional<bool> retain, Spaces& demoted,
                             Nanos now, size_t place) {
  const uint64_t hash = stripes_.hash(key);
  const Stamp stamp = make_stamp(BatchClock::at(now), std::min<size_t>(place, kBatchBlocksMax - 1));
  const LockedStripe stripe = stripes_.lock(hash);
  bool in_dram = false;
  stripe->find_if(hash, [&](uint32_t id) {
    if (stripe->entry(id).key != key) return false;
    if (retain) planned_.classify(stripe, id, *retain, stamp);
    in_dram = true;
    return false;
  });
  if (in_dram) return true;
  for (const Namespace*& space : demoted) {
    const auto ref = tier_index_.find(stripe, {key, *space, hash});
    if (!ref) continue;
    // The eviction policy wants to keep this block, so mark it as recently used on the SSD.
    if (retain == true) tier_index_.tier()->touch(*ref, stamp, 1);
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
