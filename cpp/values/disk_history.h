// DiskHistory lets masters detect an outdated copy of a disk, which has the same id as the
// original. Each node process adds a "run" to the disk's journal. The masters store the latest
// reported position, which is a run and a transaction number. For example:
//
//   1. A disk with the runs [a] is copied.
//   2. A node starts on the original, which then has [a, b]. The masters store a position in b.
//   3. The node removes a block, and stops.
//   4. A node starts on the copy, which then has [a, c]. The copy lacks the stored position, so the
//      masters refuse it, and the removed block cannot reappear.
//
// A copy taken during run b is detected by its lower transaction number in that run.
#pragma once

#include <algorithm>
#include <cstdint>
#include <vector>

namespace kvstore {

struct DiskPosition {
  // This special run id marks a disk that started empty. Such a disk has no outdated blocks, so it
  // matches any stored position. The mark is dropped before the disk accepts blocks.
  static constexpr uint64_t kEmptied = 0;
  uint64_t run = 0;     // This random id identifies one node process that used the disk.
  uint64_t number = 0;  // `number` is the number of the run's last journal transaction.
  bool operator==(const DiskPosition&) const = default;
  void fields(auto& c) { c(run)(number); }
};

struct DiskHistory {
  // Once a history has this many runs, further node processes extend the last run.
  static constexpr uint32_t kRunsMax = 1024;
  // Trimming keeps this many runs, so that masters restored from an older backup still accept the
  // disk.
  static constexpr uint32_t kRunsKept = 32;
  uint64_t disk = 0;               // `disk` is the disk's id, as returned by Tier::ids().
  std::vector<DiskPosition> runs;  // The list is never empty, and starts with the oldest run.
  // `membership_id` identifies the cluster membership that an earlier process on this disk belonged
  // to (master/member_records.h).
  uint64_t membership_id = 0;

  // Returns whether the disk has reached `position`, and so has recorded all removals up to it.
  bool includes(const DiskPosition& position) const {
    return std::ranges::any_of(runs, [&](const DiskPosition& own) {
      return own.run == DiskPosition::kEmptied ||
             (own.run == position.run && own.number >= position.number);
    });
  }
  void fields(auto& c) { c(disk).list(runs, kRunsMax)(membership_id); }
};

}  // namespace kvstore
