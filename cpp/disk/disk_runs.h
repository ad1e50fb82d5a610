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

  // `head` is the disk's metadata from its journal. Pass null for a disk that starts empty.
  DiskRuns(Regions& disk, const JournalTable* head);

  // Returns the id of the cluster that this disk belonged to before the restart, or 0 if there is
  // none (see master/member_records.h).
  uint64_t membership_id() const { return membership_id_; }
  void begin_run();
  void wait_durable(Nanos deadline) const { disk_.wait_journaled(deadline); }
  // Drops the oldest entries of the disk's history, and any "this disk was emptied" entry.
  // REQUIRES: the masters have checked the history, and this process has written no blocks yet.
  void trim();
  // Returns the disk's history, leaving out anything that is not yet durable in the journal.
  std::vector<DiskPosition> durable() const;

 private:
  // Queues a write of `runs_` to the journal, and returns the transaction's sequence number.
  // REQUIRES: mutex_ is held.
  uint64_t write();

  Regions& disk_;
  const uint64_t membership_id_;
  mutable std::mutex mutex_;
  // mutex_ guards the members below.
  std::vector<DiskPosition> runs_;
  // `history_transaction_` identifies the journal transaction that adds this process to the disk's
  // history.
  uint64_t history_transaction_ = 0;
};

}  // namespace kvstore
