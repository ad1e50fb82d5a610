// AwaitedPins counts the persistent pins that an SSD or a kept pool has yet to restore toward their
// tenants' pin fraction, so that new pins cannot displace them.
// Threads: any.
#pragma once

#include "eviction/quotas.h"

namespace kvstore {

class AwaitedPins {
 public:
  using Bytes = std::map<const Namespace*, uint64_t>;

  // Replaces all counts. New pins never see less than both the old and the new count.
  void set(Quotas& quotas, const Bytes& awaited) {
    std::map<const Namespace*, Count> counts;
    for (const auto& [space, bytes] : awaited)
      counts[space] = {&quotas.tenant_of(*space), static_cast<int64_t>(bytes)};
    const std::lock_guard lock(mutex_);
    for (const auto& [space, count] : counts) count.tenant->awaited_pins.add(count.bytes);
    for (const auto& [space, count] : counts_) count.tenant->awaited_pins.add(-count.bytes);
    counts_ = std::move(counts);
  }

  void on_restored(const Namespace& space, uint64_t bytes) {
    const std::lock_guard lock(mutex_);
    const auto at = counts_.find(&space);
    if (at == counts_.end()) return;
    const int64_t less = std::min(at->second.bytes, static_cast<int64_t>(bytes));
    at->second.bytes -= less;
    at->second.tenant->awaited_pins.add(-less);
  }

 private:
  struct Count {
    Tenant* tenant = nullptr;
    int64_t bytes = 0;
  };
  std::mutex mutex_;
  std::map<const Namespace*, Count> counts_;
};

}  // namespace kvstore
