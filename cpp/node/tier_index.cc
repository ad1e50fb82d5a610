#include "node/tier_index.h"

#include "eviction/quotas.h"

namespace kvstore {

std::optional<TierRef> TierIndex::find(const LockedStripe& stripe, const BlockName& name,
                                       Tier::Held least) const {
  if (tier_ == nullptr) return std::nullopt;
  const auto at = refs_[stripe].map.find(name.fingerprint());
  if (at == refs_[stripe].map.end() || tier_->holds(at->second, name.key, name.space) < least)
    return std::nullopt;
  return at->second;
}

std::optional<TierBlock> TierIndex::find_demoted(const BlockName& name) const {
  const auto [stripe, id] = stripes_.find(name);
  const auto ref = id == kNotHere ? find(stripe, name) : std::nullopt;
  return ref ? tier_->find(*ref) : std::nullopt;
}

std::optional<TierBlock> TierIndex::use_demoted(const BlockName& name, Stamp stamp) {
  const auto [stripe, id] = stripes_.find(name);
  const auto ref = id == kNotHere ? find(stripe, name) : std::nullopt;
  auto block = ref ? tier_->find(*ref) : std::nullopt;
  if (!block) return block;
  tier_->touch(block->ref, stamp, 1);
  if (block->eviction_class == EvictionClass::kEvictFirst)
    tier_->classify(block->ref, EvictionClass::kUnclassified);
  return block;
}

// This scan releases its lock periodically, so other threads can insert into the hash map. A rehash
// would make the scan skip blocks, so the scan disables rehashing with a huge max_load_factor.
void TierIndex::scan(uint32_t number, const Namespace* only, const Visit& visit) {
  constexpr size_t kStep = 256;
  constexpr float kNeverFull = 1 << 20;
  LockedStripe stripe = stripes_.lock_number(number);
  auto& refs = refs_[stripe].map;
  if (refs.empty()) return;
  const auto end_scan = [&](unsigned* scans) {
    if (--*scans == 0) refs.max_load_factor(1);
  };
  const std::unique_ptr<unsigned, decltype(end_scan)> scanning(&++num_scans_[stripe], end_scan);
  refs.max_load_factor(kNeverFull);
  std::vector<TierRef> some;
  for (size_t bucket = 0; bucket < refs.bucket_count();) {
    if (bucket > 0) stripe.pause();
    some.clear();
    for (const size_t end = std::min(refs.bucket_count(), bucket + 16 * kStep);
         bucket < end && some.size() < kStep; ++bucket) {
      for (auto at = refs.begin(bucket); at != refs.end(bucket); ++at) some.push_back(at->second);
    }
    for (const TierRef ref : some) {
      if (const auto block = tier_->find(ref, only)) visit(stripe, *block);
    }
  }
}

std::optional<RecordUse> TierIndex::touch(const LockedStripe& stripe, const BlockName& name,
                                          Stamp stamp, uint8_t replicas) {
  const auto ref = find(stripe, name);
  return ref ? std::optional(tier_->touch(*ref, stamp, replicas)) : std::nullopt;
}

void TierIndex::commit(const LockedStripe& stripe, const BlockName& name, TierRef ref,
                       BlockRecord record) {
  const auto length = static_cast<int64_t>(record.length);
  if (!tier_->commit(ref, std::move(record))) return;
  count_tier_bytes(name.space, length);
  namespaces_.note_use(name.space);
  try {
    const auto [at, is_new] = refs_[stripe].map.try_emplace(name.fingerprint(), ref);
    if (!is_new) count_tier_bytes(name.space, -tier_->erase(std::exchange(at->second, ref), false));
  } catch (const std::bad_alloc&) {
    count_tier_bytes(name.space, -tier_->erase(ref, false));
  }
}

bool TierIndex::erase(const LockedStripe& stripe, const BlockName& name) {
  const auto ref = find(stripe, name, Tier::Held::kOffline);
  if (!ref) return false;
  count_tier_bytes(name.space, -tier_->erase(*ref, false));
  refs_[stripe].map.erase(name.fingerprint());
  return true;
}

size_t TierIndex::erase_all() {
  size_t erased = 0;
  for (uint32_t number = 0; number < kStripes; ++number) {
    scan(number, nullptr, [&](const LockedStripe& stripe, const TierBlock& block) {
      const BlockName name = name_of(block.record);
      if (!erase(stripe, name)) return;
      ++erased;
      if (stripe->find(name) == kNotHere) log_.add(stripe, name.key, name.space, TierKind::kNone);
    });
  }
  return erased;
}

void TierIndex::erase_if_cleared(const LockedStripe& stripe, const TierBlock& block) {
  const BlockName name = name_of(block.record);
  if (block.record.version >= name.space.version.load()) return;
  refs_[stripe].map.erase(name.fingerprint());
  count_tier_bytes(name.space, -tier_->erase(block.ref, true));
  if (stripe->find(name) != kNotHere) return;
  log_.add(stripe, name.key, name.space, TierKind::kNone);
  log_.add_eviction_record(stripe, name.key, name.space, Cause::kCleared);
}

std::set<const std::string*> TierIndex::over_quota() const {
  std::set<const std::string*> digests;
  for (const Namespace* const space : namespaces_.in_use()) {
    const Tenant* const tenant = space->tenant.load();
    if (tenant != nullptr && tenant->ssd.share() > 1) digests.insert(&space->digest);
  }
  return digests;
}

bool TierIndex::lose(const TierBlock& block, bool evicted) {
  const BlockName name = name_of(block.record);
  const auto [stripe, id] = stripes_.find(name);
  const auto at = refs_[stripe].map.find(name.fingerprint());
  if (at == refs_[stripe].map.end() || at->second != block.ref) return false;
  if (evicted && !tier_->evicts(block.ref)) return false;
  refs_[stripe].map.erase(at);
  count_tier_bytes(name.space, -tier_->erase(block.ref, evicted));
  if (evicted) name.space.ssd_evictions.fetch_add(1, std::memory_order_relaxed);
  if (id != kNotHere) return true;
  log_.add(stripe, name.key, name.space, TierKind::kNone);
  log_.add_eviction_record(stripe, name.key, name.space,
                           evicted ? Cause::kEvictedSsd : Cause::kCorrupt);
  if (evicted) log_.add_evicted(name.key);
  return true;
}

bool TierIndex::restore(TierRef ref, const BlockRecord& record, const Namespace& space) {
  const BlockName name = stripes_.name(record.key, space);
  const LockedStripe stripe = stripes_.lock(name.hash);
  if (record.version != name.space.version.load()) return false;
  if (!refs_[stripe].map.try_emplace(name.fingerprint(), ref).second) return false;
  log_.add(stripe, record.key, name.space, TierKind::kDisk);
  if (record.replicas > 1) restored_replicas_.store(true);
  count_tier_bytes(name.space, static_cast<int64_t>(record.length));
  namespaces_.note_use(name.space);
  return true;
}

}  // namespace kvstore
