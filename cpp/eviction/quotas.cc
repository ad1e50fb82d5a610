#include "eviction/quotas.h"

namespace kvstore {
namespace {

constexpr double kFillMin = 7.0 / 8;
// kUsageMargin is the margin for checks such as "the tenant has nearly reached its quota".
constexpr double kUsageMargin = 1.0 / 16;
// A tenant still counts as over quota for 50 ms after its usage drops. The value is in BatchClock
// ticks, which are microseconds.
constexpr uint64_t kOverQuotaHoldMicros = 50'000;
constexpr double kRounding = 1e-9;  // This tolerance lets a tenant use exactly 100% of its quota.
// A node reports an over-quota tenant's memory as room for new blocks. Amounts below 1/8 of the
// node's DRAM are ignored, because new blocks would soon evict each other in so little room.
constexpr uint64_t kExcessShare = 8;

uint64_t counted(int64_t count) { return static_cast<uint64_t>(std::max<int64_t>(0, count)); }

}  // namespace

void Account::set_quota(uint64_t most, uint64_t used, uint64_t here, double scale) {
  const double per_byte = most == wire::kNoQuota ? 0 : 1 / std::max(static_cast<double>(most), 0.5);
  per_byte_.store(scale * per_byte, std::memory_order_relaxed);
  base_.store((static_cast<double>(used) - scale * static_cast<double>(here)) * per_byte,
              std::memory_order_relaxed);
}

wire::Label label_of(const Namespace& space) {
  const Tenant* const tenant = space.tenant.load();
  return tenant == nullptr ? wire::Label{} : wire::Label{tenant->name, space.model};
}

void count_tier_bytes(const Namespace& space, int64_t change) {
  space.ssd_bytes.fetch_add(change);
  if (Tenant* const tenant = space.tenant.load()) tenant->ssd.add(change);
}

Quotas::Quotas(const Stripes& stripes, NamespaceRegistry& namespaces, const EvictionOrder& order,
               uint64_t pool_bytes, double pin_fraction)
    : stripes_(stripes),
      namespaces_(namespaces),
      order_(order),
      pool_bytes_(pool_bytes),
      pin_fraction_(pin_fraction) {}

Tenant& Quotas::named(const std::string& name) {
  if (name.empty()) return nobody_;
  const std::lock_guard lock(mutex_);
  std::unique_ptr<Tenant>& tenant = tenants_[name];
  if (tenant == nullptr) tenant = std::make_unique<Tenant>(name);
  return *tenant;
}

void Quotas::bind(Namespace& space, const wire::Label& label) {
  if (label != wire::Label{}) namespaces_.bind(space, named(label.tenant), label.model);
}

std::vector<wire::NamespaceUsage> Quotas::usage(std::span<const Namespace* const> spaces) {
  std::vector<wire::NamespaceUsage> all;
  std::map<Tenant*, int64_t> on_ssd;
  for (const Namespace* const space : spaces) {
    const wire::Use use{counted(space->bytes), counted(space->ssd_bytes),
                        counted(space->pinned_bytes)};
    all.push_back({space->digest, label_of(*space), use, counted(space->blocks),
                   space->read_bytes.load(), space->put_bytes.load(), space->dram_evictions.load(),
                   space->ssd_evictions.load()});
    if (Tenant* const tenant = space->tenant.load())
      on_ssd[tenant] += static_cast<int64_t>(use.ssd);
  }
  // Recompute each tenant's SSD usage. The running total misses any block that was written before
  // its tenant was known.
  for (const auto& [tenant, bytes] : on_ssd) tenant->ssd.add(bytes - tenant->ssd.bytes());
  return all;
}

void Quotas::set(std::span<const wire::Quota> quotas, const UsageByTenant& reported,
                 uint64_t cluster_bytes) {
  const auto capacity = static_cast<double>(std::max(pool_bytes_, cluster_bytes));
  const double scale = capacity / static_cast<double>(pool_bytes_);
  uint32_t streams = 0;
  const auto apply = [&](Tenant& tenant, const wire::Quota& quota) {
    tenant.ssd_stream.store(quota.most.ssd == wire::kNoQuota ? 0 : ++streams);
    const auto at = reported.find(tenant.name);
    const wire::Use here = at == reported.end() ? wire::Use{} : at->second;
    tenant.dram.set_quota(quota.most.dram, quota.used.dram, here.dram, scale);
    tenant.ssd.set_quota(quota.most.ssd, quota.used.ssd, here.ssd, scale);
    // Use a scale of 1 for pinned bytes. A larger scale could overestimate the tenant's usage, and
    // the node would then refuse valid pin requests.
    tenant.pinned.set_quota(quota.most.pinned, quota.used.pinned, here.pinned, 1);
  };
  std::vector<Tenant*> now;
  double used = 0;
  for (const wire::Quota& quota : quotas) {
    if (quota.most.dram != wire::kNoQuota) used += static_cast<double>(quota.used.dram);
    if (!quota.tenant.empty()) apply(*now.emplace_back(&named(quota.tenant)), quota);
  }
  std::ranges::sort(now);
  const std::lock_guard lock(mutex_);
  for (Tenant* const tenant : with_quota_) {
    if (!std::ranges::binary_search(now, tenant)) apply(*tenant, {});
  }
  with_quota_ = std::move(now);
  cluster_share_ = used / capacity;
  any_quota_.store(!with_quota_.empty(), std::memory_order_relaxed);
}

Tenant& Quotas::tenant_of(const LockedStripe& stripe, uint32_t id) {
  Tenant* const tenant = id < owners_[stripe].size() ? owners_[stripe][id].tenant : nullptr;
  return tenant == nullptr ? nobody_ : *tenant;
}

void Quotas::add(const LockedStripe& stripe, uint32_t id, const Namespace& space) {
  const auto length = static_cast<int64_t>(stripe->header(id).length);
  payload_bytes_.fetch_add(length, std::memory_order_relaxed);
  Tenant* const tenant = space.tenant.load();
  if (tenant == nullptr || tenant == &nobody_) return;
  try {
    if (owners_[stripe].size() <= id) owners_[stripe].resize(stripe->replicas.size());
  } catch (const std::bad_alloc&) {
    return;  // We are out of memory, so leave this block out of its tenant's usage.
  }
  owners_[stripe][id].tenant = tenant;
  tenant->dram.add(length);
  list(stripe, id);
}

void Quotas::remove(const LockedStripe& stripe, uint32_t id) {
  const auto length = static_cast<int64_t>(stripe->header(id).length);
  payload_bytes_.fetch_sub(length, std::memory_order_relaxed);
  if (&tenant_of(stripe, id) == &nobody_) return;
  unlist(stripe, id);
  std::exchange(owners_[stripe][id].tenant, nullptr)->dram.add(-length);
}

void Quotas::list(const LockedStripe& stripe, uint32_t id) {
  Tenant& tenant = tenant_of(stripe, id);
  if (&tenant == &nobody_ || owners_[stripe][id].listed != kNoStamp) return;
  try {
    const std::lock_guard lock(tenant.mutex_);
    tenant.by_age_.emplace(order_.stamp_of(stripe, id), stripe->ref(id));
    owners_[stripe][id].listed = order_.stamp_of(stripe, id);
  } catch (const std::bad_alloc&) {
    // Ignoring the error is safe: the block is missing from its tenant's LRU set, but ordinary
    // eviction can still remove it.
    return;
  }
}

void Quotas::unlist(const LockedStripe& stripe, uint32_t id) {
  auto& [tenant, listed] = owners_[stripe][id];
  const std::lock_guard lock(tenant->mutex_);
  tenant->by_age_.erase({std::exchange(listed, kNoStamp), stripe->ref(id)});
}

bool Quotas::begin_pin(const LockedStripe& stripe, uint32_t id, const Namespace& space,
                       bool moved) {
  count_pin(stripe, id, space, 1);
  if (pins_fit(stripe, id, 0, moved)) return true;
  count_pin(stripe, id, space, -1);
  return false;
}

bool Quotas::pins_fit(const LockedStripe& stripe, uint32_t id, int64_t further_bytes, bool moved) {
  const Tenant& tenant = tenant_of(stripe, id);
  if (moved) return within_pin_fraction(&tenant, further_bytes);
  return within_pin_fraction(&tenant, further_bytes + tenant.awaited_pins.bytes()) &&
         tenant.pinned.share(further_bytes) <= 1 + kRounding;
}

Tenant& Quotas::tenant_of(const Namespace& space) {
  Tenant* const tenant = space.tenant.load();
  return tenant == nullptr ? nobody_ : *tenant;
}

bool Quotas::within_pin_fraction(const Tenant* tenant, int64_t further_bytes) const {
  const int64_t bytes = (tenant == nullptr ? nobody_ : *tenant).pinned.bytes() + further_bytes;
  return static_cast<double>(bytes) <= pin_fraction_ * static_cast<double>(pool_bytes_);
}

void Quotas::count_pin(const LockedStripe& stripe, uint32_t id, const Namespace& space,
                       int change) {
  const int64_t bytes = change * static_cast<int64_t>(stripe->header(id).length);
  num_pinned_.fetch_add(static_cast<uint64_t>(change), std::memory_order_relaxed);
  pinned_slot_bytes_.fetch_add(change * stripe->slot_bytes(id), std::memory_order_relaxed);
  space.pinned_bytes.fetch_add(bytes, std::memory_order_relaxed);
  tenant_of(stripe, id).pinned.add(bytes);
}

double Quotas::fill() const {
  return static_cast<double>(counted(payload_bytes_)) / static_cast<double>(pool_bytes_);
}

// Padding and free slots waste some DRAM, so a node can fill up before any tenant reaches its
// quota. Quotas are therefore enforced early, for example at 90%. Returns that fraction.
double Quotas::over_quota_threshold() const { return std::max(fill(), kFillMin); }

std::vector<Tenant*> Quotas::over_quota() const {
  if (!any()) return {};
  const double most = over_quota_threshold();
  std::vector<std::pair<double, Tenant*>> found;
  {
    const std::lock_guard lock(mutex_);
    for (Tenant* const tenant : with_quota_) {
      const double own = tenant->dram.share();
      if (own >= most && tenant->dram.bytes() > 0) found.emplace_back(-own, tenant);
    }
  }
  std::ranges::sort(found);
  std::vector<Tenant*> sorted(found.size());
  std::ranges::transform(found, sorted.begin(), &std::pair<double, Tenant*>::second);
  return sorted;
}

// Returns true if the tenant should write to another node. In that case this node is full of blocks
// that quotas protect, while other nodes still have room.
bool Quotas::has_room_only_elsewhere(const Tenant& tenant) const {
  std::unique_lock lock(mutex_);
  int64_t here = 0;
  for (const Tenant* const one : with_quota_) here += one->dram.has_quota() ? one->dram.bytes() : 0;
  const double share_there = cluster_share_;
  lock.unlock();
  const double share_here = static_cast<double>(here) / static_cast<double>(pool_bytes_);
  const double nearly_all = fill() - kUsageMargin;
  return here > tenant.dram.bytes() && share_here > nearly_all && share_there < nearly_all &&
         over_quota().empty();
}

// A tenant may normally evict other tenants' blocks. It loses that right when it exceeds its quota,
// or when it should use an emptier node instead.
Quotas::MayEvict Quotas::may_evict(Tenant& tenant, uint64_t batch) const {
  if (tenant.dram.share() >= over_quota_threshold())
    tenant.beyond_until.store(batch + kOverQuotaHoldMicros);
  if (batch < tenant.beyond_until.load()) return MayEvict::kOwnBlocks;
  if (!has_room_only_elsewhere(tenant)) return MayEvict::kAnyBlock;
  const double least = 4 * kUsageMargin * static_cast<double>(pool_bytes_);
  return static_cast<double>(tenant.dram.bytes()) < least ? MayEvict::kNothing
                                                          : MayEvict::kOwnBlocks;
}

std::optional<LockedEntry> Quotas::oldest(Tenant& tenant, Stamp limit) {
  while (true) {
    std::unique_lock lock(tenant.mutex_);
    if (tenant.by_age_.empty() || tenant.by_age_.begin()->first >= limit) return std::nullopt;
    const auto [listed, ref] = *tenant.by_age_.begin();
    lock.unlock();
    auto [stripe, id] = stripes_.lock_entry(ref);
    if (owners_[stripe][id].tenant != &tenant || owners_[stripe][id].listed != listed) continue;
    const bool busy = stripe->entry(id).busy();
    if (!busy && order_.stamp_of(stripe, id) == listed) return LockedEntry{std::move(stripe), id};
    unlist(stripe, id);
    // A leased or pinned block stays out of its tenant's LRU set until it is released.
    if (!busy) list(stripe, id);
  }
}

uint64_t Quotas::excess_of(const Tenant& tenant) const {
  const uint64_t bytes = counted(tenant.dram.bytes() - tenant.pinned.bytes());
  return bytes >= pool_bytes_ / kExcessShare ? bytes : 0;
}

uint64_t Quotas::excess_bytes() const {
  uint64_t excess = 0;
  for (const Tenant* const tenant : over_quota()) excess += excess_of(*tenant);
  return excess;
}

Stamp Quotas::oldest_in_excess() const {
  for (Tenant* const tenant : over_quota()) {
    const std::lock_guard lock(tenant->mutex_);
    if (excess_of(*tenant) > 0 && !tenant->by_age_.empty()) return tenant->by_age_.begin()->first;
  }
  return kNoStamp;
}

bool Quotas::binds() const {
  if (!any()) return false;
  const std::lock_guard lock(mutex_);
  return std::ranges::any_of(with_quota_, [&](const Tenant* tenant) {
    return tenant->dram.share() >= kFillMin - kUsageMargin && excess_of(*tenant) > 0;
  });
}

}  // namespace kvstore
