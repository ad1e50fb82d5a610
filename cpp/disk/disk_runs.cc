#include "disk/disk_runs.h"

#include <cstring>

#include "values/system.h"

namespace kvstore {
namespace {

constexpr const char* kHistoryKey = "history";

}  // namespace

// Loads the disk's history from its journal. The history lists the node processes that have used
// the disk, and the last journal transaction of each process.
DiskRuns::DiskRuns(Regions& disk, const JournalTable* head)
    : disk_(disk), membership_id_(head == nullptr ? 0 : journal_number(*head, kMembershipKey)) {
  if (head == nullptr) {
    runs_ = {{DiskPosition::kEmptied, 0}};
    // The masters must learn that this disk was emptied. Save that fact in the journal now, in case
    // the node exits before it can tell them.
    if (!disk.on()) write();
  } else if (const auto line = head->find(kHistoryKey);
             line != head->end() && line->second.size() >= sizeof(DiskPosition)) {
    runs_.resize(
        std::min<size_t>(line->second.size() / sizeof(DiskPosition), DiskHistory::kRunsMax));
    memcpy(static_cast<void*>(runs_.data()), line->second.data(),
           runs_.size() * sizeof(DiskPosition));
    runs_.back().number = journal_number(*head, "number");
  }
}

void DiskRuns::begin_run() {
  const std::lock_guard lock(mutex_);
  if (runs_.size() == DiskHistory::kRunsMax) return;
  runs_.push_back({random_id().low | 1, 0});
  history_transaction_ = write();
}

void DiskRuns::trim() {
  const std::lock_guard lock(mutex_);
  const size_t before = runs_.size();
  while (runs_.size() > DiskHistory::kRunsKept ||
         (runs_.size() > 1 && runs_.front().run == DiskPosition::kEmptied))
    runs_.erase(runs_.begin());
  if (runs_.size() < before) write();
}

std::vector<DiskPosition> DiskRuns::durable() const {
  const std::lock_guard lock(mutex_);
  std::vector<DiskPosition> runs = runs_;
  if (const uint64_t number = disk_.last_journaled(); number < history_transaction_) {
    runs.pop_back();
  } else if (!runs.empty()) {
    runs.back().number = number;
  }
  return runs;
}

uint64_t DiskRuns::write() {
  return disk_.note(kHistoryKey, {reinterpret_cast<const char*>(runs_.data()),
                                  runs_.size() * sizeof(DiskPosition)});
}

}  // namespace kvstore
