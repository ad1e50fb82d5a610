// The Quotas class tracks each tenant's usage on this node, and estimates how close the tenant is
// to its cluster-wide quota. It decides whose blocks to evict and which pins to refuse, but evicts
// nothing itself.
//
// The master's usage totals lag by about 100 ms, so a fast writer could overshoot its quota. To
// compensate, each node assumes that the others fill as fast as it does. With 4 equal nodes, 1 GB
// of new data here counts as 4 GB.
//
// Threads: any. No other lock is taken while a mutex of this file is held.
#pragma once

#include <set>

#include "eviction/eviction_order.h"
#include "wire/wire_tenants.h"

namespace kvstore {

// An Account counts a tenant's DRAM, SSD or pinned bytes on this node.
class Account {
 public:
  int64_t bytes() const { return bytes_.load(std::memory_order_relaxed); }
  void add(int64_t bytes) { bytes_.fetch_add(bytes, std::memory_order_relaxed); }
  // Estimates the tenant's cluster-wide usage as a fraction of its quota. Returns 0 if the tenant
  // has no quota.
  double share(int64_t further_bytes = 0) const {
    return base_.load(std::memory_order_relaxed) +
           per_byte_.load(std::memory_order_relaxed) * static_cast<double>(bytes() + further_bytes);
  }
  bool has_quota() const { return per_byte_.load(std::memory_order_relaxed) > 0; }
  // Sets the tenant's cluster-wide quota to `most` bytes. At the last report, the tenant had `used`
  // bytes in the cluster and `here` bytes on this node. Any later growth on this node is multiplied
  // by `scale`, to estimate the growth on all nodes.
  void set_quota(uint64_t most, uint64_t used, uint64_t here, double scale);

 private:
  std::atomic<int64_t> bytes_{0};
  std::atomic<double> base_{0}, per_byte_{0};
};

class Tenant {
 public:
  explicit Tenant(std::string its_name) : name(std::move(its_name)) {}
  const std::string name;
  Account dram, ssd, pinned;
  Account awaited_pins;  // These pins from before a restart are yet to be restored.
  // A disk has up to 16 write streams, so that tenants' blocks can be stored separately.
  // `ssd_stream` selects this tenant's stream. It is 0 if the tenant has no SSD quota.
  std::atomic<uint32_t> ssd_stream{0};
  // A tenant's usage dips briefly while a put replaces old blocks with new ones. To ignore such
  // dips, we treat the tenant as over quota until this BatchClock time.
  std::atomic<uint64_t> beyond_until{0};

 private:
  friend class Quotas;
  // Guards by_age_.
  std::mutex mutex_;
  // Orders the tenant's DRAM blocks by last-access time. To keep reads cheap, a read does not
  // update this set. Instead, Quotas::oldest() corrects outdated entries as it finds them.
  std::set<std::pair<Stamp, EntryRef>> by_age_;
};

wire::Label label_of(const Namespace& space);
void count_tier_bytes(const Namespace& space, int64_t change);

class Quotas {
 public:
  Quotas(const Stripes& stripes, NamespaceRegistry& namespaces, const EvictionOrder& order,
         uint64_t pool_bytes, double pin_fraction);

  // ---- the exchange with the master
  // Assigns a namespace to the tenant and model named in `label`. Only the first assignment counts.
  void bind(Namespace& space, const wire::Label& label);
  // Returns the usage of each of these namespaces. REQUIRES: they include all that have blocks.
  std::vector<wire::NamespaceUsage> usage(std::span<const Namespace* const> spaces);
  using UsageByTenant = std::map<std::string, wire::Use>;
  // Applies the master's latest quotas and cluster-wide usage totals. `reported` is the usage that
  // this node sent to the master, which the totals already include.
  void set(std::span<const wire::Quota> quotas, const UsageByTenant& reported,
           uint64_t cluster_bytes);

