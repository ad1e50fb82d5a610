// DiskRuns keeps a list of the node processes ("runs") that have used a disk. Masters check the
// list to detect a disk that was restored from an old snapshot (values/disk_history.h).
// Threads: the class is thread-safe.
#pragma once

#include <mutex>

#include "disk/regions.h"
#include "values/disk_history.h"

namespace kvstore {

class DiskRuns {
 public:
  static constexpr const char* kMembershipKey = "member of";

  // `head` holds the journal entries that describe the disk as a whole. It is null if the disk
  // starts empty.
  DiskRuns(Regions& disk, const JournalTable* head);

  // Returns the id of the cluster membership list that this disk last joined, or 0 if there is
  // none.
  uint64_t membership_id() const { return membership_id_; }
  void begin_run();
  void wait_durable(Nanos deadline) const { disk_.wait_journaled(deadline); }
  // Drops the oldest entries from the disk's history. Call it after the node has registered with
  // the masters, and before any block is written.
  void trim();
  // Returns the disk's history, leaving out anything that is not yet durable in the journal.
  std::vector<DiskPosition> durable() const;

 private:
  // Queues a journal write of the disk's history, and returns the number of that transaction.
  // REQUIRES: mutex_ is held.
  uint64_t write();

  Regions& disk_;
  const uint64_t membership_id_;
  mutable std::mutex mutex_;
  // mutex_ guards the members below.
  std::vector<DiskPosition> runs_;
  // The disk's history includes this process once this journal transaction is durable.
  uint64_t durable_at_ = 0;
};

}  // namespace kvstore
