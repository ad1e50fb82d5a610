// DiskHistory lets masters detect a disk that was restored from an old snapshot. Each node process
// adds a random id to a history on the disk, and the masters remember the latest id.
//
// Restoring a disk snapshot could bring deleted blocks back. For example:
//   1. An operator takes a snapshot of the disk.
//   2. A node starts. The disk and the masters record its new id.
//   3. The node deletes a block, and stops.
//   4. The operator restores the snapshot. It lacks the new id, so the masters reject the disk.
//
// A disk snapshot may also be taken while the node is running. To detect that such a snapshot is
// out of date, the masters remember how far the node has written the disk's journal.
#pragma once

#include <algorithm>
#include <cstdint>
#include <vector>

namespace kvstore {

struct DiskPosition {
  // A node that wipes a disk at startup records this special id on it. The id tells the masters
  // that the disk holds no outdated blocks. The node erases the id before it writes new blocks.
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
  // A node writes a new id to its disk at each start, and keeps this many recent ids. The older ids
  // let a master recognize the disk even after that master was restored from a backup.
  static constexpr uint32_t kRunsKept = 32;
  uint64_t disk = 0;  // `disk` is the disk's id, as returned by Tier::ids().
  // The list has one entry per node process that used the disk, oldest first. It is never empty.
  std::vector<DiskPosition> runs;
  // `membership_id` tells which cluster last used the disk. It is the random id of that cluster's
  // node list (master/member_records.h).
  uint64_t membership_id = 0;

  // Returns whether the disk is at least as new as the journal transaction `position`. An older
  // disk may still hold deleted blocks. A freshly wiped disk always passes.
  bool includes(const DiskPosition& position) const {
    return std::ranges::any_of(runs, [&](const DiskPosition& own) {
      return own.run == DiskPosition::kEmptied ||
             (own.run == position.run && own.number >= position.number);
    });
  }
  void fields(auto& c) { c(disk).list(runs, kRunsMax)(membership_id); }
};

}  // namespace kvstore
