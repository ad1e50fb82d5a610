// This thread-safe class counts how often each tenant's token has been revoked. The count is called
// the token's generation. It only grows, so updates may arrive in any order.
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
  // Returns whether the server has loaded the list of revoked tokens, from a master or from
  // persistent state. Until it has, the server rejects all tenant tokens.
  bool known() const { return known_.load(); }
  void set_known(bool known) { known_.store(known); }

  void merge(std::span<const wire::Revocation> revocations) {
    if (revocations.empty()) return;
    const std::lock_guard lock(mutex_);
    for (const auto& [tenant, generation] : revocations) {
      const auto at = generations_.find(tenant);
      const bool is_new = at == generations_.end();
      if (generation <= (is_new ? 0 : at->second)) continue;
      // Limit the size of this map. Masters enforce the same limit, so valid input always fits.
      if (is_new && generations_.size() == wire::kTenantsMax) continue;
      generations_[tenant] = generation;
      changes_.fetch_add(1);
    }
  }
  uint32_t generation(const std::string& tenant) const {
    const std::lock_guard lock(mutex_);
    const auto at = generations_.find(tenant);
    return at == generations_.end() ? 0 : at->second;
  }
  // Returns a counter that starts at 1, and rises whenever a new token revocation is recorded.
  uint64_t changes() const { return changes_.load(); }
  // Returns the full list of token revocations if it has changed since the caller's last call.
  // Otherwise returns an empty list. The caller keeps `*seen` between calls.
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
  std::atomic<uint64_t> changes_{1};  // Writers must hold mutex_.
  mutable std::mutex mutex_;
  std::map<std::string, uint32_t> generations_;  // Guarded by mutex_.
};

}  // namespace kvstore
