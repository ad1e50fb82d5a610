// Quotas tracks each tenant's usage on this node, and estimates how close the tenant is to its
// cluster-wide quota. It decides whose blocks to evict and which pins to refuse, but evicts nothing
// itself.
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
  // Estimates the fraction of its cluster-wide quota that the tenant uses, or 0 without a quota.
  double share() const {
    return base_.load(std::memory_order_relaxed) +
           per_byte_.load(std::memory_order_relaxed) * static_cast<double>(bytes());
  }
  bool has_quota() const { return per_byte_.load(std::memory_order_relaxed) > 0; }
  // Sets the cluster-wide quota to `most` bytes. `used` and `here` are the last reported usage of
  // the cluster and of this node. The cluster's current usage is then estimated as
  // used + scale * (bytes() - here).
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
  // A disk has up to 16 write streams, which keep tenants' blocks apart. Each tenant with an SSD
  // quota gets its own stream if there are enough. All other tenants use stream 0.
  std::atomic<uint32_t> ssd_stream{0};
  // The tenant counts as over quota until this BatchClock time, even if its usage dips. Usage dips
  // briefly whenever a put has evicted old blocks but not yet committed the new ones.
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
  // Returns the usage of every namespace, in a stable order.
  std::vector<wire::NamespaceUsage> usage();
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
  // Charges a pin to the block's tenant, or returns false if that would exceed a limit. Set `moved`
  // when migrating or restoring an existing pin, to skip the cluster-wide quota check.
  bool begin_pin(const LockedStripe& stripe, uint32_t id, const Namespace& space, bool moved);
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
  // Returns the unpinned bytes of over-quota tenants, for NodeLoad::excess_bytes. A tenant with
  // less than 1/8 of the node's DRAM is left out.
  uint64_t excess_bytes() const;
  // Returns the last-access time of the next block to evict from an over-quota tenant, or kNoStamp.
  Stamp oldest_in_excess() const;
  // Returns whether any of this node's large tenants is near or over its quota.
  bool binds() const;
  Tenant& tenant_of(const LockedStripe& stripe, uint32_t id);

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
  double share_max() const;
  bool has_room_only_elsewhere(const Tenant& tenant) const;

  const Stripes& stripes_;
  NamespaceRegistry& namespaces_;
  const EvictionOrder& order_;
  const uint64_t pool_bytes_;
  const double pin_fraction_;
  // owners_[stripe][id] says which tenant owns a block. For a block without a tenant, `id` may be
  // past the end of the vector.
  PerStripe<std::vector<Owner>> owners_;
  // This placeholder owns the blocks that have no tenant. Its by_age_ stays empty.
  Tenant nobody_{""};
  std::atomic<int64_t> payload_bytes_{0};
  std::atomic<uint64_t> num_pinned_{0};
  std::atomic<bool> any_quota_{false};
  mutable std::mutex mutex_;  // Guards the members below.
  std::map<std::string, std::unique_ptr<Tenant>> tenants_;
  std::vector<Tenant*> with_quota_;
  // `cluster_share_` is the fraction of the cluster's DRAM in use by tenants with a DRAM quota.
  double cluster_share_ = 0;
};

}  // namespace kvstore
