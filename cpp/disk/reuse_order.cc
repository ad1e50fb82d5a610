#include "disk/reuse_order.h"

#include <algorithm>
#include <new>
#include <utility>

namespace kvstore {
namespace {

using Fate = DiskPlace::Fate;

// A disk region is worth writing to again once 1/8 of it is free or marked for eviction.
constexpr uint64_t kReusableGapDivisor = 8;
// One call to choose() normally marks at most two disk regions' worth of blocks for eviction.
constexpr uint64_t kVictimRegions = 2;
constexpr unsigned kRegionsTried = 16;

// Blocks restored from an older journal may have no last-access time. They are evicted first, in
// the order in which they were written.
Stamp heap_stamp(const DiskPlace& place) { return place.used != 0 ? place.used : place.generation; }

}  // namespace

// This class yields SSD blocks in eviction order, which is LRU by default. While an eviction plan
// is active, it follows the same rules as eviction from DRAM (eviction/planned_order.h).
class ReuseOrder::NextVictims {
 public:
  NextVictims(ReuseOrder& order, const std::optional<PlanTerms>& plan, const Spaces* only)
      : order_(order), plan_(plan) {
    for (const auto& [key, heap] : order.heaps_) {
      if (only == nullptr || only->contains(key.first)) enter(key, heap);
    }
  }
  bool empty() const { return tops_.empty(); }
  Block next() const { return order_.heaps_.at(tops_.begin()->second).front().block; }
  bool next_is_retained() const {
    const auto& [rank, key] = *tops_.begin();
    return plan_ && rank.first == Turn::kByAge && key.second == EvictionClass::kRetain;
  }
  void take() {
    order_.with_victims_.emplace(tops_.begin()->second.first, next().region);
    order_.make_victim(next());
    const HeapKey key = tops_.extract(tops_.begin()).mapped();
    if (const auto at = order_.heaps_.find(key); at != order_.heaps_.end()) enter(key, at->second);
  }

 private:
  enum class Turn : uint8_t { kOverdue, kEvictFirst, kByAge };
  Turn turn_of(EvictionClass eviction_class, Stamp stamp) const {
    if (!plan_) return Turn::kByAge;
    if (eviction_class == EvictionClass::kEvictFirst) return Turn::kEvictFirst;
    const Stamp due =
        eviction_class == EvictionClass::kRetain ? plan_->retained_since : plan_->horizon;
    return stamp < due ? Turn::kOverdue : Turn::kByAge;
  }
  void enter(const HeapKey& key, const Heap& heap) {
    tops_.emplace(std::pair(turn_of(key.second, heap.front().stamp), heap.front().stamp), key);
  }

