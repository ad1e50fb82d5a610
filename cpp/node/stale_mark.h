// A node normally confirms a remove request only after writing it to the SSD's journal. If the
// journal is slow, the node asks the masters to mark its disks as stale instead. A node that
// restarts with this mark wipes its disks, so removed blocks cannot reappear.
//
// When the SSD's journal falls behind:
//   1. A remove request times out, and calls want().
//   2. A master marks the disks as stale. Requests stop waiting for the journal.
//   3. The journal catches up, and end() makes requests wait again.
//   4. Once all earlier requests are journaled, the masters erase the mark.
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
  // True if the masters have durable storage. They need it to remember that this node's disks may
  // still hold removed blocks.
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
  // `stored_` starts at 2 so that is_stored() starts out false: `name_` is always zero or odd.
  static constexpr uint64_t kNoName = 2;
  std::atomic<uint64_t> name_{0}, stored_{kNoName};
};

}  // namespace kvstore
