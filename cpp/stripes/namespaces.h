// NamespaceRegistry owns a node's namespaces. Nothing is ever removed from it, so the pointers and
// ids that it returns stay valid. A namespace's version only increases.
//
// All methods are thread-safe. Lock order: take a block table lock before the registry's mutex.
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
// A block is split into parts, each with its own checksum. A PartSizeId is a short id for the size
// of those parts. Engines with different numbers of ranks may use different sizes in one namespace.
using PartSizeId = uint16_t;
inline constexpr unsigned kPartSizeBits = 10;
inline constexpr uint32_t kNamespacesMax = 1U << (32 - kPartSizeBits);

struct Namespace {
  NamespaceId id = 0;
  std::string digest;
  // `seed` is a hash of the namespace's digest. It is mixed into block fingerprints
  // (values/causes.h).
  uint64_t seed = 0;
  std::atomic<uint32_t> version{1};
  mutable std::atomic<int64_t> blocks{0}, bytes{0}, pinned_bytes{0}, ssd_bytes{0};
  mutable std::atomic<uint64_t> read_bytes{0}, put_bytes{0}, dram_evictions{0}, ssd_evictions{0};
  // True if a client has subscribed to changes in this namespace (node/watches.h).
  mutable std::atomic<bool> watched{false};
  // NamespaceRegistry::in_use() returns the namespace while `is_listed` is true. The registry's mutex
  // guards `empty_since`, which is kNever while the namespace has blocks.
  mutable std::atomic<bool> is_listed{false};
  mutable Nanos empty_since = kNever;
  // `tenant` is null until NamespaceRegistry::bind() sets it.
  std::atomic<Tenant*> tenant{nullptr};
  std::string model;  // `model` never changes after `tenant` has been set.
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
  // Returns the namespaces that have blocks, or were opened or had blocks in the last seconds.
  // Periodic work uses this list, so that ended namespaces cost it no time.
  std::vector<const Namespace*> in_use() const;
  // Call this after adding to the namespace's `blocks` or `ssd_bytes`. It never throws.
  void note_use(const Namespace& space) const {
    if (space.is_listed.load()) return;
    const std::lock_guard lock(mutex_);
    list(space);
  }
  // Returns all namespaces if any has been created or cleared since the last call. Otherwise
  // returns an empty list. Pass the same `seen` variable to every call.
  std::vector<const Namespace*> all_if_changed(uint64_t* seen) const;
  // Increases the namespace's version, and returns the new value. `to` is the target version, and
  // zero means the next one. Returns 0 if the target had already been reached.
  uint32_t raise_version(Namespace& space, uint32_t to);
  // Sets the namespace's tenant and model. Only the first call has an effect.
  void bind(Namespace& space, Tenant& tenant, const std::string& model);
  // Returns a small id for `part_bytes`, the number of bytes per checksum. Returns nullopt if the
  // node has run out of ids.
  std::optional<PartSizeId> part_size(uint64_t part_bytes);
  uint64_t part_bytes(PartSizeId id) const {
    return part_bytes_[id].load(std::memory_order_relaxed);
  }

 private:
  void list(const Namespace& space) const;  // REQUIRES: mutex_ is held.

  Tier* const tier_;  // `tier_` is null if the node has no SSD.
  // This array maps a PartSizeId to a size in bytes. Writers hold mutex_, but readers need no lock.
  std::array<std::atomic<uint64_t>, 1U << kPartSizeBits> part_bytes_{};
  std::atomic<uint64_t> num_changes_{0};
  mutable std::mutex mutex_;  // Guards the members below.
  std::vector<std::unique_ptr<Namespace>> by_id_;
  mutable std::vector<const Namespace*> in_use_;  // Its capacity covers all namespaces.
  std::map<std::string, Namespace*> by_digest_;
  std::map<uint64_t, const Namespace*> by_seed_;
};

}  // namespace kvstore