  ReuseOrder& order_;
  const std::optional<PlanTerms> plan_;
  std::multimap<std::pair<Turn, Stamp>, HeapKey> tops_;
};

ReuseOrder::ReuseOrder(std::vector<DiskRegion>& regions, uint64_t region_bytes)
    : regions_(regions), region_bytes_(region_bytes) {
  for (uint32_t region = 0; region < regions.size(); ++region)
    rank_of_.push_back(ranks_.insert(ranks_.end(), {.region = region}));
}

// ---- blocks ------------------------------------------------------------------------------------

// Inserts an element at the vacant `index`, and sifts it up or down to restore heap order.
void ReuseOrder::sift(Heap& heap, size_t index, HeapEntry moved) {
  const auto fill_from = [&](size_t other) {
    heap[index] = heap[other];
    place_of(heap[index].block).heap_index = static_cast<uint32_t>(index);
    index = other;
  };
  while (index > 0 && moved.stamp < heap[(index - 1) / 2].stamp) fill_from((index - 1) / 2);
  for (size_t child = 2 * index + 1; child < heap.size(); child = 2 * index + 1) {
    if (child + 1 < heap.size() && heap[child + 1].stamp < heap[child].stamp) ++child;
    if (moved.stamp <= heap[child].stamp) break;
    fill_from(child);
  }
  heap[index] = moved;
  place_of(moved.block).heap_index = static_cast<uint32_t>(index);
}

void ReuseOrder::add(Block block) {
  DiskPlace& place = place_of(block);
  try {
    const auto [at, is_new] = heaps_.try_emplace({place.space, place.eviction_class}, 1);
    if (!is_new) at->second.emplace_back();
    sift(at->second, at->second.size() - 1, {heap_stamp(place), block});
    place.fate = Fate::kRetained;
  } catch (const std::bad_alloc&) {
    // We are out of memory, so the block cannot join the LRU heap. Mark it for eviction now, or it
    // would stay on the disk forever.
    place.fate = Fate::kVictim;
    add_reclaimable(block.region, place.disk_bytes());
  }
}

void ReuseOrder::leave_heap(const DiskPlace& place) {
  const auto at = heaps_.find({place.space, place.eviction_class});
  Heap& heap = at->second;
  const HeapEntry last = heap.back();
  heap.pop_back();
  if (place.heap_index < heap.size()) sift(heap, place.heap_index, last);
  if (heap.empty()) heaps_.erase(at);
}

void ReuseOrder::retain(Block block, Stamp used, EvictionClass eviction_class) {
  DiskPlace& place = place_of(block);
  if (place.fate == Fate::kRetained) leave_heap(place);
  if (place.fate == Fate::kVictim) add_reclaimable(block.region, -int64_t{place.disk_bytes()});
  if (place.fate == Fate::kLeaving) regions_[block.region].has_spared = true;
  place.used = used;
  place.eviction_class = eviction_class;
  add(block);
}

void ReuseOrder::make_victim(Block block) {
  DiskPlace& place = place_of(block);
  leave_heap(place);
  place.fate = Fate::kVictim;
  add_reclaimable(block.region, place.disk_bytes());
}

void ReuseOrder::begin_eviction(Block block) {
  if (place_of(block).fate == Fate::kRetained) make_victim(block);
  place_of(block).fate = Fate::kLeaving;
}

void ReuseOrder::erase(Block block) {
  begin_eviction(block);
  place_of(block).fate = Fate::kGone;
}

Stamp ReuseOrder::oldest_use() const {
  Stamp oldest = heaps_.empty() ? 0 : UINT64_MAX;
  for (const auto& [key, heap] : heaps_)
    oldest = std::min(oldest, place_of(heap.front().block).used);
  return oldest;
}

// ---- regions -----------------------------------------------------------------------------------

void ReuseOrder::set_rank(uint32_t region, bool offered, uint64_t reclaimable_bytes) {
  auto rank = ranks_.extract(rank_of_[region]);
  reclaimable_bytes_ += reclaimable_bytes - rank.value().reclaimable_bytes;
  rank.value() = {offered, reclaimable_bytes, regions_[region].generation, region};
  rank_of_[region] = ranks_.insert(std::move(rank)).position;
}

void ReuseOrder::add_reclaimable(uint32_t region, int64_t bytes) {
  const Rank& rank = *rank_of_[region];
  const int64_t sum = static_cast<int64_t>(rank.reclaimable_bytes) + bytes;
  set_rank(region, rank.offered, static_cast<uint64_t>(std::max<int64_t>(0, sum)));
}

void ReuseOrder::offer(uint32_t region, uint64_t reclaimable_bytes) {
  set_rank(region, true, reclaimable_bytes);
}

void ReuseOrder::withdraw(uint32_t region) {
  set_rank(region, false, 0);
  for (auto at = with_victims_.begin(); at != with_victims_.end();) {
    const std::string* const space = at->first;
    with_victims_.erase({space, region});
    at = with_victims_.upper_bound({space, UINT32_MAX});
  }
}

uint64_t ReuseOrder::most_reclaimable() const { return ranks_.begin()->reclaimable_bytes; }

bool ReuseOrder::has_gap(uint32_t region, uint64_t bytes) const {
  return DiskRegion::usable_bytes(regions_[region].find_gaps(region_bytes_, true), bytes) > 0;
}

// ---- choosing a region --------------------------------------------------------------------------

std::optional<uint32_t> ReuseOrder::choose(const Request& request) {
  if (!ranks_.begin()->offered) return std::nullopt;
  if (const auto region = region_with_victims_over_quota(request)) return region;
  if (const auto region = region_over_quota(request)) return region;
  choose_victims(request);
  return best_region(request);
}

// Returns a disk region where blocks of an over-quota tenant are already marked for eviction.
// Reusing that region avoids marking more blocks than necessary.
std::optional<uint32_t> ReuseOrder::region_with_victims_over_quota(const Request& request) {
  unsigned tried = 0;
  for (const std::string* const space : request.over_quota) {
    const auto is_victim = [&](const DiskPlace& place) {
      return place.space == space && place.fate == Fate::kVictim;
    };
    for (auto at = with_victims_.lower_bound({space, 0});
         at != with_victims_.end() && at->first == space && tried < kRegionsTried; ++tried) {
      const uint32_t region = at->second;
      const bool has_victim = std::ranges::any_of(regions_[region].places, is_victim);
      if (has_victim && rank_of_[region]->offered) return region;
      at = has_victim ? std::next(at) : with_victims_.erase(at);
    }
  }
  return std::nullopt;
}

// Marks the blocks of over-quota tenants for eviction, until some disk region has enough room.
// Returns that region.
std::optional<uint32_t> ReuseOrder::region_over_quota(const Request& request) {
  NextVictims victims(*this, request.plan, &request.over_quota);
  for (uint64_t bytes = 0; !victims.empty() && bytes < kVictimRegions * region_bytes_;) {
    const Block block = victims.next();
    if (place_of(block).touched && place_of(block).used >= request.in_use_since) break;
    bytes += place_of(block).disk_bytes();
    victims.take();
    if (!victims.empty() && victims.next().region == block.region) continue;
    const Rank& rank = *rank_of_[block.region];
    if (rank.offered && rank.reclaimable_bytes >= region_bytes_ / kReusableGapDivisor &&
        has_gap(block.region, request.block_bytes))
      return block.region;
  }
  return std::nullopt;
}

// Chooses enough blocks for eviction to make room for new ones. If possible, it spares the blocks
// that the adaptive policy wants to keep.
void ReuseOrder::choose_victims(const Request& request) {
  const uint64_t target =
      std::max(regions_.size() * region_bytes_ / kReclaimableShare, region_bytes_);
  const uint64_t before = reclaimable_bytes_;
  for (NextVictims victims(*this, request.plan, nullptr); !victims.empty(); victims.take()) {
    const bool has_fair_gap = most_reclaimable() >= region_bytes_ / kReusableGapDivisor;
    const uint64_t step = (has_fair_gap ? kVictimRegions : kRegionsTried) * region_bytes_;
    const bool enough = reclaimable_bytes_ >= std::min(target, before + step) ||
                        (has_fair_gap && victims.next_is_retained());
    if (enough && most_reclaimable() >= request.block_bytes) return;
  }
}

uint32_t ReuseOrder::best_region(const Request& request) const {
  auto rank = ranks_.begin();
  for (unsigned i = 0; i < kRegionsTried && rank != ranks_.end(); ++i, ++rank) {
    if (!rank->offered || rank->reclaimable_bytes < region_bytes_ / kReclaimableShare) break;
    if (regions_[rank->region].protected_until <= request.last_generation &&
        has_gap(rank->region, request.block_bytes))
      return rank->region;
  }
  return ranks_.begin()->region;
}

void ReuseOrder::force_gap(uint32_t region, uint64_t bytes) {
  const std::vector<DiskPlace>& places = regions_[region].places;
  std::vector<uint32_t> retained;
  for (uint32_t position = 0; position < places.size(); ++position) {
    if (places[position].fate == Fate::kRetained) retained.push_back(position);
  }
  std::ranges::sort(retained, {}, [&](uint32_t position) { return places[position].offset; });
  std::span<const uint32_t> fewest = retained;
  // Slide a window of the requested size over the disk region, and find where it overlaps the
  // fewest blocks. `begin` is the start of the window.
  uint64_t begin = 0;
  for (size_t first = 0, end = 0; begin + bytes <= region_bytes_; ++first) {
    while (end < retained.size() && places[retained[end]].offset < begin + bytes) ++end;
    if (end == first) return;
    if (end - first < fewest.size()) fewest = std::span(retained).subspan(first, end - first);
    begin = places[retained[first]].offset + places[retained[first]].disk_bytes();
  }
  for (const uint32_t position : fewest) make_victim({region, position});
}

std::string ReuseOrder::audit() const {
  int64_t missing = 0;
  for (uint32_t number = 0; number < regions_.size(); ++number) {
    const DiskRegion& region = regions_[number];
    missing += std::ranges::count(region.places, Fate::kRetained, &DiskPlace::fate);
    if (rank_of_[number]->offered != (region.state == DiskRegion::State::kKept))
      return "a region's place in the order of reuse contradicts its state";
  }
  for (const auto& [key, heap] : heaps_) {
    missing -= std::ssize(heap);
    for (size_t i = 0; i < heap.size(); ++i) {
      const DiskPlace& place = place_of(heap[i].block);
      if (place.heap_index != i || heap_stamp(place) != heap[i].stamp ||
          (i > 0 && heap[i].stamp < heap[(i - 1) / 2].stamp))
        return "the blocks on disk are out of order";
    }
  }
  return missing == 0 ? "" : "the retained blocks on disk are miscounted";
}

}  // namespace kvstore
