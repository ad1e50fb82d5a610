// What each tenant has on this node, and how near it is to its quota in the cluster. Quotas decide
// whose block goes and which pin is refused; they evict nothing themselves.
//
// The master's sums are a tenth of a second old, and a fast writer fills much in that time. So a
// node assumes that the others have changed as it has, in proportion to their memory.
// Threads: any. The mutexes here are the innermost.
#pragma once

#include <set>

#include "eviction/eviction_order.h"
#include "wire/wire_tenants.h"

namespace kvstore {

// A tenant's bytes of one kind on this node.
class Account {
 public:
  int64_t bytes() const { return bytes_.load(std::memory_order_relaxed); }
  void add(int64_t bytes) { bytes_.fetch_add(bytes, std::memory_order_relaxed); }
  // The share of its quota that the tenant uses in the cluster; 0 without a quota.
  double share() const {
    return base_.load(std::memory_order_relaxed) +
           per_byte_.load(std::memory_order_relaxed) * static_cast<double>(bytes());
  }
  bool has_quota() const { return per_byte_.load(std::memory_order_relaxed) > 0; }
  // The cluster had `used` when this node had `here`. A byte here stands for `scale` bytes there.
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
  std::atomic<uint32_t> ssd_stream{0};  // With an SSD quota its blocks get regions of their own.
  // Until this batch its puts count as beyond its quota: its share dips while one is under way.
  std::atomic<uint64_t> beyond_until{0};

 private:
  friend class Quotas;
  // Its blocks in DRAM, by the stamp that each had when it was listed. A use does not move a block
  // here, so that reads cost nothing; Quotas::oldest() lists it again when it meets it.
  std::mutex mutex_;
  std::set<std::pair<Stamp, EntryRef>> by_age_;  // guarded by mutex_
};

wire::Label label_of(const Namespace& space);
void count_tier_bytes(const Namespace& space, int64_t change);

class Quotas {
 public:
  Quotas(const Stripes& stripes, NamespaceRegistry& namespaces, const EvictionOrder& order,
         uint64_t pool_bytes, double pin_fraction);

  // ---- the exchange with the master
  void bind(Namespace& space, const wire::Label& label);  // The first label stays.
  std::vector<wire::NamespaceUse> uses();                 // of all namespaces, always in one order
  using Uses = std::map<std::string, wire::Use>;
  // `reported` is what the master knew of this node when it summed up.
  void set(std::span<const wire::Quota> quotas, const Uses& reported, uint64_t cluster_bytes);

  // ---- what the table calls
  void add(const LockedStripe& stripe, uint32_t id, const Namespace& space);
  void remove(const LockedStripe& stripe, uint32_t id);
  void list(const LockedStripe& stripe, uint32_t id);  // The block may be a victim again.
  // Counts a block's first pin, or refuses it. The quota counts a `moved` pin already.
  bool begin_pin(const LockedStripe& stripe, uint32_t id, const Namespace& space, bool moved);
  void count_pin(const LockedStripe& stripe, uint32_t id, const Namespace& space, int change);
  uint64_t num_pinned() const { return num_pinned_.load(std::memory_order_relaxed); }

  // ---- what the evictor asks
  bool any() const { return any_quota_.load(std::memory_order_relaxed); }
  std::vector<Tenant*> over_quota() const;  // those with blocks in DRAM, the furthest over first
  enum class MayEvict : uint8_t { kAnyBlock, kOwnBlocks, kNothing };
  MayEvict may_evict(Tenant& tenant, uint64_t batch) const;  // for its put into a full node
  // Returns the tenant's oldest idle block, if it was last used before `limit`.
  std::optional<LockedEntry> oldest(Tenant& tenant, Stamp limit);
  uint64_t excess_bytes() const;   // as NodeLoad has them
  Stamp oldest_in_excess() const;  // the last use of the first of those to go, or kNoStamp
  bool binds() const;              // A tenant with blocks here is near its quota, or beyond.
  Tenant& tenant_of(const LockedStripe& stripe, uint32_t id);

 private:
  struct Owner {
    Tenant* tenant = nullptr;
    Stamp listed = kNoStamp;  // by which the tenant lists the block, if it does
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
  PerStripe<std::vector<Owner>> owners_;  // by id; they grow when a block with a tenant comes
  Tenant nobody_{""};                     // It has the blocks without a tenant, and lists none.
  std::atomic<int64_t> payload_bytes_{0};
  std::atomic<uint64_t> num_pinned_{0};
  std::atomic<bool> any_quota_{false};
  mutable std::mutex mutex_;  // It guards the rest.
  std::map<std::string, std::unique_ptr<Tenant>> tenants_;
  std::vector<Tenant*> with_quota_;
  double cluster_share_ = 0;  // of the cluster's DRAM that tenants with a quota use
};

}  // namespace kvstore
