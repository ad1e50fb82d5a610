// Room in the pool: which blocks go, and how frames move between sizes (blocks.h, "room"); and the
// table's audit.
#include <algorithm>

#include "node/blocks.h"
#include "node/stripe.h"
#include "values/crc32c.h"

namespace kvstore {
namespace {

// A frame is taken from another size only if that size's oldest block has been unused for this many
// times as long as our own oldest: else two sizes would tear frames from each other all the time.
constexpr uint64_t kStealAgeRatio = 2;

// Default reserve per size: this much memory in slots, between the bounds, and never more than a
// share of what the size holds (a reserve costs hit ratio, so it is an absolute amount and a small
// one).
constexpr uint64_t kReserveBytes = uint64_t{64} << 20;
constexpr uint64_t kReserveSlotsMax = 256;
constexpr uint64_t kReserveShare = 16;

}  // namespace

std::optional<Pool::Taken> Blocks::take_slot(uint64_t length, const EvictionLimits& limits) {
  const Shape shape = shape_of(length);
  while (true) {
    auto taken = pool_.take(length);
    if (taken) return taken;
    if (!evict_for(shape, limits)) return std::nullopt;
  }
}

// Evicts something that helps a block of this shape. False: all that could help is held or too
// young.
bool Blocks::evict_for(const Shape& shape, const EvictionLimits& limits) {
  if (growing() || num_evictable() == 0) return false;
  // Nothing goes for a block that cannot come: what is held leaves no room for it.
  if (static_cast<int64_t>(shape_bytes(shape)) + held_bytes_.load() >
      static_cast<int64_t>(segment_.bytes()))
    return false;
  if (evict_beyond_quota(limits)) return true;
  const SizeClass own = shape.size_class;
  const Stamp own_oldest = oldest(own).stamp;
  Stamp other_oldest = kNoStamp;
  for (SizeClass size_class = 0; size_class <= kLargeClass; ++size_class) {
    if (size_class == own || live_[size_class].load(std::memory_order_relaxed) == 0) continue;
    other_oldest = std::min(other_oldest, oldest(size_class).stamp);
  }
  const uint64_t now = batch_.load(std::memory_order_relaxed);
  const auto age = [&](Stamp stamp) { return now - std::min(now, stamp >> kDepthBits); };
  const bool steal =
      other_oldest != kNoStamp &&
      (own_oldest == kNoStamp || age(other_oldest) > kStealAgeRatio * age(own_oldest));
  // Take a frame only if every block in it is older than our own oldest.
  if (steal && evict_beside(own, {std::min(limits.stamp, own_oldest), limits.unwritten}))
    return true;
  if (evict_one(own, limits)) return true;
  // Nothing younger goes instead of what waits for the disk.
  if (ssd_ != nullptr && !limits.unwritten && ssd_->behind()) return false;
  if (other_oldest != kNoStamp && evict_beside(own, limits)) return true;
  // The oldest stand in frames with something held: any frame that can go whole will do.
  for (uint32_t frame = 0; frame < pool_.num_frames(); ++frame) {
    if (evict_frame(frame, limits)) return true;
  }
  return false;
}

Blocks::Oldest Blocks::oldest(SizeClass size_class, Stamp limit) const {
  Oldest best;
  const unsigned first = rule_.first(size_class);
  for (unsigned i = 0; i < rule_.num_lists() && best.stamp >= limit; ++i) {
    const unsigned list = (first + i) % rule_.num_lists();
    for (uint32_t stripe = 0; stripe < kStripes; ++stripe) {
      const Stamp stamp = oldest_of(size_class, list, stripe).load(std::memory_order_relaxed);
      if (stamp < best.stamp) best = {stamp, stripe, list};
    }
  }
  return best;
}

// The first to go of a class goes.
bool Blocks::evict_one(SizeClass size_class, const EvictionLimits& limits) {
  while (true) {
    const Oldest oldest = this->oldest(size_class, limits.stamp);
    if (oldest.stamp >= limits.stamp) return false;
    Stripe& stripe = stripes_[oldest.stripe];
    std::unique_lock lock(stripe.mutex);
    // Decided under the lock, at the moment of freeing: it may have been used or held since.
    const auto victim = stripe.policy->victim(size_class, oldest.list);
    if (!victim || stripe.policy->oldest(size_class, oldest.list) != oldest.stamp) continue;
    if (stripe.entry(*victim).busy()) {
      stripe.entry(*victim).flags |= Entry::kParked;
      stripe.policy->erase(*victim, size_class);
      publish(stripe, size_class);
      continue;
    }
    if (stripe.policy->stamp_of(*victim) >= limits.stamp) return false;  // it only counts as older
    const Going going = evict_block(lock, stripe, *victim, limits);
    if (going != Going::kUsed) return going == Going::kGone;
  }
}

// One scan notes the oldest sixteenth of the frames, and later calls take from that list. Use only
// makes a frame younger, so the first unchanged one on the list is still the oldest.
std::optional<Blocks::AgedFrame> Blocks::oldest_frame(SizeClass own, Stamp limit,
                                                      std::span<const uint32_t> passed) {
  constexpr size_t kNotedShare = 16;
  constexpr uint32_t kSkipsMin = 16, kFramesPerSkip = 64;
  const auto stamp_of = [&](uint32_t frame) -> Stamp {  // 0: it cannot go
    const FrameUse& use = frames_[frame];
    const Stamp youngest = use.youngest.load(std::memory_order_relaxed);
    const bool stays = use.held.load(std::memory_order_relaxed) > 0 ||
                       use.size_class.load(std::memory_order_relaxed) == own ||
                       std::ranges::count(passed, frame) > 0;
    return stays ? 0 : youngest;
  };
  const std::lock_guard lock(old_frames_mutex_);
  auto& [noted, none_before, skips] = old_frames_[own];
  if (limit <= none_before && skips > 0) {
    --skips;
    return std::nullopt;
  }
  while (!noted.empty() && stamp_of(noted.back().second) != noted.back().first) noted.pop_back();
  if (noted.empty()) {
    counters_.frame_scans.fetch_add(1, std::memory_order_relaxed);
    std::vector<AgedFrame> all;
    for (uint32_t frame = 0; frame < segment_.num_frames(); ++frame) {
      if (const Stamp stamp = stamp_of(frame)) all.emplace_back(stamp, frame);
    }
    noted.resize(std::min(all.size(), segment_.num_frames() / kNotedShare + 1));
    std::partial_sort_copy(all.begin(), all.end(), noted.rbegin(), noted.rend());
  }
  if (noted.empty() || noted.back().first >= limit) {
    none_before = noted.empty() ? batch_.load() << kDepthBits : noted.back().first;
    skips = passed.empty() ? std::max(kSkipsMin, segment_.num_frames() / kFramesPerSkip) : 0;
    noted.clear();
    return std::nullopt;
  }
  const AgedFrame oldest = noted.back();
  noted.pop_back();
  return oldest;
}

// A frame of another class than `own` goes, with all it holds: the one whose youngest block has
// been unused for longest. (Not the one with the oldest block: the slots of the oldest are filled
// next, so beside them stand the newest.)
bool Blocks::evict_beside(SizeClass own, const EvictionLimits& limits) {
  constexpr size_t kTries = 16;  // at frames with something held, or used since
  std::vector<uint32_t> passed;
  while (passed.size() < kTries) {
    const auto found = oldest_frame(own, limits.stamp, passed);
    if (!found) break;
    const auto [oldest, best] = *found;
    // Not if a part of a younger block stands there, which begins in another frame.
    if (evict_frame(best, {oldest + 1, limits.unwritten})) return true;
    passed.push_back(best);
  }
  return std::ranges::any_of(passed, [&](uint32_t frame) { return evict_frame(frame, limits); });
}

// All blocks in a frame go, or none: true if the frame holds nothing afterwards that this call
// found there.
bool Blocks::evict_frame(uint32_t frame, const EvictionLimits& limits) {
  if (frames_[frame].held.load(std::memory_order_relaxed) > 0) return false;
  const std::vector<Pool::Occupant> tenants = pool_.occupants(frame);
  const auto could_go = [&](const Pool::Occupant& tenant) {
    return tenant.entry != kNoEntry && evictable(tenant, limits, false);
  };
  if (tenants.empty() || !std::ranges::all_of(tenants, could_go)) return false;
  return std::ranges::all_of(
      tenants, [&](const Pool::Occupant& tenant) { return evictable(tenant, limits, true); });
}

// False: it cannot go, or was used no sooner than the limit. With `evict` it goes.
bool Blocks::evictable(const Pool::Occupant& tenant, const EvictionLimits& limits, bool evict) {
  Stripe& stripe = stripes_[tenant.entry >> kEntryBits];
  std::unique_lock lock(stripe.mutex);
  const uint32_t id = tenant.entry & kEntryMask;
  const Entry& entry = stripe.entry(id);
  if (!entry.live() || entry.slot != tenant.slot || entry.busy() ||
      stripe.policy->stamp_of(id) >= limits.stamp)
    return false;
  return !evict || evict_block(lock, stripe, id, limits) == Going::kGone;
}

// ---- the reserve -------------------------------------------------------------------------------

std::vector<Shape> Blocks::shapes_in_use() const {
  std::vector<Shape> shapes;
  for (SizeClass size_class = 0; size_class < kNumClasses; ++size_class) {
    if (live_[size_class].load(std::memory_order_relaxed) > 0) shapes.push_back({size_class, 1});
  }
  const std::lock_guard lock(shapes_mutex_);
  for (const auto& [shape, count] : large_shapes_) shapes.push_back(shape);
  return shapes;
}

uint64_t Blocks::reserve_for(const Shape& shape) const {
  if (options_.reserve_blocks > 0) return options_.reserve_blocks;
  int64_t live = live_[shape.size_class].load(std::memory_order_relaxed);
  if (shape.size_class == kLargeClass) {
    const std::lock_guard lock(shapes_mutex_);
    const auto at = large_shapes_.find(shape);
    live = at == large_shapes_.end() ? 0 : at->second;
  }
  const uint64_t share = static_cast<uint64_t>(std::max<int64_t>(0, live)) / kReserveShare;
  return std::min(
      {kReserveBytes / std::min(kReserveBytes, shape_bytes(shape)) + 1, kReserveSlotsMax, share});
}

bool Blocks::reserve_full(const Shape& shape) const {
  const uint64_t reserve = reserve_for(shape);
  return reserve == 0 || pool_.free_slots(shape, reserve) >= reserve;
}

// Before a size's own oldest goes a frame of another, if all in it is older still: so a chain that
// has just come does not lose its tail to its own reserve.
bool Blocks::refill_reserves() {
  if (growing()) return true;
  bool all = true;
  for (const Shape& shape : shapes_in_use()) {
    bool found = true;
    while (found && !reserve_full(shape))
      found = evict_beyond_quota({}) ||
              evict_beside(shape.size_class, {oldest(shape.size_class).stamp}) ||
              evict_one(shape.size_class, {});
    all &= found;  // a size whose blocks are all held does not starve the others
  }
  return all;
}

// ---- audit -------------------------------------------------------------------------------------

struct Blocks::Census {
  std::vector<std::pair<int64_t, int64_t>> by_namespace;  // blocks, bytes
  uint64_t slots = 0;
  uint64_t leases = 0;
  uint64_t pinned = 0;
  int64_t evictable = 0;
  std::vector<uint32_t> held_in;  // by frame
  uint64_t on_ssd = 0;
};

std::string Blocks::audit_stripe(const Stripe& stripe, Census* census) const {
  const std::lock_guard lock(stripe.mutex);
  const std::string name = "stripe " + std::to_string(stripe.number);
  uint32_t indexed = 0;
  size_t ordered = 0;
  size_t vacant = 0;
  for (uint32_t id = 0; id < stripe.num_entries; ++id) {
    const Entry& entry = stripe.entry(id);
    if (!entry.has(Entry::kInUse)) {
      ++vacant;
      continue;
    }
    ++census->slots;
    census->leases += entry.num_leases;
    const SlotHeader& header = segment_.header(entry.slot);
    if (entry.busy() && entry.size_class != kLargeClass)
      ++census->held_in[header.offset / kFrameBytes];
    if (header.key != entry.key) return name + ": an entry's slot holds another key";
    if (crc32c(0, entry.parts().data(), entry.parts().size_bytes()) != header.content_id) {
      return name + ": a content id does not match its part table";
    }
    if (entry.has(Entry::kDoomed)) {
      if (entry.num_leases == 0) return name + ": a removed block without lease was kept";
      continue;
    }
    ++indexed;
    if (!entry.has(Entry::kParked)) ++ordered;
    if (!entry.busy()) ++census->evictable;
    if (!entry.busy() && entry.has(Entry::kParked))
      return name + ": an idle block is hidden from eviction";
    if (entry.pinned()) ++census->pinned;
    census->by_namespace[entry.name_space()].first += 1;
    census->by_namespace[entry.name_space()].second += static_cast<int64_t>(header.length);
    const uint64_t hashed = hash(entry.key);
    if (&stripe_of(hashed) != &stripe ||
        stripe.find(hashed, [&](uint32_t other) { return other == id; }) < 0) {
      return name + ": an entry cannot be found by its key";
    }
  }
  if (indexed != stripe.num_indexed) return name + ": index and entries differ in number";
  census->on_ssd += stripe.on_ssd.size();
  if (vacant != stripe.vacant.size()) return name + ": vacant entries are miscounted";
  if (ordered != stripe.policy->size()) return name + ": policy and entries differ in number";
  return stripe.policy->audit();
}

std::string Blocks::audit(uint64_t grants, uint64_t leases) const {
  Census census;
  census.held_in.resize(segment_.num_frames());
  {
    const std::lock_guard lock(namespaces_mutex_);
    census.by_namespace.resize(namespaces_.size());
  }
  for (uint32_t number = 0; number < kStripes; ++number) {
    std::string problem = audit_stripe(stripes_[number], &census);
    if (!problem.empty()) return problem;
  }
  if (census.leases != num_leased()) return "leases are miscounted";
  if (census.leases != leases + num_lent_.load()) return "table and sessions differ in leases";
  if (census.pinned != num_pinned()) return "pins are miscounted";
  if (census.evictable != num_evictable()) return "evictable blocks are miscounted";
  for (uint32_t frame = 0; frame < segment_.num_frames(); ++frame) {
    if (census.held_in[frame] != frames_[frame].held.load())
      return "a frame's held blocks are miscounted";
  }
  grants += num_arriving_.load();
  const uint64_t taken = pool_.usage().slots;
  if (census.slots + grants != taken) {
    return "table and grants hold " + std::to_string(census.slots + grants) +
           " slots, the allocator gave " + std::to_string(taken);
  }
  {
    const std::lock_guard lock(namespaces_mutex_);
    for (size_t id = 0; id < namespaces_.size(); ++id) {
      if (namespaces_[id]->blocks.load() != census.by_namespace[id].first ||
          namespaces_[id]->bytes.load() != census.by_namespace[id].second) {
        return "a namespace's usage is miscounted";
      }
    }
  }
  const std::string on_ssd = ssd_ == nullptr ? std::string() : ssd_->audit(census.on_ssd);
  return on_ssd.empty() ? pool_.audit() : on_ssd;
}

}  // namespace kvstore
