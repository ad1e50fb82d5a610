// A removed block must not reappear after a restart, so each removal waits for the SSD's journal.
// If the journal is too slow, the node has the masters mark its disks as *stale* instead. Stale
// disks are wiped when the node restarts.
//
// When the SSD's journal falls behind:
//   1. A removal times out while waiting for the journal, and calls want().
//   2. A master marks the disks as stale. Removals no longer wait.
//   3. The journal catches up. After end(), removals wait again.
//   4. Once all earlier removals are journaled, the masters unmark the disks.
//
// member/restoration.h sends the requests to mark and unmark the disks (wire::Missed::kDisks).
//
// Threads: any.
#pragma once

#include <atomic>

#include "values/system.h"
#include "values/types.h"

namespace kvstore {

class StaleMark {
 public:
  // True if the masters can mark this node's disks as stale. They need durable storage for that.
  std::atomic<bool> is_possible{false};

  void want() {
    uint64_t none = 0;
    name_.compare_exchange_strong(none, random_id().low | 1);
  }
  // Returns the random id of the current request to mark the disks as stale, or 0 if there is none.
  uint64_t name() const { return name_.load(); }
  void on_stored(uint64_t name) { stored_.store(name); }
  bool is_stored() const { return stored_.load() == name(); }
  bool is_pending() const { return name() != 0 && !is_stored(); }
  uint64_t end() { return name_.exchange(0); }

 private:
  // `name_` is always zero or odd, so it never equals this value.
  static constexpr uint64_t kNoName = 2;
  std::atomic<uint64_t> name_{0}, stored_{kNoName};
};

}  // namespace kvstore
