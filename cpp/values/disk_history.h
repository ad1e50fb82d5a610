// Tells a disk from a copy of it, which has the same id. Each process of a node in a cluster adds a
// *run* to the disk's journal, and the masters store the latest *position* that they have heard of:
//
//   1. A disk has the runs [a], and is copied.
//   2. A node starts on the original, which then has [a, b]. The masters store a position in b.
//   3. A removal reaches that node, and it stops.
//   4. A node starts on the copy, which then has [a, c]. It lacks that position, and is refused.
//
// A copy that was taken during b has that run, but a lower number in it.
#pragma once

#include <algorithm>
#include <cstdint>
#include <vector>

namespace kvstore {

struct DiskPosition {
  // This run stands for all earlier ones on a disk that has begun empty, until it takes blocks again.
  static constexpr uint64_t kEmptied = 0;
  uint64_t run = 0;     // It is random.
  uint64_t number = 0;  // of the journal's last transaction in that run
  bool operator==(const DiskPosition&) const = default;
  void fields(auto& c) { c(run)(number); }
};

struct DiskHistory {
  static constexpr uint32_t kRunsMax = 1024;  // Further runs count as part of the last one.
  static constexpr uint32_t kRunsKept = 32;   // These serve masters whose state was restored.
  uint64_t disk = 0;                          // as in Tier::ids()
  std::vector<DiskPosition> runs;             // They are oldest first, and never empty.
  uint64_t membership_id =
      0;  // An earlier process was a member of this roster (master/member_records.h).

  // Says whether the disk has every removal that it had at that position.
  bool includes(const DiskPosition& position) const {
    return std::ranges::any_of(runs, [&](const DiskPosition& own) {
      return own.run == DiskPosition::kEmptied ||
             (own.run == position.run && own.number >= position.number);
    });
  }
  void fields(auto& c) { c(disk).list(runs, kRunsMax)(membership_id); }
};

}  // namespace kvstore
