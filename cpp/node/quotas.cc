// What the table (blocks.h) does for tenants (tenants.h): it counts their bytes, bounds their pins,
// and takes room first from who is beyond a quota.
#include <algorithm>

#include "node/blocks.h"
#include "node/stripe.h"

namespace kvstore {
namespace {

constexpr double kFillMin = 7.0 / 8;
constexpr double kLittle = 1.0 / 16;         // of a node's or the cluster's memory
constexpr uint64_t kBeyondBatches = 50'000;  // microseconds
constexpr double kRounding = 1e-9;           // of a share that is exactly 1

uint64_t counted(const std::atomic<int64_t>& count) {
  return static_cast<uint64_t>(std::max<int64_t>(0, count.load(std::memory_order_relaxed)));
}

}  // namespace

// ---- whose a namespace is ----------------------------------------------------------------------

void Blocks::bind(Namespace& space, const wire::Label& label) {
  if (label == wire::Label{}) return;
  Tenant& tenant = tenants_.named(label.tenant);
  {
    const std::lock_guard lock(namespaces_mutex_);
    if (space.tenant.load() != nullptr) return;
    space.model = label.model;
    space.tenant.store(&tenant);
  }
  const std::vector<uint8_t> bytes = wire::encode(label);
  if (ssd_ != nullptr) ssd_->note("t" + space.digest, {bytes.begin(), bytes.end()});
}

void Blocks::restore_labels(const JournalTable& journal) {
  for (const auto& [key, value] : journal) {
    Namespace* const space = key[0] == 't' ? find_namespace(key.substr(1)) : nullptr;
    if (space == nullptr) continue;
    const std::vector<uint8_t> bytes(value.begin(), value.end());
    bind(*space, wire::decode<wire::Label>(bytes, 1).value_or(wire::Label{}));
  }
}

wire::Label Blocks::label_of(const Namespace& space) const {
  const Tenant* const tenant = space.tenant.load();
  return tenant == nullptr ? wire::Label{} : wire::Label{tenant->name, space.model};
}

// It also hands a tenant what its namespaces had on the SSD before they were bound.
std::vector<wire::NamespaceUse> Blocks::uses() {
  std::vector<wire::NamespaceUse> all;
  std::map<Tenant*, int64_t> on_ssd;
  for (const Namespace* const space : all_namespaces()) {
    const wire::Use use{counted(space->bytes), counted(space->ssd_bytes),
                        counted(space->pinned_bytes)};
    all.push_back({space->digest, label_of(*space), use, counted(space->blocks),
                   space->read_bytes.load(), space->put_bytes.load()});
    if (Tenant* const tenant = space->tenant.load())
      on_ssd[tenant] += static_cast<int64_t>(use.ssd);
  }
  for (const auto& [tenant, bytes] : on_ssd) tenant->ssd.add(bytes - tenant->ssd.bytes());
  return all;
}

// ---- DRAM --------------------------------------------------------------------------------------

Tenant& Blocks::tenant_of(const Stripe& stripe, uint32_t id) {
  Tenant* const tenant = id < stripe.owners.size() ? stripe.owners[id].tenant : nullptr;
  return tenant == nullptr ? tenants_.nobody() : *tenant;
}

void Blocks::enter_tenant(Stripe& stripe, uint32_t id, const Namespace& space, uint64_t length) {
  payload_bytes_.fetch_add(static_cast<int64_t>(length), std::memory_order_relaxed);
  counters_.committed_bytes.fetch_add(length, std::memory_order_relaxed);
  Tenant* const tenant = space.tenant.load();
  if (tenant == nullptr || tenant == &tenants_.nobody()) return;
  try {
    if (stripe.owners.size() <= id) stripe.owners.resize(stripe.replicas.size());
  } catch (const std::bad_alloc&) {
    return;  // The block counts as nobody's.
  }
  stripe.owners[id].tenant = tenant;
  tenant->dram.add(static_cast<int64_t>(length));
  list_for_tenant(stripe, id);
}

void Blocks::leave_tenant(Stripe& stripe, uint32_t id, uint64_t length) {
  payload_bytes_.fetch_sub(static_cast<int64_t>(length), std::memory_order_relaxed);
  if (id >= stripe.owners.size() || stripe.owners[id].tenant == nullptr) return;
  const auto [tenant, listed] = std::exchange(stripe.owners[id], {});
  if (listed != kNoStamp) tenant->unlist({listed, stripe.ref(id)});
  tenant->dram.add(-static_cast<int64_t>(length));
}

void Blocks::list_for_tenant(Stripe& stripe, uint32_t id) {
  if (id >= stripe.owners.size()) return;
  Stripe::Owner& owner = stripe.owners[id];
  if (owner.tenant == nullptr || owner.listed != kNoStamp) return;
  try {
    owner.tenant->list({stripe.policy->stamp_of(id), stripe.ref(id)});
    owner.listed = stripe.policy->stamp_of(id);
  } catch (const std::bad_alloc&) {
    return;  // The policy still has it.
  }
}

double Blocks::fill() const {
  return static_cast<double>(counted(payload_bytes_)) / static_cast<double>(segment_.bytes());
}

// The reserve, puts under way and rounding are nobody's, so quotas that add up to the pool could all
// be kept while it evicts. They count as shares of what blocks fill.
double Blocks::quota_share_max() const { return std::max(fill(), kFillMin); }

std::vector<Tenant*> Blocks::tenants_beyond_quota() const {
  return tenants_.beyond(quota_share_max());
}

// What others have here is within their quotas, and the cluster has memory that is not.
bool Blocks::has_room_only_elsewhere(const Tenant& tenant) const {
  const auto [here, cluster_share] = tenants_.within_quotas();
  const double share_here = static_cast<double>(here) / static_cast<double>(segment_.bytes());
  const double nearly_all = fill() - kLittle;
  return here > tenant.dram.bytes() && share_here > nearly_all && cluster_share < nearly_all &&
         tenants_beyond_quota().empty();
}

// In a full node a tenant gets only the room of its own blocks, if it is beyond its quota or would
// evict what others hold within theirs. Without such room its put goes on to the next node.
std::optional<Pool::Taken> Blocks::take_slot_for(const Namespace& space, uint64_t length,
                                                 const EvictionLimits& limits) {
  Tenant* const tenant = space.tenant.load();
  if (tenant == nullptr || !tenant->dram.has_quota()) return take_slot(length, limits);
  if (free_bytes() >= length) {
    if (auto taken = pool_.take(length)) return taken;
  }
  if (growing()) return take_slot(length, limits);  // It evicts nothing yet.
  const uint64_t now = batch_.load(std::memory_order_relaxed);
  if (tenant->dram.share() >= quota_share_max()) tenant->beyond_until.store(now + kBeyondBatches);
  if (now >= tenant->beyond_until.load()) {
    if (!has_room_only_elsewhere(*tenant)) return take_slot(length, limits);
    const auto own = static_cast<double>(tenant->dram.bytes());
    if (own < 4 * kLittle * static_cast<double>(segment_.bytes())) return std::nullopt;
  }
  for (uint64_t freed = 0; const uint64_t bytes = evict_of(*tenant, limits);) {
    freed += bytes;
    if (auto taken = freed >= length ? pool_.take(length) : std::nullopt) return taken;
  }
  return std::nullopt;
}

bool Blocks::evict_beyond_quota(const EvictionLimits& limits) {
  return std::ranges::any_of(tenants_beyond_quota(),
                             [&](Tenant* tenant) { return evict_of(*tenant, limits) > 0; });
}

uint64_t Blocks::evict_of(Tenant& tenant, const EvictionLimits& limits) {
  while (true) {
    const auto oldest = tenant.oldest();
    if (!oldest || oldest->first >= limits.stamp) return 0;
    Stripe& stripe = stripes_[oldest->second >> kEntryBits];
    const uint32_t id = oldest->second & kEntryMask;
    std::unique_lock lock(stripe.mutex);
    Stripe::Owner& owner = stripe.owners[id];
    if (owner.tenant != &tenant || owner.listed != oldest->first) continue;
    const bool busy = stripe.entry(id).busy();
    if (busy || stripe.policy->stamp_of(id) != owner.listed) {
      tenant.unlist(*oldest);
      owner.listed = kNoStamp;
      if (!busy) list_for_tenant(stripe, id);  // Else it is listed when it is idle again.
      continue;
    }
    const uint64_t length = segment_.header(stripe.entry(id).slot).length;
    const Going going = evict_block(lock, stripe, id, limits);
    if (going != Going::kUsed) return going == Going::kGone ? length : 0;
  }
}

// ---- pins and the SSD --------------------------------------------------------------------------

bool Blocks::begin_pin(const Stripe& stripe, uint32_t id, const Namespace& space, bool moved) {
  count_pin(stripe, id, space, 1);
  const Account& pinned = tenant_of(stripe, id).pinned;
  const double most = options_.pin_fraction * static_cast<double>(segment_.bytes());
  if (static_cast<double>(pinned.bytes()) <= most && (moved || pinned.share() <= 1 + kRounding))
    return true;
  count_pin(stripe, id, space, -1);
  counters_.pins_refused.fetch_add(1, std::memory_order_relaxed);
  return false;
}

void Blocks::count_pin(const Stripe& stripe, uint32_t id, const Namespace& space, int change) {
  const int64_t bytes =
      change * static_cast<int64_t>(segment_.header(stripe.entry(id).slot).length);
  num_pinned_.fetch_add(static_cast<uint64_t>(change), std::memory_order_relaxed);
  space.pinned_bytes.fetch_add(bytes, std::memory_order_relaxed);
  tenant_of(stripe, id).pinned.add(bytes);
}

void Blocks::count_ssd(const Namespace& space, int64_t bytes) {
  space.ssd_bytes.fetch_add(bytes, std::memory_order_relaxed);
  if (Tenant* const tenant = space.tenant.load()) tenant->ssd.add(bytes);
}

// Regions are reused whole, so a tenant beyond its quota loses the block that would come. It may
// not take a disk's last regions either, since the oldest ones are emptied to replace those.
bool Blocks::ssd_takes(const Namespace& space) const {
  const Tenant* const tenant = space.tenant.load();
  return tenant == nullptr || tenant->ssd.share() < 1 ||
         ssd_->free_bytes() > ssd_->size() * kFreeAhead * ssd_->region_bytes();
}

}  // namespace kvstore
