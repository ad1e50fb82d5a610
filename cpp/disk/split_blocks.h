// A large block that finds no gap of its size is *split* into fragments, which fill gaps in several
// regions of one disk. Each fragment has its own DiskPlace and its own line in the journal, so that
// regions are written, reused and compacted without regard to splits. The first fragment's DiskRef
// identifies the block.
//
// SplitBlocks records which fragments belong together. A block's fragments are added, used and erased
// together, and a restart drops a block unless the journal lists all of them. This file does no I/O.
// Threads: callers must hold the disk's mutex (regions.h).
#pragma once

#include <unordered_map>

#include "disk/reuse_order.h"

namespace kvstore {

// SplitRule says which blocks may be split on a disk, and which gaps they can use.
struct SplitRule {
  // Returns the size of the largest block that stays whole. Such blocks leave less than a twelfth of
  // a region unused.
  uint64_t whole_max() const { return disk_aligned(region_bytes / 12); }
  // A smaller gap is not worth a fragment's metadata and its separate read.
  uint64_t fragment_min() const { return region_bytes / 64; }
  // A block cannot count on all regions, because other writes keep some of them open.
  uint64_t regions_max() const { return num_regions * 3 / 4; }
  uint64_t block_max() const { return regions_max() * region_bytes; }
  // Returns the smallest gap that makes a region worth writing to for a block of this size.
  uint64_t gap_for(uint64_t block_bytes) const {
    if (block_bytes <= whole_max()) return block_bytes;
    return std::max(whole_max(), disk_aligned((block_bytes + regions_max() - 1) / regions_max()));
  }

  uint64_t region_bytes = 0, num_regions = 0;
};

class SplitBlocks {
 public:
  struct Fragment {
    uint64_t start = 0;  // This is the fragment's offset within the block.
    uint32_t length = 0;
    ReuseOrder::Block at;
  };
  struct Split {
    bool is_complete() const;

    uint64_t id = 0, length = 0;      // See RegionTable::Fragment.
    std::vector<Fragment> fragments;  // They are in the order of the block's bytes.
  };

  // Returns the block's number for DiskPlace::split, which is never 0. May throw bad_alloc.
  uint32_t add(Split split);
  Split& at(uint32_t number) { return splits_.at(number); }
  const Split& at(uint32_t number) const { return splits_.at(number); }
  void erase(uint32_t number) { splits_.erase(number); }
  RegionTable::Fragment describe(uint32_t number, ReuseOrder::Block fragment) const;

  // Adds a fragment that the journal lists, and returns its block's number.
  uint32_t restore(uint32_t region, const RegionTable::Line& line);
  // Returns the numbers of the restored blocks, including those that are incomplete.
  std::vector<uint32_t> end_restore();

 private:
  std::unordered_map<uint32_t, Split> splits_;
  uint32_t last_number_ = 0;
  std::map<uint64_t, uint32_t> restored_;  // This maps ids to numbers until end_restore().
};

}  // namespace kvstore
