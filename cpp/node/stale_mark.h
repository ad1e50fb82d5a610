// Lets removals go on at a node whose journal cannot record them. The masters store one mark instead,
// which tells the node's next process to empty its disks (wire::Missed::kDisks).
//
//   1. A removal finds the journal late, and calls want().
//   2. The reports carry the mark, until a master has stored it. Removals then skip the journal.
//   3. The journal catches up, and member/restoration.h calls end(). Removals wait for it again.
//   4. Once it also has the removals that skipped it, the node tells the masters to erase the mark.
//
// Threads: any.
#pragma once

#include <atomic>

#include "values/system.h"
#include "values/types.h"

namespace kvstore {

class StaleMark {
 public:
  std::atomic<bool> is_possible{false};  // The node is a member of a durable roster.

  void want() {
    uint64_t none = 0;
    name_.compare_exchange_strong(none, random_id().low | 1);
  }
  uint64_t name() const { return name_.load(); }  // It is zero unless a mark is wanted.
  void on_stored(uint64_t name) { stored_.store(name); }
  bool is_stored() const { return stored_.load() == name(); }
  bool is_pending() const { return name() != 0 && !is_stored(); }
  uint64_t end() { return name_.exchange(0); }

 private:
  static constexpr uint64_t kNoName = 2;  // Names are odd.
  std::atomic<uint64_t> name_{0}, stored_{kNoName};
};

}  // namespace kvstore
