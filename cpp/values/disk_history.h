// DiskHistory lets masters detect a disk that was restored from an old snapshot. Each node process
// adds a random id to a history on the disk, and the masters remember the latest id.
//
// Restoring a disk snapshot could bring deleted blocks back. For example:
//   1. An operator takes a snapshot of the disk.
//   2. A node starts. The disk and the masters record its new id.
//   3. The node deletes a block, and stops.
//   4. The operator restores the snapshot. It lacks the new id, so the masters reject the disk.
//
// The masters also remember the latest position of the disk's journal. This lets them detect an old
// snapshot even if it was taken while the node was running.
#pragma once

#include <algorithm>
#include <cstdint>
#include <vector>

namespace kvstore {

struct DiskPosition {
  // This special id tells the masters that the disk was wiped at startup, and so holds no outdated
  // blocks. The node erases the id before it writes new blocks.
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
  // A disk keeps the ids of this many recent node processes. If a master is restored from a backup,
  // it needs the older ids to recognize the disk.
  static constexpr uint32_t kRunsKept = 32;
  uint64_t disk = 0;  // `disk` is the disk's id, as returned by Tier::ids().
  // The list has one entry per node process that used the disk, oldest first. It is never empty.
  std::vector<DiskPosition> runs;
  // `membership_id` tells which cluster last used the disk. It is the random id of that cluster's
  // node list (master/member_records.h).
  uint64_t membership_id = 0;

  // Returns true if the disk's journal has reached `position`, or if the disk was just wiped.
  // Otherwise the disk is out of date, and may still hold deleted blocks.
  bool includes(const DiskPosition& position) const {
    return std::ranges::any_of(runs, [&](const DiskPosition& own) {
      return own.run == DiskPosition::kEmptied ||
             (own.run == position.run && own.number >= position.number);
    });
  }
  void fields(auto& c) { c(disk).list(runs, kRunsMax)(membership_id); }
};

}  // namespace kvstore
