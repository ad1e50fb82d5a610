#include "node/verdicts.h"

namespace kvstore {

void Verdicts::apply(const wire::EvictionPlan& plan, Nanos now) {
  if (!planned_.on()) return;
  const PlanTerms terms = planned_.renew(plan, now);
  if (Tier* const tier = tier_index_.tier()) tier->follow(terms);
  Spaces demoted = plan.verdicts.empty() ? Spaces{} : spaces();
  size_t place = 0;
  for (const wire::Verdict& verdict : plan.verdicts)
    judge(verdict.key, verdict.wanted, demoted, now, place++);
}

Verdicts::Spaces Verdicts::spaces() const {
  Spaces all = tier_index_.tier() == nullptr ? Spaces{} : namespaces_.all();
  std::erase_if(all, [](const Namespace* space) { return space->ssd_bytes.load() == 0; });
  return all;
}

bool Verdicts::judge(const BlockKey& key, std::optional<bool> wanted, Spaces& demoted, Nanos now,
                     size_t place) {
  const uint64_t hash = stripes_.hash(key);
  const Stamp stamp = make_stamp(BatchClock::at(now), std::min<size_t>(place, kBatchBlocksMax - 1));
  const LockedStripe stripe = stripes_.lock(hash);
  bool in_dram = false;
  stripe->find_if(hash, [&](uint32_t id) {
    if (stripe->entry(id).key != key) return false;
    if (wanted) planned_.judge(stripe, id, *wanted, stamp);
    in_dram = true;
    return false;
  });
  if (in_dram) return true;
  for (const Namespace*& space : demoted) {
    const auto ref = tier_index_.find(stripe, {key, *space, hash});
    if (!ref) continue;
    if (wanted == true) tier_index_.tier()->touch(*ref, stamp, 1);  // as PlannedOrder::judge does
    if (wanted) tier_index_.tier()->judge(*ref, *wanted ? Standing::kWanted : Standing::kUnwanted);
    std::swap(space, demoted.front());  // The next key is likely in the same one.
    return true;
  }
  return false;
}

}  // namespace kvstore
