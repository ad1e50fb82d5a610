// A removed block must not reappear after a restart. Normally, a remove request waits until it is
// recorded in the SSD's journal. If that takes too long, the node asks the masters to mark its
// disks as *stale*, which means "wipe them at the next restart".
//
// When the SSD's journal falls behind:
//   1. A remove request times out, and calls want().
//   2. A master marks the node's disks as stale. Requests stop waiting for the journal.
//   3. The journal catches up, and the node calls end(). Requests wait again.
//   4. Once all earlier requests are journaled, the masters clear the mark.
//
// This class only holds state. The code that talks to the masters is in member/restoration.h.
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
  // This placeholder must never equal `name_`. The value 2 is safe, because `name_` is zero or odd.
  static constexpr uint64_t kNoName = 2;
  std::atomic<uint64_t> name_{0}, stored_{kNoName};
};

}  // namespace kvstore
