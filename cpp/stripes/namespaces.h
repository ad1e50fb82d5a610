// NamespaceRegistry owns a node's namespaces. It also assigns a small id to each part size, which
// is the number of bytes that one checksum covers. Nothing is ever unregistered, so pointers and
// ids stay valid. A namespace's version only increases.
// Threads: any. The registry's mutex may be taken while a stripe is locked.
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
// A PartSizeId identifies how many bytes of a block each checksum covers. That size depends on the
// number of ranks, so it can vary within a namespace.
using PartSizeId = uint16_t;
inline constexpr unsigned kPartSizeBits = 10;
inline constexpr uint32_t kNamespacesMax = 1U << (32 - kPartSizeBits);

struct Namespace {
  NamespaceId id = 0;
  std::string digest;
  uint64_t seed = 0;  // The seed is a hash of `digest` (values/causes.h).
  std::atomic<uint32_t> version{1};
  mutable std::atomic<int64_t> blocks{0}, bytes{0}, pinned_bytes{0}, ssd_bytes{0};
  mutable std::atomic<uint64_t> read_bytes{0}, put_bytes{0}, dram_evictions{0}, ssd_evictions{0};
  // True if a session watches this namespace for changes (node/watches.h).
  mutable std::atomic<bool> watched{false};
  std::atomic<Tenant*> tenant{nullptr};  // The tenant is null until NamespaceRegistry::bind().
  std::string model;                     // The model name is constant once `tenant` is set.
};

class NamespaceRegistry {
 public:
  explicit NamespaceRegistry(Tier* tier) : tier_(tier) { part_bytes_[0].store(kOpaquePartBytes); }
  // Finds or creates a namespace. Returns null if a new one would exceed kNamespacesMax.
  Namespace* open(const std::string& digest);
  Namespace* find(const std::string& digest) const;
  const Namespace* with_seed(uint64_t seed) const;
  Namespace& at(NamespaceId id) const;
  std::vector<const Namespace*> all() const;  // Returns the namespaces in order of id.
  // Returns all namespaces if any was created or cleared since the caller's last call, and none
  // otherwise. `*seen` carries the change counter from one call to the next.
  std::vector<const Namespace*> all_if_changed(uint64_t* seen) const;
  // Raises the namespace's version to `to`, or by one if `to` is zero. Returns the new version, or
  // 0 if the version was already at least `to`.
  uint32_t raise_version(Namespace& space, uint32_t to);
  // Sets the namespace's tenant and model. Only the first call has an effect.
  void bind(Namespace& space, Tenant& tenant, const std::string& model);
  // Returns the id for this part size, or nullopt if the size is new and all ids are taken.
  std::optional<PartSizeId> part_size(uint64_t part_bytes);
  uint64_t part_bytes(PartSizeId id) const {
    return part_bytes_[id].load(std::memory_order_relaxed);
  }

 private:
  Tier* const tier_;  // The pointer is null on a node without an SSD tier.
  // The part sizes are written under mutex_ and read without it.
  std::array<std::atomic<uint64_t>, 1U << kPartSizeBits> part_bytes_{};
  std::atomic<uint64_t> num_changes_{0};
  mutable std::mutex mutex_;  // Guards the members below.
  std::vector<std::unique_ptr<Namespace>> by_id_;
  std::map<std::string, Namespace*> by_digest_;
  std::map<uint64_t, const Namespace*> by_seed_;
};

}  // namespace kvstore
