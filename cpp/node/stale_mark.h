// StaleMark lets clients remove blocks even while the node's SSD journal is too slow to record
// that. The masters then mark the node's disks as stale. If the node restarts while marked, it
// empties its disks, so that removed blocks cannot reappear (wire::Missed::kDisks).
//
//   1. A removal times out waiting for the journal, and calls want().
//   2. The node's reports carry the mark until a master has stored it. Removals then stop waiting
//      for the journal.
//   3. The journal catches up, and member/restoration.h calls end(). Removals wait for it again.
//   4. Once the journal also has the removals of step 2, the node asks the masters to erase the
//      mark.
//
// Threads: any.
#pragma once

#include <atomic>

#include "values/system.h"
#include "values/types.h"

namespace kvstore {

class StaleMark {
 public:
  // True if the masters keep durable records of the nodes, which they need in order to mark this
  // node's disks as stale.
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
  static constexpr uint64_t kNoName = 2;  // Real mark ids are odd, so 2 matches none of them.
  std::atomic<uint64_t> name_{0}, stored_{kNoName};
};

}  // namespace kvstore
