// A disk is divided into equal pieces, called regions. ReuseOrder chooses which blocks to evict,
// and which region receives new blocks next. The caller does the eviction.
//
// One disk region holds blocks of both active and finished conversations, and one missing block
// ends a prefix match. Blocks are therefore evicted individually, not a whole region at a time.
//
// Blocks on disk are marked for eviction in advance, in LRU order or by the active eviction plan. A
// marked block stays readable, and reading it removes the mark.
//
// New blocks go to the disk region where the most space is free or marked for eviction. Only that
// region's marked blocks are evicted.
//
// choose() is fast even on a large disk. It examines only a few disk regions, and takes logarithmic
// time.
//
// Threads: callers must hold the disk's mutex (regions.h).
#pragma once

#include <deque>
#include <map>
#include <tuple>

#include "disk/region.h"

namespace kvstore {

// On a full disk, 1/16 of the space is kept free or marked for eviction. A larger fraction would
// give longer sequential writes, and a smaller one would follow the LRU order more closely.
inline constexpr uint64_t kReclaimableShare = 16;

class ReuseOrder {
 public:
  ReuseOrder(std::vector<DiskRegion>& regions, uint64_t region_bytes);

  // ---- The disk reports its changes through these methods, none of which throws.
  struct Block {
    uint32_t region = 0, position = 0;
    bool operator==(const Block&) const = default;
  };
  void add(Block block);
  // Cancels any pending eviction of the block, and updates its last-access time and EvictionClass.
  void retain(Block block, Stamp used, EvictionClass eviction_class);
  void begin_eviction(Block block);
  void erase(Block block);
  // Allows choose() to pick this disk region for new blocks. `reclaimable_bytes` is the space in
  // the region that is free or marked for eviction.
  void offer(uint32_t region, uint64_t reclaimable_bytes);
  void withdraw(uint32_t region);

  // ---- choosing a region
  using Spaces = std::set<const std::string*>;
  struct Request {
    const Spaces& over_quota;  // The blocks of these namespaces are evicted first.
    std::optional<PlanTerms> plan;
    uint64_t block_bytes = 0;  // `block_bytes` is the size of the block that needs disk space.
    // `last_generation` is a logical clock, which ticks whenever a disk region is opened for
    // writing.
    uint64_t last_generation = 0;
    // A block that was accessed since this time may still be in use by a reader. Such a block is
    // not evicted to enforce a quota.
    Stamp in_use_since = UINT64_MAX;
  };
  std::optional<uint32_t> choose(const Request& request);
  // Returns whether a disk region has room for a block of this size. Blocks that are marked for
  // eviction count as free space.
  bool has_gap(uint32_t region, uint64_t bytes) const;
  // Makes room for `bytes` contiguous bytes in a disk region. It marks as few blocks as possible
  // for eviction.
  void force_gap(uint32_t region, uint64_t bytes);
  // Returns the oldest last-access time of any block not marked for eviction, or 0 if there is
  // none.
  Stamp oldest_use() const;
  std::string audit() const;

 private:
  // This struct is a block's entry in an LRU heap. A block leaves its heap when it is marked for
  // eviction.
  struct HeapEntry {
    Stamp stamp = 0;
    Block block;
  };
  using Heap = std::deque<HeapEntry>;
  using HeapKey = std::pair<const std::string*, EvictionClass>;
  class NextVictims;
  // Rank is the sort key that decides which disk region is reused next. The region with the most
  // reclaimable bytes comes first, and the older region wins a tie.
  struct Rank {
    bool offered = false;
    uint64_t reclaimable_bytes = 0, generation = 0;
    uint32_t region = 0;
    bool operator<(const Rank& other) const {
      return std::tie(other.offered, other.reclaimable_bytes, generation, region) <
             std::tie(offered, reclaimable_bytes, other.generation, other.region);
    }
  };

  DiskPlace& place_of(Block block) const { return regions_[block.region].places[block.position]; }
  void sift(Heap& heap, size_t index, HeapEntry moved);
  void leave_heap(const DiskPlace& place);
  void make_victim(Block block);
  void set_rank(uint32_t region, bool offered, uint64_t reclaimable_bytes);
  void add_reclaimable(uint32_t region, int64_t bytes);
  uint64_t most_reclaimable() const;
  std::optional<uint32_t> region_with_victims_over_quota(const Request& request);
  std::optional<uint32_t> region_over_quota(const Request& request);
  void choose_victims(const Request& request);
  uint32_t best_region(const Request& request) const;

  std::vector<DiskRegion>& regions_;
  const uint64_t region_bytes_;
  std::map<HeapKey, Heap> heaps_;  // An LRU heap is erased when its last block leaves.
  // For each namespace, this set lists the disk regions where its blocks were marked for eviction.
  // An entry can be out of date.
  std::set<std::pair<const std::string*, uint32_t>> with_victims_;
  // `ranks_` always has one element per disk region. An update reinserts the existing element, so
  // it never allocates memory.
  std::set<Rank> ranks_;
  std::vector<std::set<Rank>::iterator> rank_of_;  // rank_of_[r] is region r's entry in ranks_.
  uint64_t reclaimable_bytes_ = 0;  // `reclaimable_bytes_` is the total over all regions.
};

}  // namespace kvstore
