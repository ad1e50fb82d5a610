#include "master/tenancy.h"

#include <algorithm>
#include <utility>

#include "values/timing.h"
#include "wire/wire_cluster.h"

namespace kvstore {

Tenancy::Space* Tenancy::find(const std::string& digest, const wire::Label& label) {
  if (spaces_.size() >= wire::kNamespacesMax && !spaces_.contains(digest)) return nullptr;
  Space& space = spaces_[digest];
  space.sum.digest = digest;
  space.idle_since = kNever;
  if (space.sum.label == wire::Label{}) space.sum.label = label;
  return &space;
}

Tenancy::Handle Tenancy::open(const std::string& digest, const wire::Label& label) {
  const std::lock_guard lock(mutex_);
  const Space* const space = find(digest, label);
  return space == nullptr ? nullptr : space->handle;
}

bool Tenancy::has(const std::string& digest) const {
  const std::lock_guard lock(mutex_);
  return spaces_.contains(digest);
}

std::vector<std::string> Tenancy::end_idle(
    const MemberTable& members, const std::function<bool(const std::string&)>& may_be_held,
    Nanos now) {
  std::vector<std::string> ended;
  std::unique_lock lock(mutex_);
  for (auto& [digest, space] : spaces_) {
    const bool is_alive = space.handle.use_count() > 1 || space.sum.has_blocks();
    space.idle_since = is_alive ? kNever : std::min(space.idle_since, now);
    if (is_alive || now - space.idle_since < timing.master.idle_namespace) continue;
    space.idle_since = now;
    ended.push_back(digest);
  }
  // Releasing mutex_ is safe here. The caller still holds Members::lock(), so nobody can start
  // using these namespaces.
  lock.unlock();
  std::erase_if(ended, may_be_held);
  lock.lock();
  for (const std::string& digest : ended) {
    for (const auto& [number, member] : members) {
      const auto use = member->usage.by_namespace.extract(digest);
      if (use && member->usage.counted) count(use.mapped(), false);
    }
    spaces_.erase(digest);
  }
  return ended;
}

void Tenancy::count(const wire::NamespaceUsage& use, bool adds) {
  const auto move = [adds](uint64_t& sum, uint64_t amount) {
    sum = adds ? sum + amount : sum - amount;
  };
  wire::NamespaceUsage& of_space = spaces_.at(use.digest).sum;
  move(of_space.blocks, use.blocks);
  move(of_space.timed_pin_bytes, use.timed_pin_bytes);
  for (wire::Use* const sum : {&of_space.use, &tenants_[use.label.tenant]}) {
    move(sum->dram, use.use.dram);
    move(sum->ssd, use.use.ssd);
    move(sum->pinned, use.use.pinned);
  }
}

void Tenancy::set_counted(Member& member, bool counted) {
  if (std::exchange(member.usage.counted, counted) == counted) return;
  const std::lock_guard lock(mutex_);
  const uint64_t bytes = member.node.capacity_bytes;
  capacity_bytes_ = counted ? capacity_bytes_ + bytes : capacity_bytes_ - bytes;
  for (const auto& [digest, use] : member.usage.by_namespace) count(use, counted);
}

void Tenancy::on_report(Member& member, std::span<const wire::NamespaceUsage> usage) {
  if (usage.empty()) return;
  const std::lock_guard lock(mutex_);
  for (const wire::NamespaceUsage& use : usage) {
    // A node may still report a namespace that has expired on the master. Do not recreate the
    // namespace if it is empty.
    if (!use.has_blocks() && !member.copies.restoring && !spaces_.contains(use.digest)) continue;
    Space* const space = find(use.digest, use.label);
    if (space == nullptr) continue;
    const auto [known, is_new] = member.usage.by_namespace.try_emplace(use.digest);
    if (member.usage.counted && !is_new) count(known->second, false);
    if (member.usage.counted) count(use, true);
    const auto since = [&](auto count) {
      return use.*count - std::min(use.*count, known->second.*count);
    };
    using Use = wire::NamespaceUsage;
    for (const auto count :
         {&Use::read_bytes, &Use::put_bytes, &Use::dram_evictions, &Use::ssd_evictions})
      space->sum.*count += since(count);
    known->second = use;
  }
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

std::vector<wire::NamespaceUsage> Tenancy::list() const {
  const std::lock_guard lock(mutex_);
  std::vector<wire::NamespaceUsage> all;
  all.reserve(spaces_.size());
  for (const auto& [digest, space] : spaces_) all.push_back(space.sum);
  return all;
}

}  // namespace kvstore
