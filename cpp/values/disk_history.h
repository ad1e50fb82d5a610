// DiskHistory lets masters detect a disk that was restored from an old snapshot. Each node process
// adds a random id to a history on the disk, and the masters remember the latest id.
//
// Restoring a disk snapshot must not bring deleted blocks back. For example:
//   1. An operator takes a snapshot of a disk.
//   2. A node starts, and saves a new random id on the disk and on the masters.
//   3. The node deletes a block, and stops.
//   4. The operator restores the snapshot. It lacks the new id, so the masters reject the disk.
//
// A snapshot may be taken while a node is running. To detect such a snapshot, the masters remember
// how far the disk's journal has advanced.
#pragma once

#include <algorithm>
#include <cstdint>
#include <vector>

namespace kvstore {

struct DiskPosition {
  // kEmptied marks a disk that was wiped at startup. The node removes this marker before it writes
  // new blocks.
  static constexpr uint64_t kEmptied = 0;
  uint64_t run = 0;  // `run` is a random id that the node writes to the disk each time it starts.
  // `number` is the sequence number of the last journal transaction that the node process wrote.
  uint64_t number = 0;
  bool operator==(const DiskPosition&) const = default;
  void fields(auto& c) { c(run)(number); }
};

struct DiskHistory {
  // A node adds a random id to its disk each time it starts. The disk holds at most this many ids.
  static constexpr uint32_t kRunsMax = 1024;
  // A disk's history is trimmed to this many entries. The older entries let a master recognize the
  // disk even if that master was restored from a backup.
  static constexpr uint32_t kRunsKept = 32;
  uint64_t disk = 0;  // `disk` is the disk's id, as returned by Tier::ids().
  // The list has one entry per node process that used the disk, oldest first. It is never empty.
  std::vector<DiskPosition> runs;
  // `membership_id` identifies the cluster that last used the disk (see master/member_records.h).
  uint64_t membership_id = 0;

  // Returns whether the disk is up to date, meaning that its journal has reached `position`. A
  // freshly wiped disk always passes this check, because it holds no stale blocks.
  bool includes(const DiskPosition& position) const {
    return std::ranges::any_of(runs, [&](const DiskPosition& own) {
      return own.run == DiskPosition::kEmptied ||
             (own.run == position.run && own.number >= position.number);
    });
  }
  void fields(auto& c) { c(disk).list(runs, kRunsMax)(membership_id); }
};

}  // namespace kvstore
