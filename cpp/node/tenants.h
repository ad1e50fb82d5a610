// What each tenant has on this node, and how near it is to its quota in the cluster.
//
// The master's sums are a tenth of a second old, and a fast writer fills much in that time. So a
// node assumes that the others have changed as it has, in proportion to their memory.
// Threads: any. The mutexes here are the innermost.
#pragma once

#include <atomic>
#include <map>
#include <memory>
#include <mutex>
#include <optional>
#include <set>
#include <span>
#include <string>
#include <utility>
#include <vector>

#include "node/policy.h"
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
  // Until this batch its puts count as beyond its quota: its share dips while one is under way.
  std::atomic<uint64_t> beyond_until{0};

  // Its blocks in DRAM, by the stamp that each had when it was listed. A use does not move a block
  // here, so that reads cost nothing; eviction lists it anew when it meets it.
  using Listed = std::pair<Stamp, EntryRef>;
  void list(Listed block);
  void unlist(Listed block);
  std::optional<Listed> oldest() const;

 private:
  mutable std::mutex mutex_;
  std::set<Listed> by_age_;  // guarded by mutex_
};

class Tenants {
 public:
  Tenant& named(const std::string& name);  // It lives as long as this.
  Tenant& nobody() { return nobody_; }     // It has the blocks without a tenant, and lists none.

  using Uses = std::map<std::string, wire::Use>;
  // `told`: what this node had told the master when that summed up.
  void set_quotas(std::span<const wire::Quota> quotas, const Uses& told, uint64_t node_bytes,
                  uint64_t cluster_bytes);
  // Those with blocks in DRAM that use at least this share of their quota, the furthest first.
  std::vector<Tenant*> beyond(double share) const;
  // What all tenants with a DRAM quota have: bytes here, and the share of the cluster's memory.
  std::pair<int64_t, double> within_quotas() const;

 private:
  Tenant nobody_{""};
  std::atomic<bool> any_quota_{false};
  mutable std::mutex mutex_;
  // Guarded by mutex_.
  std::map<std::string, std::unique_ptr<Tenant>> tenants_;
  std::vector<Tenant*> with_quota_;
  double cluster_share_ = 0;
};

}  // namespace kvstore
