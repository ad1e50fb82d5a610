// Keeps one disk's history (values/disk_history.h) as a line of its journal.
// Threads: any, after construction.
#pragma once

#include <mutex>

#include "disk/regions.h"
#include "values/disk_history.h"

namespace kvstore {

class DiskRuns {
 public:
  static constexpr const char* kMembershipKey = "member of";

  // `head` is that of the disk's journal, or null if the disk begins empty.
  DiskRuns(Regions& disk, const JournalTable* head);

  uint64_t membership_id() const { return membership_id_; }  // as in DiskHistory
  void begin_run();
  void wait_durable(Nanos deadline) const { disk_.wait_journaled(deadline); }
  // The masters have stored this run, and the disk is about to take blocks. Only the latest runs stay.
  void trim();
  // Returns the runs as far as they are durable. The last one has the journal's present number.
  std::vector<DiskPosition> durable() const;

 private:
  uint64_t write();  // Returns the number of its transaction. REQUIRES: mutex_ is held.

  Regions& disk_;
  const uint64_t membership_id_;
  mutable std::mutex mutex_;
  // Guarded by mutex_.
  std::vector<DiskPosition> runs_;
  uint64_t durable_at_ = 0;  // The last run is in the journal from this transaction on.
};

}  // namespace kvstore
