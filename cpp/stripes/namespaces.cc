#include "stripes/namespaces.h"

#include <bit>
#include <utility>

#include "stripes/tier.h"
#include "values/timing.h"

namespace kvstore {

Namespace* NamespaceRegistry::open(const std::string& digest) {
  const std::lock_guard lock(mutex_);
  if (const auto known = by_digest_.find(digest); known != by_digest_.end()) {
    list(*known->second);
    return known->second;
  }
  if (by_id_.size() == kNamespacesMax) return nullptr;
  in_use_.reserve(std::bit_ceil(by_id_.size() + 1));
  Namespace* const space = by_id_.emplace_back(std::make_unique<Namespace>()).get();
  space->id = static_cast<NamespaceId>(by_id_.size() - 1);
  space->digest = digest;
  space->seed = seed_of(digest);
  by_digest_.emplace(digest, space);
  by_seed_.emplace(space->seed, space);
  num_changes_.fetch_add(1);
  list(*space);
  return space;
}

Namespace* NamespaceRegistry::find(const std::string& digest) const {
  const std::lock_guard lock(mutex_);
  const auto known = by_digest_.find(digest);
  return known == by_digest_.end() ? nullptr : known->second;
}

const Namespace* NamespaceRegistry::with_seed(uint64_t seed) const {
  const std::lock_guard lock(mutex_);
  const auto known = by_seed_.find(seed);
  return known == by_seed_.end() ? nullptr : known->second;
}

Namespace& NamespaceRegistry::at(NamespaceId id) const {
  const std::lock_guard lock(mutex_);
  return *by_id_[id];
}

std::vector<const Namespace*> NamespaceRegistry::all() const {
  const std::lock_guard lock(mutex_);
  std::vector<const Namespace*> spaces(by_id_.size());
  for (const auto& space : by_id_) spaces[space->id] = space.get();
  return spaces;
}

void NamespaceRegistry::list(const Namespace& space) const {
  space.empty_since = kNever;
  if (!space.is_listed.exchange(true)) in_use_.push_back(&space);
}

std::vector<const Namespace*> NamespaceRegistry::in_use() const {
  const auto has_blocks = [](const Namespace* space) {
    return space->blocks.load() != 0 || space->ssd_bytes.load() != 0;
  };
  const Nanos now = monotonic_now();
  const std::lock_guard lock(mutex_);
  std::erase_if(in_use_, [&](const Namespace* space) {
    space->empty_since = has_blocks(space) ? kNever : std::min(space->empty_since, now);
    if (space->empty_since > now - timing.member.empty_namespace) return false;
    // A block may arrive right now. Either its note_use() sees the cleared flag, or we see the block.
    space->is_listed.store(false);
    space->is_listed.store(has_blocks(space));
    return !space->is_listed.load();
  });
  return in_use_;
}

std::vector<const Namespace*> NamespaceRegistry::all_if_changed(uint64_t* seen) const {
  const uint64_t now = num_changes_.load();
  return std::exchange(*seen, now) == now ? std::vector<const Namespace*>() : all();
}

uint32_t NamespaceRegistry::raise_version(Namespace& space, uint32_t to) {
  uint32_t before = space.version.load(), version;
  do {
    version = to == 0 ? before + 1 : to;
    if (version <= before) return 0;
  } while (!space.version.compare_exchange_weak(before, version));
  num_changes_.fetch_add(1);
  if (tier_ != nullptr) tier_->persist(space, Tier::Change::kVersion);
  return version;
}

void NamespaceRegistry::bind(Namespace& space, Tenant& tenant, const std::string& model) {
  std::unique_lock lock(mutex_);
  if (space.tenant.load() != nullptr) return;
  space.model = model;
  space.tenant.store(&tenant);
  lock.unlock();
  if (tier_ != nullptr) tier_->persist(space, Tier::Change::kTenant);
}

std::optional<PartSizeId> NamespaceRegistry::part_size(uint64_t part_bytes) {
  const std::lock_guard lock(mutex_);
  for (size_t id = 0; id < part_bytes_.size(); ++id) {
    if (part_bytes_[id].load() == 0) part_bytes_[id].store(part_bytes);
    if (part_bytes_[id].load() == part_bytes) return static_cast<PartSizeId>(id);
  }
  return std::nullopt;
}

}  // namespace kvstore
