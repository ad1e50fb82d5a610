// ReuseOrder chooses which blocks to evict from a disk, and which region to reuse next. The caller
// does the eviction.
//
// Evicting whole regions would cost hits: a region mixes active and finished conversations, and one
// missing block ends a prefix match. Victims are therefore chosen block by block:
//
//   1. The blocks that the DRAM policy would evict first become victims, until victims and gaps
//      make up 1/16 of the disk. A victim is still readable, and an access cancels its eviction.
//   2. The region with the most bytes of victims and gaps is reused. Only its victims are evicted.
//
// A choice visits the blocks of a few regions, and its cost is logarithmic in the disk's size.
// Threads: callers must hold the disk's mutex (regions.h).
#pragma once

#include <deque>
#include <map>
#include <tuple>

#include "disk/region.h"

namespace kvstore {

// Eviction victims and gaps make up 1/16 of a full disk. A larger fraction would give longer
// sequential writes, and a smaller one would follow the LRU order more closely.
inline constexpr uint64_t kReclaimableShare = 16;

class ReuseOrder {
 public:
  ReuseOrder(std::vector<DiskRegion>& regions, uint64_t region_bytes);

  // ---- The disk reports its changes through these methods, none of which throws.
  struct Block {
    uint32_t region = 0, position = 0;
  };
  void add(Block block);
  // Sets the block's last-access time and eviction class, and cancels its eviction if it is a
  // victim.
  void retain(Block block, Stamp used, EvictionClass eviction_class);
  void erase(Block block);
  // Makes a region a candidate for choose(). `reclaimable_bytes` is the size of its victims and
  // gaps.
  void offer(uint32_t region, uint64_t reclaimable_bytes);
  void withdraw(uint32_t region);

  // ---- choosing a region
  using Spaces = std::set<const std::string*>;
  struct Request {
    const Spaces& over_quota;  // The blocks of these namespaces are evicted first.
    std::optional<PlanTerms> plan;
    uint64_t block_bytes = 0;  // The region should have a gap for a block of this size.
    // `last_generation` is the newest in the tier. Regions whose `protected_until` is higher
    // are chosen last.
    uint64_t last_generation = 0;
    // Quota eviction stops at blocks accessed since this time, because a running get may still need
    // them.
    Stamp in_use_since = UINT64_MAX;
  };
  std::optional<uint32_t> choose(const Request& request);
  // Returns whether a block of `bytes` will fit into the region once its victims are evicted.
  bool has_gap(uint32_t region, uint64_t bytes) const;
  // Marks as few adjacent blocks as possible as victims, to open a gap of `bytes`.
  void force_gap(uint32_t region, uint64_t bytes);
  // Returns the oldest last-access time among the retained blocks, or 0 if there are none.
  Stamp oldest_use() const;
  std::string audit() const;

 private:
  // Each namespace and eviction class has a binary heap of its retained blocks, with the least
  // recently used block on top. Aged is an element of such a heap.
  struct Aged {
    Stamp stamp = 0;
    Block block;
  };
  using Heap = std::deque<Aged>;
  using HeapKey = std::pair<const std::string*, EvictionClass>;
  class NextVictims;
  // Rank orders regions for reuse: candidates come first, then those with more reclaimable bytes,
  // then older ones.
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
  // A pair (namespace, region) in this set means that the region may hold victims of that
  // namespace.
  std::set<std::pair<const std::string*, uint32_t>> with_victims_;
  std::set<Rank> ranks_;  // Every region is always in this set, so updates never allocate.
  std::vector<std::set<Rank>::iterator> rank_of_;  // rank_of_[r] is region r's entry in ranks_.
  uint64_t reclaimable_bytes_ = 0;  // `reclaimable_bytes_` is the total over all regions.
};

}  // namespace kvstore
