// DiskHistory lets masters detect an outdated copy of a disk, such as a restored snapshot. Each
// time a node starts, it appends a random "run" id to the disk's journal. The masters remember each
// disk's "position": its latest run id and journal transaction number. For example:
//
//   1. A disk is copied. Its history lists one node process, A.
//   2. Process B starts on the original disk, and the masters record that B has used it.
//   3. B deletes a block, and stops.
//   4. Process C starts on the copy. The copy's history lacks B, so the masters reject it, and the
//      deleted block cannot reappear.
//
// A disk copy made while a node was running is detected too, because its journal ends at a lower
// transaction number than the masters have recorded.
#pragma once

#include <algorithm>
#include <cstdint>
#include <vector>

namespace kvstore {

struct DiskPosition {
  // This special history entry means that the disk was emptied at startup. An empty disk cannot
  // hold outdated blocks, so the masters always accept it. The entry is removed before new blocks
  // are written.
  static constexpr uint64_t kEmptied = 0;
  uint64_t run = 0;  // This random id identifies one node process that used the disk.
  // This is the number of the last journal transaction that the node process wrote.
  uint64_t number = 0;
  bool operator==(const DiskPosition&) const = default;
  void fields(auto& c) { c(run)(number); }
};

struct DiskHistory {
  // A disk's history lists at most this many node processes. Later ones share the last entry.
  static constexpr uint32_t kRunsMax = 1024;
  // When a disk's history is trimmed, this many recent entries are kept. Masters that were restored
  // from a backup know only an older entry, and would otherwise reject the disk.
  static constexpr uint32_t kRunsKept = 32;
  uint64_t disk = 0;  // `disk` is the disk's id, as returned by Tier::ids().
  // The list has one entry per node process that used the disk, oldest first. It is never empty.
  std::vector<DiskPosition> runs;
  // This id identifies the masters' member list in which the disk was last registered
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
