// StaleMark keeps a slow SSD journal from delaying block removals. Instead of waiting for the
// journal, the node asks the masters to mark its disks as stale. A node that restarts with this
// mark wipes its disks, so removed blocks cannot reappear (wire::Missed::kDisks).
//
//   1. A block removal times out waiting for the SSD journal, and calls want().
//   2. A master marks the node's disks as stale. Removals now skip the wait.
//   3. The journal catches up, and member/restoration.h calls end(). Removals wait again.
//   4. Once all earlier removals are journaled, the node asks the masters to erase the mark.
//
// Threads: any.
#pragma once

#include <atomic>

#include "values/system.h"
#include "values/types.h"

namespace kvstore {

class StaleMark {
 public:
  // True if the masters have durable storage, without which they cannot mark disks as stale.
  std::atomic<bool> is_possible{false};

  void want() {
    uint64_t none = 0;
    name_.compare_exchange_strong(none, random_id().low | 1);
  }
  // Returns the mark's random id, or zero if no mark is requested.
  uint64_t name() const { return name_.load(); }
  void on_stored(uint64_t name) { stored_.store(name); }
  bool is_stored() const { return stored_.load() == name(); }
  bool is_pending() const { return name() != 0 && !is_stored(); }
  uint64_t end() { return name_.exchange(0); }

 private:
  // This value means "no mark". It cannot match a real id, because those are odd.
  static constexpr uint64_t kNoName = 2;
  std::atomic<uint64_t> name_{0}, stored_{kNoName};
};

}  // namespace kvstore
