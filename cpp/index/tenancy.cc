#include "index/tenancy.h"

#include <utility>

#include "wire/wire_cluster.h"

namespace kvstore {

Tenancy::Space* Tenancy::find(const std::string& digest, const wire::Label& label) {
  if (spaces_.size() >= wire::kNamespacesMax && !spaces_.contains(digest)) return nullptr;
  Space& space = spaces_[digest];
  space.sum.digest = digest;
  if (space.sum.label == wire::Label{}) space.sum.label = label;
  return &space;
}

std::shared_ptr<Tenancy::Matches> Tenancy::open(const std::string& digest,
                                                const wire::Label& label) {
  const std::lock_guard lock(mutex_);
  const Space* const space = find(digest, label);
  return space == nullptr ? std::make_shared<Matches>() : space->matches;
}

void Tenancy::count(const wire::NamespaceUse& use, bool adds) {
  const auto move = [adds](uint64_t& sum, uint64_t amount) {
    sum = adds ? sum + amount : sum - amount;
  };
  wire::NamespaceUse& of_space = spaces_.at(use.digest).sum;
  move(of_space.blocks, use.blocks);
  for (wire::Use* const sum : {&of_space.use, &tenants_[use.label.tenant]}) {
    move(sum->dram, use.use.dram);
    move(sum->ssd, use.use.ssd);
    move(sum->pinned, use.use.pinned);
  }
}

void Tenancy::count(OfNode& node, bool counts) {
  if (std::exchange(node.counts, counts) == counts) return;
  capacity_bytes_ =
      counts ? capacity_bytes_ + node.capacity_bytes : capacity_bytes_ - node.capacity_bytes;
  for (const auto& [digest, use] : node.uses) count(use, counts);
}

void Tenancy::hear(NodeNumber node, std::span<const wire::NamespaceUse> uses) {
  if (uses.empty()) return;
  const std::lock_guard lock(mutex_);
  const auto at = nodes_.find(node);
  if (at == nodes_.end()) return;
  for (const wire::NamespaceUse& use : uses) {
    Space* const space = find(use.digest, use.label);
    if (space == nullptr) continue;
    const auto [known, is_new] = at->second.uses.try_emplace(use.digest);
    if (at->second.counts && !is_new) count(known->second, false);
    if (at->second.counts) count(use, true);
    const auto since = [&](auto count) {
      return use.*count - std::min(use.*count, known->second.*count);
    };
    using Use = wire::NamespaceUse;
    for (const auto count :
         {&Use::read_bytes, &Use::put_bytes, &Use::dram_evictions, &Use::ssd_evictions})
      space->sum.*count += since(count);
    known->second = use;
  }
}

void Tenancy::admit(NodeNumber node, uint64_t capacity_bytes, bool suspect) {
  const std::lock_guard lock(mutex_);
  OfNode& known = nodes_[node];
  if (known.capacity_bytes != capacity_bytes) count(known, false);
  known.capacity_bytes = capacity_bytes;
  count(known, !suspect);
}

void Tenancy::forget(NodeNumber node) {
  const std::lock_guard lock(mutex_);
  count(nodes_[node], false);
  nodes_.erase(node);
}

void Tenancy::set_quotas(std::vector<wire::Quota> quotas) {
  const std::lock_guard lock(mutex_);
  quotas_ = std::move(quotas);
}

std::optional<std::vector<wire::Quota>> Tenancy::quotas() const {
  const std::lock_guard lock(mutex_);
  auto quotas = quotas_;
  if (!quotas) return quotas;
  for (wire::Quota& quota : *quotas) {
    if (const auto at = tenants_.find(quota.tenant); at != tenants_.end()) quota.used = at->second;
  }
  return quotas;
}

uint64_t Tenancy::capacity_bytes() const {
  const std::lock_guard lock(mutex_);
  return capacity_bytes_;
}

std::vector<Tenancy::Summary> Tenancy::list() const {
  const std::lock_guard lock(mutex_);
  std::vector<Summary> all;
  all.reserve(spaces_.size());
  for (const auto& [digest, space] : spaces_)
    all.push_back({space.sum, space.matches->requested.load(), space.matches->hits.load()});
  return all;
}

std::vector<wire::MatchCount> Tenancy::match_counts() const {
  const std::lock_guard lock(mutex_);
  std::vector<wire::MatchCount> all;
  for (const auto& [digest, space] : spaces_) {
    const uint64_t hits = space.matches->hits.load();  // It is read first, since it is raised last.
    const uint64_t requested = space.matches->requested.load();
    if (requested > 0 && all.size() < wire::kMatchCountsMax)
      all.push_back({digest, requested, hits});
  }
  return all;
}

}  // namespace kvstore
