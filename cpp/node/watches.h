// A session can watch a namespace for changes. For each such session, the Watches class collects
// the keys of the blocks that were added, dropped or moved between tiers.
// Threads: any. A caller may hold a block table lock while taking mutex_.
#pragma once

#include <utility>

#include "stripes/namespaces.h"

namespace kvstore {

class Watches {
 public:
  struct Changes {
    bool resync = true;  // True if changes were lost, so that any key may have changed.
    std::vector<BlockKey> keys;
  };
  // Starts collecting a namespace's changed keys in the returned object. Destroy the object to
  // stop. Returns null if the namespace has too many watchers.
  std::shared_ptr<Changes> begin(const Namespace& space) {
    auto changes = std::make_shared<Changes>();
    const std::lock_guard lock(mutex_);
    auto& all = by_namespace_[space.id];
    std::erase_if(all, [](const auto& each) { return each.expired(); });
    if (all.size() == kWatchesMax) return nullptr;
    all.push_back(changes);
    space.watched.store(true);
    return changes;
  }
  // Returns the changes since the last call. If the argument is null, the result has `resync` set.
  Changes take(Changes* changes) {
    const std::lock_guard lock(mutex_);
    return changes == nullptr ? Changes{} : std::exchange(*changes, {false, {}});
  }

  void add(const Namespace& space, const BlockKey& key) {
    if (!space.watched.load(std::memory_order_relaxed)) return;
    const std::lock_guard lock(mutex_);
    bool any = false;
    for (const auto& each : by_namespace_.at(space.id)) {
      const auto changes = each.lock();
      any |= changes != nullptr;
      if (changes == nullptr || changes->resync) continue;
      try {
        changes->keys.push_back(key);
      } catch (const std::bad_alloc&) {
        *changes = {};
      }
      if (changes->keys.size() > kBatchBlocksMax) *changes = {};
    }
    space.watched.store(any);
  }
  void lose_all() {
    const std::lock_guard lock(mutex_);
    for (const auto& [id, all] : by_namespace_) {
      for (const auto& each : all) {
        if (const auto changes = each.lock()) *changes = {};
      }
    }
  }

 private:
  static constexpr size_t kWatchesMax = 64;
  std::mutex mutex_;  // Guards by_namespace_ and every Changes object in it.
  std::map<NamespaceId, std::vector<std::weak_ptr<Changes>>> by_namespace_;
};

}  // namespace kvstore
