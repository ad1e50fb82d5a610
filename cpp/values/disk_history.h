// DiskHistory lets masters detect a disk that was restored from an old snapshot. Each node process
// adds a random id to a history on the disk, and the masters remember the latest id.
//
//   1. A snapshot of a disk is taken.
//   2. Node process B starts. Its id is recorded on the disk and by the masters.
//   3. B deletes a block, and stops.
//   4. The snapshot is restored. It lacks B's id, so the masters reject the disk, and the deleted
//      block cannot reappear.
//
// The masters also remember each disk's latest journal transaction number. This lets them detect a
// snapshot that was taken while the node was running.
#pragma once

#include <algorithm>
#include <cstdint>
#include <vector>

namespace kvstore {

struct DiskPosition {
  // This history entry tells the masters that the disk was emptied at startup, so it cannot hold
  // outdated blocks. It is removed before new blocks are written.
  static constexpr uint64_t kEmptied = 0;
  uint64_t run = 0;  // This random id identifies one node process that used the disk.
  // This is the number of the last journal transaction that the node process wrote.
  uint64_t number = 0;
  bool operator==(const DiskPosition&) const = default;
  void fields(auto& c) { c(run)(number); }
};

struct DiskHistory {
  // A disk's history stops growing at this many entries, one per node restart.
  static constexpr uint32_t kRunsMax = 1024;
  // Trimming a disk's history keeps this many entries, so that masters restored from an older
  // backup still recognize the disk.
  static constexpr uint32_t kRunsKept = 32;
  uint64_t disk = 0;  // `disk` is the disk's id, as returned by Tier::ids().
  // The list has one entry per node process that used the disk, oldest first. It is never empty.
  std::vector<DiskPosition> runs;
  // `membership_id` identifies the cluster membership list that the disk last joined
  // (master/member_records.h).
  uint64_t membership_id = 0;

  // Returns whether the disk's journal has reached `position`, which means that it contains all
  // block deletions up to that point.
  bool includes(const DiskPosition& position) const {
    return std::ranges::any_of(runs, [&](const DiskPosition& own) {
      return own.run == DiskPosition::kEmptied ||
             (own.run == position.run && own.number >= position.number);
    });
  }
  void fields(auto& c) { c(disk).list(runs, kRunsMax)(membership_id); }
};

}  // namespace kvstore
