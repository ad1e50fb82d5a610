// The namespaces and part sizes that a node knows. Neither is ever forgotten; versions only grow.
// Threads: any. Its mutex may be taken inside a stripe's.
#pragma once

#include <atomic>
#include <map>
#include <memory>
#include <mutex>
#include <optional>

#include "values/causes.h"

namespace kvstore {

class Tenant;
class Tier;
using NamespaceId = uint32_t;
// It is apart from the namespace, since one model cut for another number of ranks has other parts.
using PartSizeId = uint16_t;
inline constexpr unsigned kPartSizeBits = 10;
inline constexpr uint32_t kNamespacesMax = 1U << (32 - kPartSizeBits);

struct Namespace {
  NamespaceId id = 0;
  std::string digest;
  uint64_t seed = 0;  // of the digest (values/causes.h)
  std::atomic<uint32_t> version{1};
  mutable std::atomic<int64_t> blocks{0}, bytes{0}, pinned_bytes{0}, ssd_bytes{0};
  mutable std::atomic<uint64_t> read_bytes{0}, put_bytes{0}, dram_evictions{0}, ssd_evictions{0};
  mutable std::atomic<bool> watched{false};  // (watches.h)
  std::atomic<Tenant*> tenant{nullptr};      // It is null until bind().
  std::string model;                         // It is constant once there is a tenant.
};

class NamespaceRegistry {
 public:
  explicit NamespaceRegistry(Tier* tier) : tier_(tier) { part_bytes_[0].store(kOpaquePartBytes); }
  Namespace* open(const std::string& digest);  // Returns null if there are kNamespacesMax already.
  Namespace* find(const std::string& digest) const;
  const Namespace* with_seed(uint64_t seed) const;
  Namespace& at(NamespaceId id) const;
  std::vector<const Namespace*> all() const;  // by id
  // Returns all namespaces if one is new or was cleared since `*seen`, and updates that.
  std::vector<const Namespace*> all_if_changed(uint64_t* seen) const;
  // Raises the version by one, or to `to` if that is not zero. Returns 0 if it is that new already.
  uint32_t raise_version(Namespace& space, uint32_t to);
  void bind(Namespace& space, Tenant& tenant, const std::string& model);  // The first call counts.
  std::optional<PartSizeId> part_size(uint64_t part_bytes);  // It fails if too many are in use.
  uint64_t part_bytes(PartSizeId id) const {
    return part_bytes_[id].load(std::memory_order_relaxed);
  }

 private:
  Tier* const tier_;                                                     // It may be null.
  std::array<std::atomic<uint64_t>, 1U << kPartSizeBits> part_bytes_{};  // set under mutex_
  std::atomic<uint64_t> num_changes_{0};
  mutable std::mutex mutex_;  // It guards the rest.
  std::vector<std::unique_ptr<Namespace>> by_id_;
  std::map<std::string, Namespace*> by_digest_;
  std::map<uint64_t, const Namespace*> by_seed_;
};

}  // namespace kvstore
