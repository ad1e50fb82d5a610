#include "node/promoter.h"

#include <thread>

#include "values/crc32c.h"

namespace kvstore {
namespace {

constexpr std::chrono::milliseconds kRoomPause{1};
constexpr std::chrono::milliseconds kClaimPause{20};

// Copies a block into its slot; false if its bytes are not those that were put. One copy for
// all parts takes a sixth less CPU time from disk to slot than one for each part of 4 KiB.
bool fill_slot(uint8_t* segment, const Pool::Taken& slot, const BlockRecord& record,
               std::span<const uint8_t> bytes) {
  if (record.parts.size() != (record.length + record.part_bytes - 1) / record.part_bytes)
    return false;
  uint32_t checksum = 0;
  const uint8_t* from = bytes.data();
  for_each_piece(segment, slot.extents, 0, record.length, record.length,
                 [&](uint64_t, std::span<uint8_t> piece, bool) {
                   checksum = copy_crc32c(checksum, piece.data(), from, piece.size());
                   from += piece.size();
                 });
  return checksum == crc32c_of_parts(record.parts, record.part_bytes, record.length);
}

}  // namespace

struct Promoter::Promotion {
  size_t item;
  size_t held_before;  // blocks of the batch before it that are in DRAM
  BlockName name;
  TierBlock block;
  Stamp stamp = 0;
  Pool::Taken slot;
  bool done = false;
};

// Releases the claims when the promotion ends, also on failure.
struct Promoter::Claims {
  ~Claims() {
    const std::lock_guard lock(promoter.mutex_);
    for (const Promotion& done : promotions) promoter.claimed_.erase(done.name.fingerprint());
    promoter.released_.notify_all();
  }
  Promoter& promoter;
  const std::vector<Promotion>& promotions;
};

Promoter::Leases Promoter::promote(KeySpan keys, const Namespace& space, bool run,
                                   const CallLimits& limits, const OnRead& on_read) {
  BlockTable& table = blocks_.table;
  Leases leases(table);
  // A call that is late already would take memory from others for nothing.
  if (limits.passed() || !limits.waits || !table.any_demoted(keys, space, run)) return leases;
  const uint64_t batch = blocks_.clock.next(monotonic_now());
  std::vector<Promotion> promotions;
  std::vector<size_t> elsewhere;  // Other calls are promoting these.
  const auto find = [&](size_t i) {
    const BlockName name = blocks_.stripes.name(keys[i], space);
    const Stamp stamp = make_stamp(batch, i);
    // The whole batch is leased, so that a promotion does not evict another block of it.
    if (const auto here = table.lease(name, stamp, false)) {
      leases.entries.push_back(here->entry);
    } else if (auto block = blocks_.tier_index.find_demoted(name); block && claim(name)) {
      promotions.push_back({i, leases.entries.size(), name, std::move(*block), stamp, {}});
    } else if (block || table.holds(keys[i], space)) {
      elsewhere.push_back(i);
    } else {
      return false;
    }
    return true;
  };
  for (size_t i = 0; i < keys.size(); ++i) {
    if (!find(i) && run) break;
  }
  promote_claimed(promotions, limits, on_read, &leases);
  // A block that the tier has rewritten meanwhile is read once more, from its new place.
  for (const Promotion& one : std::exchange(promotions, {})) {
    if (one.done || limits.passed()) continue;
    const auto block = blocks_.tier_index.find_demoted(one.name);
    if (block && block->ref != one.block.ref) find(one.item);
  }
  if (!promotions.empty()) promote_claimed(promotions, limits, on_read, &leases);
  for (const size_t i : elsewhere) {
    const BlockName name = blocks_.stripes.name(keys[i], space);
    std::unique_lock lock(mutex_);
    while (claimed_.contains(name.fingerprint()) && !limits.passed() && !limits.stopped())
      released_.wait_for(lock, kClaimPause);
    lock.unlock();
    if (const auto here = table.lease(name, make_stamp(batch, i), false))
      leases.entries.push_back(here->entry);
  }
  return leases;
}

// It fails if another call is promoting the block, or has just done so.
bool Promoter::claim(const BlockName& name) {
  const std::lock_guard lock(mutex_);
  return blocks_.table.tier_of(name) == TierKind::kDisk &&
         claimed_.insert(name.fingerprint()).second;
}

void Promoter::promote_claimed(std::vector<Promotion>& promotions, const CallLimits& limits,
                               const OnRead& on_read, Leases* leases) {
  const Claims claims{*this, promotions};
  Tier& tier = *blocks_.tier_index.tier();
  std::vector<TierBlock> wanted(promotions.size());
  std::ranges::transform(promotions, wanted.begin(), &Promotion::block);
  const auto take_slots = [&, began = monotonic_now()] {
    size_t count = 0;
    while (count < promotions.size() && take_slot(&promotions[count], began, limits, leases))
      ++count;
    return count;
  };
  const auto take = [&](size_t i, std::span<const uint8_t> bytes, bool lost) {
    Promotion& one = promotions[i];
    if (bytes.empty() || !fill_slot(segment_.data(), one.slot, one.block.record, bytes)) {
      blocks_.table.abort(one.slot.slot);
      if ((lost || !bytes.empty()) && blocks_.tier_index.lose(one.block, false))
        blocks_.table.counters().corrupt.fetch_add(1, std::memory_order_relaxed);
    } else if (commit(one)) {
      one.done = true;
      tier.touch(one.block.ref, 0, 0, true);
      const auto here = blocks_.table.lease(one.name, one.stamp, false);
      if (here) leases->entries.push_back(here->entry);
      if (here && on_read) on_read(one.item, one.block.record, bytes);
    }
  };
  tier.read(wanted, limits.deadline, take, [&] { return limits.stopped(); }, take_slots);
}

// Waits only for what ends by itself: memory still to be populated, and a tier that is behind.
// Otherwise it gives up later blocks of the batch, which are of no use without this one.
bool Promoter::take_slot(Promotion* promotion, Nanos began, const CallLimits& limits,
                         Leases* leases) {
  while (true) {
    const bool over = limits.passed() || limits.stopped();
    const bool overdue = disk_is_late(began, limits.deadline);
    const uint64_t catch_ups = blocks_.tier_index.status().catch_ups;
    auto slot =
        blocks_.evictor.take_slot(promotion->block.record.length, {promotion->stamp, overdue});
    if (slot) promotion->slot = std::move(*slot);
    if (slot || over) return slot.has_value();
    const TierIndex& tier = blocks_.tier_index;
    if (blocks_.evictor.growing() ||
        (!overdue && (tier.behind() || tier.status().catch_ups != catch_ups))) {
      std::this_thread::sleep_for(kRoomPause);
    } else if (leases->entries.size() > promotion->held_before) {
      blocks_.table.release(leases->entries.back());
      leases->entries.pop_back();
    } else {
      return false;
    }
  }
}

// Returns whether the block is in DRAM now. If it is not, the slot is free again.
bool Promoter::commit(const Promotion& one) {
  const BlockRecord& record = one.block.record;
  try {
    if (const auto part_size = blocks_.namespaces.part_size(record.part_bytes)) {
      const Status status = blocks_.table.commit(
          {record.key, &one.name.space, record.version, one.slot.slot, record.length, one.stamp,
           Checksums(record.parts), record.text, *part_size, one.block.ref, record.replicas});
      return status == Status::kOk || status == Status::kExists;
    }
    blocks_.table.abort(one.slot.slot);
  } catch (const std::bad_alloc&) {
    blocks_.table.abort(one.slot.slot);
  }
  return false;
}

}  // namespace kvstore
