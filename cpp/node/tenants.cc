#include "node/tenants.h"

#include <algorithm>

namespace kvstore {

void Account::set_quota(uint64_t most, uint64_t used, uint64_t here, double scale) {
  const double per_byte = most == wire::kNoQuota ? 0 : 1 / std::max(static_cast<double>(most), 0.5);
  per_byte_.store(scale * per_byte, std::memory_order_relaxed);
  base_.store((static_cast<double>(used) - scale * static_cast<double>(here)) * per_byte,
              std::memory_order_relaxed);
}

void Tenant::list(Listed block) {
  const std::lock_guard lock(mutex_);
  by_age_.insert(block);
}

void Tenant::unlist(Listed block) {
  const std::lock_guard lock(mutex_);
  by_age_.erase(block);
}

std::optional<Tenant::Listed> Tenant::oldest() const {
  const std::lock_guard lock(mutex_);
  return by_age_.empty() ? std::nullopt : std::optional(*by_age_.begin());
}

Tenant& Tenants::named(const std::string& name) {
  if (name.empty()) return nobody_;
  const std::lock_guard lock(mutex_);
  std::unique_ptr<Tenant>& tenant = tenants_[name];
  if (tenant == nullptr) tenant = std::make_unique<Tenant>(name);
  return *tenant;
}

void Tenants::set_quotas(std::span<const wire::Quota> quotas, const Uses& told, uint64_t node_bytes,
                         uint64_t cluster_bytes) {
  const auto capacity = static_cast<double>(std::max(node_bytes, cluster_bytes));
  const double scale = capacity / static_cast<double>(node_bytes);
  const auto set = [&](Tenant& tenant, const wire::Quota& quota) {
    const auto at = told.find(tenant.name);
    const wire::Use here = at == told.end() ? wire::Use{} : at->second;
    tenant.dram.set_quota(quota.most.dram, quota.used.dram, here.dram, scale);
    tenant.ssd.set_quota(quota.most.ssd, quota.used.ssd, here.ssd, scale);
    // A pin that is refused stays refused, so it is judged by what is known.
    tenant.pinned.set_quota(quota.most.pinned, quota.used.pinned, here.pinned, 1);
  };
  std::vector<Tenant*> now;
  double used = 0;
  for (const wire::Quota& quota : quotas) {
    if (quota.most.dram != wire::kNoQuota) used += static_cast<double>(quota.used.dram);
    if (!quota.tenant.empty()) set(*now.emplace_back(&named(quota.tenant)), quota);
  }
  std::ranges::sort(now);
  const std::lock_guard lock(mutex_);
  for (Tenant* const tenant : with_quota_) {
    if (!std::ranges::binary_search(now, tenant)) set(*tenant, {});
  }
  with_quota_ = std::move(now);
  cluster_share_ = used / capacity;
  any_quota_.store(!with_quota_.empty(), std::memory_order_relaxed);
}

std::pair<int64_t, double> Tenants::within_quotas() const {
  const std::lock_guard lock(mutex_);
  int64_t bytes = 0;
  for (const Tenant* const tenant : with_quota_)
    bytes += tenant->dram.has_quota() ? tenant->dram.bytes() : 0;
  return {bytes, cluster_share_};
}

std::vector<Tenant*> Tenants::beyond(double share) const {
  if (!any_quota_.load(std::memory_order_relaxed)) return {};
  std::vector<std::pair<double, Tenant*>> found;
  {
    const std::lock_guard lock(mutex_);
    for (Tenant* const tenant : with_quota_) {
      const double own = tenant->dram.share();
      if (own >= share && tenant->dram.bytes() > 0) found.emplace_back(-own, tenant);
    }
  }
  std::ranges::sort(found);
  std::vector<Tenant*> sorted(found.size());
  std::ranges::transform(found, sorted.begin(), &std::pair<double, Tenant*>::second);
  return sorted;
}

}  // namespace kvstore
