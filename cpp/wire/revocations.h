// The generation of each tenant's token, which a revocation raises. Generations never fall, so
// masters and nodes may pass them on in any order.
// Threads: any.
#pragma once

#include <atomic>
#include <cstdint>
#include <map>
#include <mutex>
#include <span>
#include <string>
#include <vector>

#include "wire/wire_operators.h"

namespace kvstore {

class Revocations {
 public:
  // A server that has just started cannot tell a revoked token from a valid one. It takes no
  // tenant's token until it has heard from its master, or has read its stored state.
  bool known() const { return known_.load(); }
  void set_known(bool known) { known_.store(known); }

  void merge(std::span<const wire::Revocation> revocations) {
    if (revocations.empty()) return;
    const std::lock_guard lock(mutex_);
    for (const auto& [tenant, generation] : revocations) {
      const auto at = generations_.find(tenant);
      const bool is_new = at == generations_.end();
      if (generation <= (is_new ? 0 : at->second)) continue;
      if (is_new && generations_.size() == wire::kTenantsMax) continue;  // No master stores more.
      generations_[tenant] = generation;
      changes_.fetch_add(1);
    }
  }
  uint32_t generation(const std::string& tenant) const {
    const std::lock_guard lock(mutex_);
    const auto at = generations_.find(tenant);
    return at == generations_.end() ? 0 : at->second;
  }
  // It is never zero, and rises with each change.
  uint64_t changes() const { return changes_.load(); }
  // Returns all of them, or none if nothing has changed since `seen`, which becomes now.
  std::vector<wire::Revocation> all_if_changed(uint64_t* seen) const {
    if (*seen == changes()) return {};
    const std::lock_guard lock(mutex_);
    *seen = changes();
    std::vector<wire::Revocation> all;
    all.reserve(generations_.size());
    for (const auto& [tenant, generation] : generations_) all.push_back({tenant, generation});
    return all;
  }

 private:
  std::atomic<bool> known_{true};
  std::atomic<uint64_t> changes_{1};  // It is written under mutex_.
  mutable std::mutex mutex_;
  std::map<std::string, uint32_t> generations_;  // guarded by mutex_
};

}  // namespace kvstore
