#include "node/promoter.h"

#include <thread>

#include "disk/disk_queue.h"
#include "node/part_checksums.h"

namespace kvstore {
namespace {

constexpr std::chrono::milliseconds kRoomPause{1};
constexpr std::chrono::milliseconds kClaimPause{20};

// Copies `bytes` into a DRAM slot, and returns the checksums of the block's parts if the block is
// intact. Pass an empty span if the data is already in the slot.
std::optional<Checksums> fill_slot(uint8_t* segment, const Pool::Taken& slot,
                                   const BlockRecord& record, std::span<const uint8_t> bytes) {
  PartChecksums parts(record);
  const auto fill = [&](uint64_t, std::span<uint8_t> piece, bool) {
    if (bytes.empty()) return parts.add(piece);
    parts.add(bytes.first(piece.size()), piece.data());
    bytes = bytes.subspan(piece.size());
  };
  for_each_piece(segment, slot.extents, 0, record.length, record.length, fill);
  fence_copies();
  return std::move(parts).verified();
}

}  // namespace

struct Promoter::Promotion {
  size_t item;
  // `held_before` is the number of earlier blocks of the request that were already in DRAM. They
  // must not be evicted to make room for this block.
  size_t held_before;
  BlockName name;
  TierBlock block;
  Stamp stamp = 0;
  bool restores_pin = false;
  // `slot` is the DRAM space that this block is loaded into. It is set from the start of the SSD
  // read until the block is committed.
  Pool::Taken slot{};
  // Keeps the slot allocated while the disk transfers data directly into it. The pointer is null if
  // the read uses a staging buffer.
  std::shared_ptr<LateSlots::Hold> hold{};
  bool claimed = false;
};

// This scope guard cleans up after promotions, even failed ones. It frees unused slots, and wakes
// the threads that wait for these blocks.
struct Promoter::Claims {
  ~Claims() {
    for (Promotion& one : promotions) promoter.unclaim(one);
  }
  Promoter& promoter;
  std::vector<Promotion>& promotions;
};

Promoter::Leases Promoter::promote(KeySpan keys, const Namespace& space, bool run,
                                   const CallLimits& limits, const OnRead& on_read) {
  // Once the deadline has passed, nobody needs the data. Loading it would only evict other blocks.
  if (limits.passed() || !limits.waits || !blocks_.table.any_demoted(keys, space, run))
    return Leases(blocks_.table);
  return load(keys, space, run, limits, on_read, false);
}

Promoter::Leases Promoter::load(KeySpan keys, const Namespace& space, bool run,
                                const CallLimits& limits, const OnRead& on_read,
                                bool restores_pins) {
  BlockTable& table = blocks_.table;
  Leases leases(table);
  const uint64_t batch = blocks_.clock.next(monotonic_now());
  std::vector<Promotion> promotions;
  // Holds the indexes of the keys that other threads are already promoting.
  std::vector<size_t> elsewhere;
  uint64_t bytes = 0;
  for (size_t i = 0; i < keys.size(); ++i) {
    const BlockName name = blocks_.stripes.name(keys[i], space);
    const Stamp stamp = make_stamp(batch, i);
    // If the block is already in DRAM, lease it. Otherwise it could be evicted while we load the
    // request's other blocks.
    if (const auto here = table.lease(name, stamp, false)) {
      leases.entries.push_back(here->entry);
    } else if (auto block = blocks_.tier_index.use_demoted(name, stamp)) {
      bytes += block->record.length;
      promotions.push_back(
          {i, leases.entries.size(), name, std::move(*block), stamp, restores_pins});
    } else if (table.holds(keys[i], space)) {
      elsewhere.push_back(i);
    } else if (run) {
      break;
    }
  }
  // If the request needs too much data from the SSD, load nothing. The client will retry with
  // smaller batches.
  if (limits.ssd_bytes_max != 0 && bytes > limits.ssd_bytes_max && promotions.size() > 1)
    return leases;
  {
    const Claims claims{*this, promotions};
    for (Promotion& one : promotions) {
      one.claimed = claim(one.name);
      if (!one.claimed) elsewhere.push_back(one.item);
    }
    promote_claimed(promotions, limits, on_read, &leases);
  }
  for (const size_t i : elsewhere) {
    const BlockName name = blocks_.stripes.name(keys[i], space);
    await_claim(name, limits);
    if (const auto here = table.lease(name, make_stamp(batch, i), false))
      leases.entries.push_back(here->entry);
  }
  return leases;
}

void Promoter::await_claim(const BlockName& name, const CallLimits& limits) {
  std::unique_lock lock(mutex_);
  while (claimed_.contains(name.fingerprint()) && !limits.passed() && !limits.stopped())
    released_.wait_for(lock, kClaimPause);
}

void Promoter::unclaim(Promotion& one) {
  if (!std::exchange(one.claimed, false)) return;
  if (const SlotId slot = one.slot.slot; slot != kNoSlot)
    one.hold != nullptr ? one.hold->free_at_end(slot) : blocks_.table.abort(slot);
  one.hold.reset();
  const std::lock_guard lock(mutex_);
  claimed_.erase(one.name.fingerprint());
  released_.notify_all();
}

// Reserves a block, so that no other thread loads it from the SSD. Returns false if another thread
// got there first.
bool Promoter::claim(const BlockName& name) {
  const std::lock_guard lock(mutex_);
  return blocks_.table.tier_of(name) == TierKind::kDisk &&
         claimed_.insert(name.fingerprint()).second;
}

void Promoter::promote_claimed(std::vector<Promotion>& promotions, const CallLimits& limits,
                               const OnRead& on_read, Leases* leases) {
  Tier& tier = *blocks_.tier_index.tier();
  std::vector<TierBlock> wanted;
  std::vector<Promotion*> claimed;
  for (Promotion& one : promotions) {
    if (!one.claimed) continue;
    wanted.push_back(one.block);
    claimed.push_back(&one);
  }
  // On a hung disk, every direct read would tie up a DRAM slot. So read into staging buffers while
  // any timed-out read still holds its slot.
  const bool direct = late_slots_.count() == 0;
  const auto prepare = [&, began = monotonic_now()](size_t i) -> std::optional<TierReader::Target> {
    Promotion& one = *claimed[i];
    if (!take_slot(&one, began, limits, leases)) return std::nullopt;
    if (!direct || shape_of(one.block.record.length).size_class != kLargeClass)
      return TierReader::Target{};
    one.hold = std::make_shared<LateSlots::Hold>(late_slots_);
    TierReader::Target target{{}, one.hold};
    // Round the read length up to the disk's alignment. This cannot overrun the slot, which
    // consists of whole pages.
    for (const Extent& extent : one.slot.extents)
      target.pieces.emplace_back(segment_.data() + extent.offset, disk_aligned(extent.bytes));
    return target;
  };
  const auto take = [&](size_t i, TierReader::Result result, std::span<const uint8_t> bytes) {
    Promotion& one = *claimed[i];
    BlockTable::Lease until_leased(blocks_.table);
    const auto here = verify_and_commit(one, result, bytes, &until_leased)
                          ? blocks_.table.lease(one.name, one.stamp, false)
                          : std::nullopt;
    if (here) leases->promoted.push_back(here->entry);
    unclaim(one);
    if (here && on_read) on_read(one.item, *here);
  };
  leases->promoted.reserve(promotions.size());
  tier.read(wanted, {limits.deadline, take, prepare, [&] { return limits.stopped(); }});
}

// Verifies and commits a block read from the SSD. Returns whether the block is now in DRAM.
bool Promoter::verify_and_commit(Promotion& one, TierReader::Result result,
                                 std::span<const uint8_t> bytes, BlockTable::Lease* lease) {
  if (result == TierReader::Result::kMissed) return false;
  std::optional<Checksums> parts;
  try {
    if (result != TierReader::Result::kLost)
      parts = fill_slot(segment_.data(), one.slot, one.block.record, bytes);
  } catch (const std::bad_alloc&) {
    return false;  // The block is a miss this time, and stays on the SSD.
  }
  if (!parts) {
    drop_damaged(one.block, result);
    return false;
  }
  blocks_.tier_index.tier()->note_checksum(one.block.ref, true);
  const bool committed = commit(one, std::move(*parts), lease);
  one.slot.slot = kNoSlot;
  return committed;
}

void Promoter::read(std::span<const TierBlock> blocks, Nanos deadline, const Take& take) {
  Tier& tier = *blocks_.tier_index.tier();
  const auto verify = [&](size_t i, TierReader::Result result, std::span<const uint8_t> bytes) {
    if (result != TierReader::Result::kBuffered) return;
    PartChecksums computed(blocks[i].record);
    computed.add(bytes);
    auto parts = std::move(computed).verified();
    if (!parts) return drop_damaged(blocks[i], result);
    tier.note_checksum(blocks[i].ref, true);
    take(i, bytes, std::move(*parts));
  };
  tier.read(blocks, {deadline, verify});
}

void Promoter::drop_damaged(const TierBlock& block, TierReader::Result result) {
  if (!blocks_.tier_index.lose(block, false)) return;
  blocks_.table.counters().corrupt.fetch_add(1, std::memory_order_relaxed);
  if (result != TierReader::Result::kLost)
    blocks_.tier_index.tier()->note_checksum(block.ref, false);
}

// Allocates the DRAM slot into which a block will be loaded. If DRAM is full, it may wait for the
// pool to grow or for SSD writes to finish.
bool Promoter::take_slot(Promotion* promotion, Nanos began, const CallLimits& limits,
                         Leases* leases) {
  while (true) {
    const bool over = limits.passed() || limits.stopped();
    const bool overdue = promotion->restores_pin || demotion_is_overdue(began, limits.deadline);
    const uint64_t catch_ups = blocks_.tier_index.status().catch_ups;
    const EvictionLimits eviction{
        .stamp = promotion->restores_pin ? kNoStamp : promotion->stamp,
        .unwritten = overdue,
        .moves_kept = promotion->restores_pin && blocks_.pins_lack_room.load()};
    const uint64_t length = promotion->block.record.length;
    auto slot = promotion->restores_pin ? blocks_.pin_room.take(length) : std::nullopt;
    if (!slot) slot = blocks_.evictor.take_slot(nullptr, length, eviction);
    if (slot) promotion->slot = std::move(*slot);
    if (slot || over) return slot.has_value();
    const TierIndex& tier = blocks_.tier_index;
    if (blocks_.evictor.growing() ||
        (!overdue && (tier.behind() || tier.status().catch_ups != catch_ups))) {
      std::this_thread::sleep_for(kRoomPause);
    } else if (leases->entries.size() > promotion->held_before) {
      // DRAM is full. Release a later block of the same prompt, so that it can be evicted. That
      // block would be useless without the one that we are loading.
      blocks_.table.release(leases->entries.back());
      leases->entries.pop_back();
    } else {
      return false;
    }
  }
}

// Returns whether the block is now in DRAM. If not, its slot has been freed.
bool Promoter::commit(const Promotion& one, Checksums parts, BlockTable::Lease* lease) {
  const BlockRecord& record = one.block.record;
  try {
    if (const auto part_size = blocks_.namespaces.part_size(record.part_bytes)) {
      const Status status = blocks_.table.commit(
          {record.key, &one.name.space, record.version, one.slot.slot, record.length, one.stamp,
           std::move(parts), record.text, *part_size, one.block.ref, record.replicas},
          Origin::kPromotion, lease);
      return status == Status::kOk || status == Status::kExists;
    }
    blocks_.table.abort(one.slot.slot);
  } catch (const std::bad_alloc&) {
    blocks_.table.abort(one.slot.slot);
  }
  return false;
}

}  // namespace kvstore
