#include "node/evictor.h"

namespace kvstore {
namespace {

// The evictor keeps free slots of each size, so that puts need not wait. Free slots waste cache
// space, so the next three constants limit how many are kept by default.
constexpr uint64_t kReserveBytes = uint64_t{64} << 20;
constexpr uint64_t kReserveSlotsMax = 256;
constexpr uint64_t kReserveShare = 16;  // Keep at most one free slot per 16 stored blocks.
// A reserve is kept only while the unpinned blocks are at least this many times as large.
constexpr int64_t kUnpinnedReservesMin = 8;
// Background eviction can wait for the adaptive policy to choose victims. Meanwhile, puts use up
// the reserve of free slots. The wait ends when only 1/4 of that reserve is left.
constexpr uint64_t kLowReserveDivisor = 4;
// A block that leaves the node this soon after its last use has not been kept in any useful sense.
constexpr Nanos kKeptAtLeast = 1'000 * kMillisecond;
// A tenant that has used this share of its quota evicts its own blocks, however new they are.
constexpr double kShareAtQuota = 0.9;
// Soft pins give way while unpinned blocks fill at most 1/16 of the pool.
constexpr int64_t kUnpinnedShare = 16;

}  // namespace

Evictor::Evictor(Segment& segment, Pool& pool, const Stripes& stripes,
                 const NamespaceRegistry& namespaces, Victims& victims, TierIndex& tier_index,
                 BlockTable& table, const PinRoom& pin_room, uint64_t reserve_blocks)
    : segment_(segment),
      pool_(pool),
      stripes_(stripes),
      namespaces_(namespaces),
      victims_(victims),
      tier_index_(tier_index),
      table_(table),
      pin_room_(pin_room),
      reserve_blocks_(reserve_blocks) {}

std::optional<Pool::Taken> Evictor::take_slot(uint64_t length, const EvictionLimits& limits) {
  while (true) {
    auto taken = pool_.take(length);
    if (taken) return taken;
    if (growing()) want_growth(length);
    const Shape shape = shape_of(length);
    if (!evict_for(shape, limits) && !evict_around_kept_pins(shape, limits)) return std::nullopt;
  }
}

// Of two concurrent wishes one may be lost, but a caller that waits repeats its own.
void Evictor::want_growth(uint64_t length) {
  const uint64_t frames = frames_for(1, shape_of(length));
  if (frames > frames_wanted_.load()) frames_wanted_.store(frames);
}

bool Evictor::growth_is_wanted() {
  if (pool_.free_frames() < frames_wanted_.load()) return true;
  frames_wanted_.store(0);
  return false;
}

std::optional<Pool::Taken> Evictor::take_slot(Tenant* tenant, uint64_t length,
                                              const EvictionLimits& limits) {
  auto taken = take_within_quota(tenant, length, limits);
  if (taken || !tier_index_.status().online) return taken;
  // DRAM may be full of blocks that are too new to evict, for example from one very long prompt.
  // Make room by moving some of them to the SSD.
  return take_within_quota(tenant, length, {.only_demotes = true});
}

std::optional<Pool::Taken> Evictor::take_within_quota(Tenant* tenant, uint64_t length,
                                                      const EvictionLimits& limits) {
  if (tenant == nullptr || !tenant->dram.has_quota()) return take_slot(length, limits);
  // Quotas apply only when space is short. While the pool has plenty of free slots, even a tenant
  // over its quota may take one.
  const uint64_t reserve = reserve_for(shape_of(length));
  const bool is_free =
      unreserved_bytes() >= length &&
      (!table_.evicting() || pool_.free_slots(shape_of(length), reserve + 1) > reserve);
  if (auto taken = is_free ? pool_.take(length) : std::nullopt) return taken;
  // Nothing is evicted while the pool is still growing, so the quota does not matter yet.
  if (growing()) return take_slot(length, limits);
  const Quotas::MayEvict may_evict = victims_.may_evict(*tenant);
  if (may_evict == Quotas::MayEvict::kAnyBlock) return take_slot(length, limits);
  if (may_evict == Quotas::MayEvict::kNothing) return std::nullopt;
  // The tenant must free the space by evicting its own blocks, which may be of any size.
  for (uint64_t freed = 0;;) {
    if (freed >= length) {
      if (auto taken = pool_.take(length)) return taken;
      const Compacted compacted = compact_for(shape_of(length));
      if (compacted == Compacted::kStuck) return take_slot(length, limits);
      if (compacted == Compacted::kFrameFreed) continue;
    }
    const auto bytes = evict_one({limits.stamp, tenant}, limits);
    if (!bytes) return std::nullopt;
    freed += *bytes;
  }
}

// Evicting is pointless if the new block cannot fit beside the leased and pinned blocks, and the
// pins that are yet to be restored.
bool Evictor::fits_beside_busy_blocks(const Shape& shape) const {
  return static_cast<int64_t>(shape_bytes(shape) + pin_room_.bytes()) + table_.busy_bytes() -
             table_.soft_pins().bytes() <=
         static_cast<int64_t>(pool_.capacity_bytes());
}

// Frees one block or one 2 MiB frame, to help make room for a new block. Returns false if nothing
// can be freed, for example because all blocks are leased or pinned.
bool Evictor::evict_for(const Shape& shape, const EvictionLimits& limits) {
  const int64_t soft_bytes = table_.soft_pins().bytes();
  if (growing() || (table_.num_evictable() == 0 && soft_bytes == 0)) return false;
  if (!fits_beside_busy_blocks(shape)) return false;
  if (evict_over_quota(shape, limits) || evict_by_plan(shape, limits) ||
      evict_around_soft_pins(shape, limits))
    return true;
  const SizeClass own = shape.size_class;
  const Stamp own_oldest = victims_.oldest_of(own), other_oldest = victims_.oldest_except(own);
  const bool steal = victims_.is_much_older(other_oldest, own_oldest);
  // If the blocks of another size are much older, take 2 MiB of memory from them first.
  if (steal && evict_other_frame(own, {std::min(limits.stamp, own_oldest), limits.unwritten,
                                       limits.only_demotes}))
    return true;
  if (evict_one({limits.stamp, nullptr, own}, limits)) return true;
  // The SSD is too busy to take the oldest block. Give up for now, rather than evict a newer one.
  if (!limits.unwritten && tier_index_.behind()) return false;
  // The SSD refused the block, and the caller does not allow dropping it.
  if (limits.only_demotes && own_oldest != kNoStamp) return false;
  if (other_oldest != kNoStamp && evict_other_frame(own, limits)) return true;
  // As a last resort, scan the pool for any 2 MiB frame whose blocks can all be evicted.
  for (uint32_t frame = 0; frame < pool_.num_frames(); ++frame) {
    if (evict_frame(frame, limits)) return true;
  }
  // If leases or other pins prevent defragmenting, a frame's soft pins go before their turn.
  if (soft_bytes == 0 || limits.spares_soft_pins || limits.only_demotes) return false;
  if (const Compacted compacted = compact_for(shape); compacted != Compacted::kStuck)
    return compacted == Compacted::kFrameFreed;
  for (uint32_t frame = 0; frame < pool_.num_frames(); ++frame) {
    if (evict_frame(frame, limits, true)) return true;
  }
  return false;
}

// Tries to free 2 MiB by defragmenting the slots of other sizes. Returns kStuck if plenty of space
// is free but cannot be defragmented. Evicting more blocks of those sizes would then not help.
Evictor::Compacted Evictor::compact_for(const Shape& shape, bool moves_kept) {
  constexpr uint64_t kStuckBytes = 3 * kFrameBytes;
  Pool::Holes spare = pool_.holes();
  spare[shape.size_class] = 0;
  if (std::ranges::max(spare) < kFrameBytes) return Compacted::kTooFewHoles;
  for (const Shape& other : victims_.shapes_in_use())
    spare[other.size_class] -=
        std::min(spare[other.size_class], reserve_for(other) * shape_bytes(other));
  for (SizeClass size_class = 0; size_class <= kLargeClass; ++size_class) {
    if (spare[size_class] < kFrameBytes) continue;
    const uint64_t before = pool_.holes()[size_class];
    if (compactor_.free_frame(size_class, moves_kept) && pool_.holes()[size_class] < before)
      return Compacted::kFrameFreed;
  }
  return std::ranges::max(spare) < kStuckBytes ? Compacted::kTooFewHoles : Compacted::kStuck;
}

// Makes room by defragmenting the pool if it has enough holes. Otherwise evicts a block of a tenant
// that is over its quota.
bool Evictor::evict_over_quota(const Shape& shape, const EvictionLimits& limits,
                               bool spares_retained) {
  if (!victims_.has_quotas()) return false;
  const Compacted compacted = compact_for(shape);
  if (compacted != Compacted::kTooFewHoles) return compacted == Compacted::kFrameFreed;
  return std::ranges::any_of(victims_.over_quota(), [&](Tenant* tenant) {
    return evict_one({limits.stamp, tenant, {}, spares_retained}, limits).has_value();
  });
}

// Makes room by defragmenting the pool if it has enough holes. Otherwise evicts the block that the
// adaptive policy chooses.
bool Evictor::evict_by_plan(const Shape& shape, const EvictionLimits& limits) {
  if (!victims_.plan_decides()) return false;
  const Compacted compacted = compact_for(shape);
  if (compacted != Compacted::kTooFewHoles) return compacted == Compacted::kFrameFreed;
  return evict_one({limits.stamp}, limits).has_value();
}

// A few soft pins can occupy every 2 MiB frame, so that none can be emptied for another size. While
// there are any, this makes room by evicting the oldest block of any size and defragmenting the pool.
bool Evictor::evict_around_soft_pins(const Shape& shape, const EvictionLimits& limits) {
  if (!table_.soft_pins().any()) return false;
  const Compacted compacted = compact_for(shape);
  if (compacted != Compacted::kTooFewHoles) return compacted == Compacted::kFrameFreed;
  return evict_one({.limit = limits.stamp, .any_size = true}, limits).has_value();
}

// Persistent pins can occupy every frame too. This evicts the oldest blocks of any size until the
// rest of one frame fits into their holes, and returns whether it has emptied that frame.
bool Evictor::evict_around_kept_pins(const Shape& shape, const EvictionLimits& limits) {
  if (!limits.moves_kept || growing() || !fits_beside_busy_blocks(shape)) return false;
  do {
    const Compacted compacted = compact_for(shape, true);
    if (compacted != Compacted::kTooFewHoles) return compacted == Compacted::kFrameFreed;
  } while (evict_one({.limit = limits.stamp, .any_size = true}, limits));
  return false;
}

void Evictor::keep_room_for_new_blocks(const Tenant* tenant) {
  const auto is_short = [&] {
    if (tenant == nullptr)
      return table_.unpinned_bytes() * kUnpinnedShare <=
             static_cast<int64_t>(pool_.capacity_bytes());
    return (tenant->dram.bytes() - tenant->pinned.bytes()) * kUnpinnedShare <= tenant->dram.bytes();
  };
  while (is_short()) {
    if (!end_soft_pin(tenant, kNoStamp)) return;
  }
}

bool Evictor::end_soft_pin(const Tenant* tenant, Stamp limit) {
  const auto chooses = [&](const Namespace& space) {
    return tenant == nullptr || space.tenant.load() == tenant;
  };
  return table_.end_oldest_soft_pin(chooses, limit);
}

std::optional<LockedEntry> Evictor::next_victim(const Victims::Query& query,
                                                const EvictionLimits& limits) {
  if (!table_.soft_pins().any()) return victims_.next(query);
  if (!limits.spares_soft_pins) keep_room_for_new_blocks(query.tenant);
  // Only a query that covers all blocks of the pool or of a tenant shows that no other is left.
  const bool covers_all = query.any_size || (query.tenant != nullptr && !query.spares_retained);
  while (true) {
    auto victim = victims_.next(query);
    if (victim || !covers_all || limits.spares_soft_pins ||
        !end_soft_pin(query.tenant, query.limit))
      return victim;
  }
}

std::optional<uint64_t> Evictor::evict_one(const Victims::Query& query,
                                           const EvictionLimits& limits) {
  while (auto victim = next_victim(query, limits)) {
    const uint64_t length = victim->stripe->header(victim->id).length;
    const Outcome outcome = evict(victim->stripe, victim->id, limits);
    if (outcome == Outcome::kGone) return length;
    if (outcome != Outcome::kUsedMeanwhile) break;
  }
  return std::nullopt;
}

// Takes memory from another size class by emptying its least recently used 2 MiB frame. A frame is
// as old as its newest block.
bool Evictor::evict_other_frame(SizeClass own, const EvictionLimits& limits) {
  // A 2 MiB frame cannot be emptied if one of its blocks is in use or was just read, so try
  // several.
  constexpr size_t kTries = 16;
  std::vector<uint32_t> passed;
  while (passed.size() < kTries) {
    const auto found = victims_.oldest_frame(own, limits.stamp, passed);
    if (!found) break;
    const auto [oldest, best] = *found;
    // A 2 MiB frame can look old even though it holds the tail of a large block that was just read.
    // Leave such frames for last.
    if (evict_frame(best, {oldest + 1, limits.unwritten, limits.only_demotes})) return true;
    passed.push_back(best);
  }
  return std::ranges::any_of(passed, [&](uint32_t frame) { return evict_frame(frame, limits); });
}

// Evicts all blocks in one 2 MiB frame of the pool, and returns true on success. A first pass
// checks that every block can be evicted.
bool Evictor::evict_frame(uint32_t frame, const EvictionLimits& limits, bool ends_soft_pins) {
  if (!ends_soft_pins && victims_.is_busy(frame)) return false;
  const std::vector<Pool::Occupant> occupants = pool_.occupants(frame);
  for (const bool only_check : {true, false}) {
    for (const Pool::Occupant& occupant : occupants) {
      if (occupant.entry == kNoEntry) return false;
      auto [stripe, id] = stripes_.lock_entry(occupant.entry);
      const Entry& entry = stripe->entry(id);
      if (!entry.live() || entry.slot != occupant.slot ||
          !victims_.may_go_last(stripe, id, limits.stamp) || (entry.busy() && !ends_soft_pins))
        return false;
      if (only_check) continue;
      table_.end_soft_pin(stripe, id);
      if (evict(stripe, id, limits) != Outcome::kGone) return false;
    }
  }
  return !occupants.empty();
}

// Drops a block from DRAM, after copying it to the SSD if possible.
Evictor::Outcome Evictor::evict(LockedStripe& stripe, uint32_t id, const EvictionLimits& limits) {
  const Tier* const tier = tier_index_.tier();
  // A block that the adaptive policy has marked "evict first" is not worth copying to a full SSD.
  const bool is_given_up =
      tier != nullptr && victims_.is_given_up(stripe, id) && tier->free_bytes() == 0;
  const Outcome outcome = is_given_up ? Outcome::kMayDrop : demote(stripe, id, limits);
  if (outcome == Outcome::kRefused ? limits.only_demotes : outcome != Outcome::kMayDrop)
    return outcome;
  if ((tier == nullptr || outcome == Outcome::kRefused) && is_lost_early(stripe, id))
    counters_.dropped.fetch_add(1, std::memory_order_relaxed);
  table_.drop(stripe, id, BlockTable::Reason::kEvicted);
  return Outcome::kGone;
}

// Returns whether the victim has only just been used, and neither a plan nor a quota has chosen it.
bool Evictor::is_lost_early(const LockedStripe& stripe, uint32_t id) const {
  if (victims_.may_go(stripe, id, make_stamp(BatchClock::at(monotonic_now(), kKeptAtLeast), 0)))
    return false;
  const Tenant* const tenant = namespaces_.at(stripe->entry(id).name_space()).tenant.load();
  return !victims_.is_given_up(stripe, id) &&
         (tenant == nullptr || tenant->dram.share() < kShareAtQuota);
}

bool Evictor::write_back(EntryRef ref) {
  auto [stripe, id] = stripes_.lock_entry(ref);
  return !stripe->entry(id).live() || demote(stripe, id, {}) != Outcome::kTierBehind;
}

// Copies a block to the SSD tier. The block table is unlocked during the copy.
Evictor::Outcome Evictor::demote(LockedStripe& stripe, uint32_t id, const EvictionLimits& limits) {
  Tier* const tier = tier_index_.tier();
  if (tier == nullptr) return Outcome::kMayDrop;
  const Entry& entry = stripe->entry(id);
  const BlockName name = stripes_.name(entry.key, namespaces_.at(entry.name_space()));
  if (tier_index_.find(stripe, name)) return Outcome::kMayDrop;
  if (!tier->admits(name.fingerprint(), entry.has(Entry::kUsedAgain | Entry::kKept)))
    return Outcome::kRefused;
  // record() and extents() may throw bad_alloc, so they run before any SSD space is reserved.
  BlockRecord record = table_.record(stripe, id, name.space);
  const Extents extents = pool_.extents(entry.slot, record.length);
  const Tier::Room room = tier->reserve(record.length, name.space, !limits.unwritten);
  if (room.later && !limits.unwritten) return Outcome::kTierBehind;
  if (room.memory.empty()) {
    if (!tier->status().has_budget) counters_.not_demoted.fetch_add(1, std::memory_order_relaxed);
    return Outcome::kRefused;
  }
  counters_.demoted.fetch_add(1, std::memory_order_relaxed);
  table_.lease(stripe, id);  // The lease keeps the block's memory from being reused.
  stripe.without_lock([&] {
    uint8_t* to = room.memory.data();
    for_each_piece(segment_.data(), extents, 0, record.length, record.length,
                   [&](uint64_t, auto piece, bool) { to = std::ranges::copy(piece, to).out; });
  });
  // A client may have removed the block during the copy. It must not reappear on the SSD.
  const bool removed = !entry.live() || entry.version != name.space.version.load();
  if (removed) tier->abort(room.ref);
  if (!removed) tier_index_.commit(stripe, name, room.ref, std::move(record));
  table_.release(stripe, id);
  if (removed) return Outcome::kGone;
  return victims_.may_go(stripe, id, limits.stamp) ? Outcome::kMayDrop : Outcome::kUsedMeanwhile;
}

uint64_t Evictor::reserve_for(const Shape& shape) const {
  if (reserve_blocks_ > 0) return reserve_blocks_;
  const auto blocks = static_cast<uint64_t>(std::max<int64_t>(0, victims_.num_blocks(shape)));
  const uint64_t slots = kReserveBytes / std::min(kReserveBytes, shape_bytes(shape)) + 1;
  const uint64_t reserve = std::min({slots, kReserveSlotsMax, blocks / kReserveShare});
  // Where pins leave little room, a reserve would evict the newest blocks, even before their own
  // pins arrive. Each put then makes its room itself.
  const auto bytes = static_cast<int64_t>(reserve * shape_bytes(shape));
  return bytes * kUnpinnedReservesMin <= table_.unpinned_bytes() ? reserve : 0;
}

uint64_t Evictor::reserve_shortfall(const Shape& shape) const {
  const uint64_t reserve = reserve_for(shape);
  return reserve == 0 ? 0 : reserve - std::min(reserve, pool_.free_slots(shape, reserve));
}

// Evicts several blocks of one size, and returns whether it evicted any.
bool Evictor::evict_batch(const Shape& shape) {
  // Large blocks are evicted one at a time. Their sizes vary, so we cannot tell in advance how many
  // must go.
  const auto query =
      shape.size_class == kLargeClass ? std::nullopt : victims_.batch_query(shape.size_class);
  // A soft pin that ends may leave an older block of another size, which the query would overlook.
  if (!query || table_.soft_pins().any()) return false;
  // Keep the batch small to avoid evicting too much. Other threads may be freeing slots too.
  constexpr uint64_t kVictimsMax = 32;
  const uint64_t wanted = std::min(reserve_shortfall(shape), kVictimsMax);
  uint64_t gone = 0;
  while (gone < wanted && evict_one(*query, {})) ++gone;
  return gone > 0;
}

bool Evictor::refill_reserves() {
  if (growing()) return true;
  bool all = true;
  for (const Shape& shape : victims_.shapes_in_use()) {
    bool found = true;
    while (found && !reserve_full(shape)) {
      if (evict_batch(shape)) continue;
      // Without an SSD, evicting the wrong block loses it for good. The adaptive policy chooses
      // better victims, so wait for its choice as long as enough slots are free.
      const uint64_t last = reserve_for(shape) / kLowReserveDivisor;
      const bool can_wait = victims_.plan_is_active() && tier_index_.tier() == nullptr &&
                            pool_.free_slots(shape, last + 1) > last;
      if (evict_over_quota(shape, {}, can_wait)) continue;
      if (can_wait && !victims_.over_quota().empty()) break;
      if (evict_by_plan(shape, {})) continue;
      if (can_wait && victims_.plan_decides()) break;
      if (evict_around_soft_pins(shape, {})) continue;
      // Prefer to evict blocks of another size if they are older than every block of this size.
      // Otherwise a size with only new blocks would lose data that was just put.
      found = evict_other_frame(shape.size_class, {victims_.oldest_of(shape.size_class)}) ||
              evict_one({kNoStamp, nullptr, shape.size_class}, {});
    }
    all &= found;  // Go on to the next block size, even if this one had nothing left to evict.
  }
  return all;
}

uint64_t Evictor::spare_bytes() const {
  uint64_t bytes = victims_.evict_first_bytes();
  for (const Shape& shape : victims_.shapes_in_use())
    bytes -= std::min(bytes, reserve_shortfall(shape) * shape_bytes(shape));
  return bytes;
}

// Returns the pool's free space, excluding the slots that the evictor keeps in reserve. A pool that
// is evicting blocks counts as full, because its free space is only scattered gaps.
uint64_t Evictor::free_bytes() const { return table_.evicting() ? 0 : unreserved_bytes(); }

uint64_t Evictor::unreserved_bytes() const {
  uint64_t used = pool_.taken_bytes();
  for (const Shape& shape : victims_.shapes_in_use())
    used += reserve_for(shape) * shape_bytes(shape);
  const uint64_t size = growing() ? segment_.bytes() : pool_.capacity_bytes();
  return size - std::min(size, used);
}

}  // namespace kvstore
