// ReuseOrder chooses which blocks to evict from a disk, and which region to reuse next. The caller
// does the eviction.
//
// Evicting whole regions would cost hits: a region mixes active and finished conversations, and one
// missing block ends a prefix match. Victims are therefore chosen block by block:
//
//   1. Blocks are marked for eviction in the same order as in DRAM, until marked blocks and free
//      space make up 1/16 of the disk. A marked block (a "victim") is still readable, and an access
//      unmarks it.
//   2. The region with the most marked and free bytes is reused. Only its marked blocks are
//      evicted.
//
// Choosing a region examines the blocks of only a few regions, and takes time logarithmic in the
// disk's size.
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
  };
  void add(Block block);
  // Updates the block's last-access time and eviction hint, and cancels any pending eviction.
  void retain(Block block, Stamp used, EvictionClass eviction_class);
  void erase(Block block);
  // Makes a region a candidate for choose(). `reclaimable_bytes` is its free space plus the size of
  // its blocks that are marked for eviction.
  void offer(uint32_t region, uint64_t reclaimable_bytes);
  void withdraw(uint32_t region);

  // ---- choosing a region
  using Spaces = std::set<const std::string*>;
  struct Request {
    const Spaces& over_quota;  // The blocks of these namespaces are evicted first.
    std::optional<PlanTerms> plan;
    uint64_t block_bytes = 0;  // The region should have a gap for a block of this size.
    // A region is protected from eviction until this counter reaches its `protected_until`.
    uint64_t last_generation = 0;
    // Quota enforcement skips blocks accessed since this time, because a read may still need them.
    Stamp in_use_since = UINT64_MAX;
  };
  std::optional<uint32_t> choose(const Request& request);
  // Returns whether a block of this size will fit into the region after its pending evictions.
  bool has_gap(uint32_t region, uint64_t bytes) const;
  // Opens a contiguous gap of the given size, by marking as few blocks as possible for eviction.
  void force_gap(uint32_t region, uint64_t bytes);
  // Returns the oldest last-access time of any block not marked for eviction, or 0 if there is
  // none.
  Stamp oldest_use() const;
  std::string audit() const;

 private:
  // This struct is an element of an LRU heap, which has the least recently used block on top. There
  // is one heap per namespace and eviction class. Blocks marked for eviction are in no heap.
  struct Aged {
    Stamp stamp = 0;
    Block block;
  };
  using Heap = std::deque<Aged>;
  using HeapKey = std::pair<const std::string*, EvictionClass>;
  class NextVictims;
  // Rank is the sort key for choosing the next region to reuse. Among eligible regions, the one
  // with the most reclaimable bytes wins. Ties go to the oldest.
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
  void sift(Heap& heap, size_t index, Aged moved);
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
  std::map<HeapKey, Heap> heaps_;  // A heap is erased as soon as it becomes empty.
  // This set holds the (namespace, region) pairs that may have blocks marked for eviction.
  std::set<std::pair<const std::string*, uint32_t>> with_victims_;
  std::set<Rank> ranks_;  // Every region is always in this set, so updates never allocate.
  std::vector<std::set<Rank>::iterator> rank_of_;  // rank_of_[r] is region r's entry in ranks_.
  uint64_t reclaimable_bytes_ = 0;  // `reclaimable_bytes_` is the total over all regions.
};

}  // namespace kvstore
