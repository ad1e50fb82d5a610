// Chooses the blocks that leave a disk, and the region that is reused next. It evicts nothing.
//
// One lost block ends a prefix, and a region mixes conversations that go on with ones that have
// ended. So blocks are chosen one by one, and a region is reused around those that stay:
//
//   1. The blocks that DRAM's rules would evict first become victims, until victims and gaps add
//      up to a sixteenth of the disk. A victim can still be read, and a use retains it again.
//   2. The region with the most bytes of victims and gaps is reused. Only its victims go.
//
// A choice costs time for the blocks of a few regions, and only the logarithm of the disk's size.
// Threads: the mutex of the disk (regions.h) guards all of it.
#pragma once

#include <deque>
#include <map>
#include <tuple>

#include "disk/region.h"

namespace kvstore {

// Victims and gaps make up this share of a full disk. A larger share gives longer writes, and a
// smaller one follows the order of use more closely.
inline constexpr uint64_t kReclaimableShare = 16;

class ReuseOrder {
 public:
  ReuseOrder(std::vector<DiskRegion>& regions, uint64_t region_bytes);

  // ---- what the disk reports; none of these calls throws
  struct Block {
    uint32_t region = 0, position = 0;
  };
  void add(Block block);
  void retain(Block block, Stamp used,
              EvictionClass eviction_class);  // The block gets this stamp and standing.
  void erase(Block block);
  // Only a region that is offered is chosen. `reclaimable_bytes` are those of its victims and gaps.
  void offer(uint32_t region, uint64_t reclaimable_bytes);
  void withdraw(uint32_t region);

  // ---- the choice
  using Spaces = std::set<const std::string*>;
  struct Request {
    const Spaces& over_quota;  // The blocks of these namespaces go first.
    std::optional<PlanTerms> plan;
    uint64_t block_bytes = 0;         // The region should have a gap for a block of this size.
    uint64_t lives = 0;               // A region that is protected beyond this life goes last.
    Stamp in_use_since = UINT64_MAX;  // A get may still need a block that was touched since then.
  };
  std::optional<uint32_t> choose(const Request& request);
  bool has_gap(uint32_t region, uint64_t bytes) const;  // once its victims are gone
  void force_gap(uint32_t region, uint64_t bytes);  // The fewest adjacent blocks become victims.
  Stamp oldest_use() const;                         // among the retained blocks, or 0 without any
  std::string audit() const;

 private:
  // The retained blocks of one namespace and standing are a binary heap, with the oldest on top.
  struct Aged {
    Stamp stamp = 0;
    Block block;
  };
  using Heap = std::deque<Aged>;
  using HeapKey = std::pair<const std::string*, EvictionClass>;
  class NextVictims;
  // Regions sort by this: the offered ones first, then the most reclaimable, then the oldest.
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
  std::map<HeapKey, Heap> heaps_;  // None of them is empty.
  // These regions may have victims of these namespaces.
  std::set<std::pair<const std::string*, uint32_t>> with_victims_;
  std::set<Rank> ranks_;                           // It has every region, so no change allocates.
  std::vector<std::set<Rank>::iterator> rank_of_;  // by region
  uint64_t reclaimable_bytes_ = 0;                 // of all regions
};

}  // namespace kvstore