  // ---- called by BlockTable
  void add(const LockedStripe& stripe, uint32_t id, const Namespace& space);
  void remove(const LockedStripe& stripe, uint32_t id);
  // Adds the block to its tenant's eviction candidates, unless it is already among them.
  void list(const LockedStripe& stripe, uint32_t id);
  // Adds the block to its tenant's pinned bytes. Returns false if that would exceed a limit.
  // `moved` means that an existing pin is being migrated or restored. Such a pin may exceed the
  // cluster-wide quota.
  bool begin_pin(const LockedStripe& stripe, uint32_t id, const Namespace& space, bool moved);
  // Returns whether the block's tenant would be within those limits with this change to its pins.
  bool pins_fit(const LockedStripe& stripe, uint32_t id, int64_t further_bytes, bool moved = false);
  // A null `tenant` stands for the clients without one.
  bool within_pin_fraction(const Tenant* tenant, int64_t further_bytes) const;
  int64_t pinned_slot_bytes() const { return pinned_slot_bytes_.load(std::memory_order_relaxed); }
  void count_pin(const LockedStripe& stripe, uint32_t id, const Namespace& space, int change);
  uint64_t num_pinned() const { return num_pinned_.load(std::memory_order_relaxed); }

  // ---- called by the evictor
  bool any() const { return any_quota_.load(std::memory_order_relaxed); }
  // Returns the over-quota tenants that have blocks in this node's DRAM, the furthest over first.
  std::vector<Tenant*> over_quota() const;
  enum class MayEvict : uint8_t { kAnyBlock, kOwnBlocks, kNothing };
  // This tenant wants to put a block, but the node is full. Returns what the put may evict.
  MayEvict may_evict(Tenant& tenant, uint64_t batch) const;
  // Returns the tenant's oldest evictable block, if its last access was before `limit`.
  std::optional<LockedEntry> oldest(Tenant& tenant, Stamp limit);
  // Estimates how much DRAM the node could take back from over-quota tenants.
  uint64_t excess_bytes() const;
  // Returns the last-access time of an over-quota tenant's oldest block. Returns kNoStamp if there
  // is none.
  Stamp oldest_in_excess() const;
  // Returns whether any tenant is near or over its DRAM quota. Tenants with little data on this
  // node are ignored.
  bool binds() const;
  Tenant& tenant_of(const LockedStripe& stripe, uint32_t id);
  Tenant& tenant_of(const Namespace& space);

 private:
  struct Owner {
    Tenant* tenant = nullptr;
    // `listed` is the block's sort key in Tenant::by_age_, or kNoStamp if it is not in that set.
    Stamp listed = kNoStamp;
  };
  Tenant& named(const std::string& name);
  uint64_t excess_of(const Tenant& tenant) const;
  void unlist(const LockedStripe& stripe, uint32_t id);
  double fill() const;
  double over_quota_threshold() const;
  bool has_room_only_elsewhere(const Tenant& tenant) const;

  const Stripes& stripes_;
  NamespaceRegistry& namespaces_;
  const EvictionOrder& order_;
  const uint64_t pool_bytes_;
  const double pin_fraction_;
  // owners_[stripe][id] says which tenant owns a block. If `id` is past the end of the vector, the
  // block has no tenant.
  PerStripe<std::vector<Owner>> owners_;
  // This placeholder owns the blocks that have no tenant. Its by_age_ stays empty.
  Tenant nobody_{""};
  std::atomic<int64_t> payload_bytes_{0}, pinned_slot_bytes_{0};
  std::atomic<uint64_t> num_pinned_{0};
  std::atomic<bool> any_quota_{false};
  mutable std::mutex mutex_;  // Guards the members below.
  std::map<std::string, std::unique_ptr<Tenant>> tenants_;
  std::vector<Tenant*> with_quota_;
  // `cluster_share_` is the fraction of the cluster's DRAM in use by tenants with a DRAM quota.
  double cluster_share_ = 0;
};

}  // namespace kvstore
