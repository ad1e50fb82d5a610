// DiskRuns records in a disk's journal which node processes ("runs") have used the disk. Masters
// use this history to detect an outdated copy of a disk (values/disk_history.h).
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

  // Returns the id of the masters' member list in which this disk was last registered, or 0.
  uint64_t membership_id() const { return membership_id_; }
  void begin_run();
  void wait_durable(Nanos deadline) const { disk_.wait_journaled(deadline); }
  // Drops the oldest node processes from the disk's history. Call it after the masters have
  // recorded the current process, and before the disk accepts blocks.
  void trim();
  // Returns the part of the disk's history that is durable, with one entry per node process. The
  // entry for the current process holds the number of the last durable journal transaction.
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
  // This is the number of the journal transaction that adds the current process to the history.
  uint64_t durable_at_ = 0;
};

}  // namespace kvstore
