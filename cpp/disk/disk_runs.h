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

  // `head` holds the journal's disk-wide entries, or is null if the disk starts empty.
  DiskRuns(Regions& disk, const JournalTable* head);

  // Returns the id of the cluster membership that last recorded this disk, or 0 if none has.
  uint64_t membership_id() const { return membership_id_; }
  void begin_run();
  void wait_durable(Nanos deadline) const { disk_.wait_journaled(deadline); }
  // Drops all but the latest runs from the history. Call it once the masters have stored the
  // current run, and before the disk accepts blocks.
  void trim();
  // Returns the runs that are durable in the journal. The current run carries the number of the
  // latest durable transaction.
  std::vector<DiskPosition> durable() const;

 private:
  // Queues the history for the journal, and returns its transaction number.
  // REQUIRES: mutex_ is held.
  uint64_t write();

  Regions& disk_;
  const uint64_t membership_id_;
  mutable std::mutex mutex_;
  // mutex_ guards the members below.
  std::vector<DiskPosition> runs_;
  uint64_t durable_at_ = 0;  // The journal transaction with this number records the current run.
};

}  // namespace kvstore
