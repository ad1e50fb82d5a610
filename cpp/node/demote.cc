// What the table (blocks.h) does with the SSD tier: blocks are demoted to it before they
// leave memory, found there when memory has them no more, and go when their region is needed.
//
// A stripe knows both tiers under one lock, so a block that moves is always in one of them.
#include <algorithm>
#include <cstring>
#include <functional>
#include <new>

#include "node/blocks.h"
#include "node/stripe.h"

namespace kvstore {
namespace {

// Of a region that is reused, at most this share is written again: so much is added to what a byte
// costs the disk.
constexpr uint64_t kAgainShare = 16;

}  // namespace

// Names, and tokens by raw keys, may be the same in two namespaces.
uint64_t Blocks::name_ssd(uint64_t hashed, const Namespace& space) const {
  return (hashed ^ (uint64_t{space.id} + 1)) * 0x9E3779B97F4A7C15ULL;
}

// ---- finding -----------------------------------------------------------------------------------

// REQUIRES: the stripe's lock. `off`: also where it cannot be read now.
std::optional<DiskRef> Blocks::ref_ssd(const Stripe& stripe, uint64_t hashed, const BlockKey& key,
                                       const Namespace& space, bool off) const {
  if (ssd_ == nullptr) return std::nullopt;
  const auto at = stripe.on_ssd.find(name_ssd(hashed, space));
  const bool found =
      at != stripe.on_ssd.end() && (off || ssd_->of(at->second).on()) &&
      ssd_->of(at->second).holds(at->second, key, &space.digest, space.version.load());
  return found ? std::optional(at->second) : std::nullopt;
}

std::optional<DiskFound> Blocks::find_on_ssd(const BlockKey& key, const Namespace& space) const {
  const uint64_t hashed = hash(key);
  const Stripe& stripe = stripe_of(hashed);
  const std::lock_guard lock(stripe.mutex);
  if (find(stripe, hashed, key, space) != kNotHere) return std::nullopt;
  const auto ref = ref_ssd(stripe, hashed, key, space);
  return ref ? ssd_->of(*ref).find(*ref) : std::nullopt;
}

// Of a run, whether any of the leading blocks that are held is.
bool Blocks::any_on_ssd(std::span<const BlockKey> keys, const Namespace& space, bool run) const {
  if (ssd_ == nullptr || !ssd_->on()) return false;
  bool any = false;
  for_each(keys, [&](size_t i, uint64_t hashed) {
    const Stripe& stripe = stripe_of(hashed);
    const uint32_t version = space.version.load();
    const auto here = stripe.peek(
        hashed, [&](uint32_t id) { return stripe.entry(id).is_named(keys[i], space.id, version); });
    if (here.value_or(false)) return true;
    any = find_on_ssd(keys[i], space).has_value();
    return !any && (!run || holds(keys[i], hashed, space));  // (the index was changed just now)
  });
  return any;
}

bool Blocks::commit_promoted(const DiskFound& found, SlotId slot, const Namespace& space,
                             Stamp stamp) {
  const BlockRecord& record = found.record;
  const auto part_size_id = part_size(record.part_bytes);
  if (!part_size_id) {
    pool_.free(slot);
    return false;
  }
  try {
    const Status status = commit({record.key, find_namespace(space.digest), record.version, slot,
                                  record.length, stamp, Checksums(record.parts), record.text,
                                  *part_size_id, found.ref, record.replicas});
    return status == Status::kOk || status == Status::kExists;
  } catch (const std::bad_alloc&) {
    pool_.free(slot);  // the table has no memory for it
    return false;
  }
}

// ---- down: choose → write → drop ---------------------------------------------------------------

// The block at `id`, which nobody holds, leaves memory; what is worth it is demoted first,
// and the lock given back meanwhile.
Blocks::Going Blocks::evict_block(std::unique_lock<std::mutex>& lock, Stripe& stripe, uint32_t id,
                                  const EvictionLimits& limits) {
  if (ssd_ != nullptr && ssd_->on()) {
    const Going going = demote(lock, stripe, id, limits);
    if (going != Going::kWritten) return going;
  }
  drop(stripe, id, Reason::kEvicted);
  return Going::kGone;
}

Blocks::Going Blocks::demote(std::unique_lock<std::mutex>& lock, Stripe& stripe, uint32_t id,
                             const EvictionLimits& limits, uint64_t life_at_risk) {
  Entry& entry = stripe.entry(id);
  const Namespace& space = namespace_of(entry);
  const uint64_t hashed = hash(entry.key);
  const auto copy = ref_ssd(stripe, hashed, entry.key, space);
  const bool worth = copy ? copy->life <= life_at_risk
                          : entry.has(Entry::kUsedAgain) || ssd_->admits(name_ssd(hashed, space));
  if (!worth || (!copy && !ssd_takes(space))) return Going::kWritten;
  const uint64_t length = segment_.header(entry.slot).length;
  // Before anything is held: they take memory.
  BlockRecord record = record_of(stripe, id, space);
  const Extents extents = pool_.extents(entry.slot, length);
  bool later = false;
  const auto room = ssd_->reserve(length, &later);
  if (later && !limits.unwritten) return Going::kLater;
  if (later) ssd_->passed_over();
  if (!room) return Going::kWritten;
  hold(entry);  // as for a reader
  lock.unlock();
  uint8_t* to = room->memory.data();
  for_each_piece(segment_.data(), extents, 0, length, length,
                 [&](uint64_t, std::span<uint8_t> piece, bool) {
                   memcpy(to, piece.data(), piece.size());
                   to += piece.size();
                 });
  lock.lock();
  const bool here = entry.live() && entry.version == space.version.load();
  if (here) {
    enter_ssd(stripe, hashed, space, room->ref, std::move(record), copy.has_value());
  } else {  // removed meanwhile, or cleared
    ssd_->of(room->ref).abort(room->ref);
  }
  release(stripe, id);
  if (!here) return Going::kGone;
  const bool used = entry.busy() || stripe.policy->stamp_of(id) >= limits.stamp;
  return used ? Going::kUsed : Going::kWritten;
}

BlockRecord Blocks::record_of(const Stripe& stripe, uint32_t id, const Namespace& space) const {
  const Entry& entry = stripe.entry(id);
  const auto text = stripe.texts.find(id);
  return {entry.key,
          &space.digest,
          entry.version,
          segment_.header(entry.slot).length,
          part_sizes_[entry.part_size()].load(),
          {entry.parts().begin(), entry.parts().end()},
          text == stripe.texts.end() ? std::string() : text->second,
          stripe.policy->stamp_of(id),
          stripe.replicas[id]};
}

void Blocks::enter_ssd(Stripe& stripe, uint64_t hashed, const Namespace& space, DiskRef ref,
                       BlockRecord record, bool again) {
  count_ssd(space, static_cast<int64_t>(record.length));
  ssd_->of(ref).commit(ref, std::move(record), again);
  try {
    const auto [at, is_new] = stripe.on_ssd.try_emplace(name_ssd(hashed, space), ref);
    if (is_new) return;
    // It is of a version that was cleared, or is written again.
    count_ssd(space, -ssd_->of(at->second).erase(at->second));
    at->second = ref;
  } catch (const std::bad_alloc&) {
    count_ssd(space, -ssd_->of(ref).erase(ref));
  }
}

std::vector<EntryRef> Blocks::by_age() const {
  std::vector<std::pair<Stamp, EntryRef>> held;
  for (uint32_t number = 0; number < kStripes; ++number) {
    const Stripe& stripe = stripes_[number];
    const std::lock_guard lock(stripe.mutex);
    for (uint32_t id = 0; id < stripe.num_entries; ++id) {
      if (stripe.entry(id).live()) held.emplace_back(stripe.policy->stamp_of(id), stripe.ref(id));
    }
  }
  std::ranges::sort(held, std::greater());
  std::vector<EntryRef> refs;
  refs.reserve(held.size());
  for (const auto& [stamp, ref] : held) refs.push_back(ref);
  return refs;
}

std::map<uint64_t, uint64_t> Blocks::bytes_by_life() const {
  std::map<uint64_t, uint64_t> bytes;
  const uint64_t region_bytes = ssd_->region_bytes();
  for (uint32_t number = 0; number < kStripes; ++number) {
    const Stripe& stripe = stripes_[number];
    const std::lock_guard lock(stripe.mutex);
    for (uint32_t id = 0; id < stripe.num_entries; ++id) {
      const Entry& entry = stripe.entry(id);
      const uint64_t length = entry.live() ? disk_aligned(segment_.header(entry.slot).length) : 0;
      if (length == 0 || length > region_bytes) continue;
      const auto copy = ref_ssd(stripe, hash(entry.key), entry.key, namespace_of(entry));
      bytes[copy ? copy->life : 0] += region_bytes / (region_bytes / length);
    }
  }
  return bytes;
}

bool Blocks::demote_copy(EntryRef ref, uint64_t life_at_risk) {
  Stripe& stripe = stripes_[ref >> kEntryBits];
  std::unique_lock lock(stripe.mutex);
  const uint32_t id = ref & kEntryMask;
  return !stripe.entry(id).live() || demote(lock, stripe, id, {}, life_at_risk) != Going::kLater;
}

// ---- out ---------------------------------------------------------------------------------------

bool Blocks::erase_from_ssd(Stripe& stripe, uint64_t hashed, const BlockKey& key,
                            const Namespace& space) {
  const auto ref = ref_ssd(stripe, hashed, key, space, true);
  if (!ref) return false;
  count_ssd(space, -ssd_->of(*ref).erase(*ref));
  stripe.on_ssd.erase(name_ssd(hashed, space));
  return true;
}

void Blocks::drop_from_ssd(const DiskFound& found) {
  Stripe& stripe = stripe_of(hash(found.record.key));
  const std::lock_guard lock(stripe.mutex);
  if (leave_ssd(stripe, found.ref, found.record, false))
    counters_.corrupt.fetch_add(1, std::memory_order_relaxed);
}

// REQUIRES: the stripe's lock. False: another one stands there under that key, or none.
bool Blocks::leave_ssd(Stripe& stripe, DiskRef ref, const BlockRecord& record, bool told) {
  const Namespace* const space = find_namespace(*record.space);
  const uint64_t hashed = hash(record.key);
  const auto at = stripe.on_ssd.find(name_ssd(hashed, *space));
  if (at == stripe.on_ssd.end() || at->second != ref) return false;
  stripe.on_ssd.erase(at);
  count_ssd(*space, -ssd_->of(ref).erase(ref, told));
  if (find(stripe, hashed, record.key, *space) != kNotHere) return true;
  stripe.note(record.key, TierKind::kNone);
  if (told) log_eviction(record.key);  // its region is needed
  return true;
}

void Blocks::clear_ssd(Stripe& stripe, const Namespace& space) {
  if (ssd_ == nullptr) return;
  std::erase_if(stripe.on_ssd, [&](const auto& known) {
    const DiskRef ref = known.second;
    const auto found =
        ssd_->of(ref).is_of(ref, &space.digest) ? ssd_->of(ref).find(ref) : std::nullopt;
    if (!found || found->record.version >= space.version.load()) return false;
    count_ssd(space, -ssd_->of(ref).erase(ref, true));
    if (find(stripe, hash(found->record.key), found->record.key, space) == kNotHere)
      stripe.note(found->record.key, TierKind::kNone);
    return true;
  });
}

void Blocks::empty_region(const Regions::Leaving& leaving, Nanos deadline) {
  write_again(leaving.used, deadline);
  Stamp victim = kNoStamp;
  for (const DiskRef ref : leaving.blocks) {
    const auto found = ssd_->of(ref).find(ref);
    if (!found) continue;
    victim = std::min(victim, found->record.used);
    Stripe& stripe = stripe_of(hash(found->record.key));
    const std::lock_guard lock(stripe.mutex);
    leave_ssd(stripe, ref, found->record, true);
  }
  if (victim != kNoStamp) ssd_victim_.store(victim);
  ssd_->disk(leaving.disk).forget(leaving.region);
}

// What was asked for on the disk, and is not in memory (where it would be written when it leaves).
void Blocks::write_again(const std::vector<DiskRef>& used, Nanos deadline) {
  std::vector<DiskFound> wanted;
  uint64_t bytes = 0;
  for (const DiskRef ref : used) {
    auto found = ssd_->of(ref).find(ref);
    if (!found || !find_on_ssd(found->record.key, *find_namespace(*found->record.space))) continue;
    bytes += found->record.length;
    if (bytes > ssd_->region_bytes() / kAgainShare) break;
    wanted.push_back(std::move(*found));
  }
  ssd_->read(wanted, deadline, [&](size_t i, std::span<const uint8_t> bytes_of, bool) {
    const DiskFound& found = wanted[i];
    BlockRecord record = found.record;  // before anything is held: it takes memory
    bool later = false;
    const auto room = bytes_of.empty() ? std::nullopt : ssd_->reserve(bytes_of.size(), &later);
    if (!room) return;
    memcpy(room->memory.data(), bytes_of.data(), bytes_of.size());
    const Namespace& space = *find_namespace(*found.record.space);
    const uint64_t hashed = hash(found.record.key);
    Stripe& stripe = stripe_of(hashed);
    const std::lock_guard lock(stripe.mutex);
    if (ref_ssd(stripe, hashed, found.record.key, space) == found.ref) {
      enter_ssd(stripe, hashed, space, room->ref, std::move(record), true);
    } else {
      ssd_->of(room->ref).abort(room->ref);
    }
  });
}

void Blocks::report_ssd(const Stripe& stripe, std::vector<BlockEvent>* events) const {
  for (const auto& [name, ref] : stripe.on_ssd) {
    const auto found = ssd_->of(ref).on() ? ssd_->of(ref).find(ref) : std::nullopt;
    if (!found) continue;
    const BlockKey& key = found->record.key;
    if (find(stripe, hash(key), key, *find_namespace(*found->record.space)) == kNotHere)
      events->push_back({key, TierKind::kDisk});
  }
}

// ---- a restart ---------------------------------------------------------------------------------

std::vector<Disks::Restored> Blocks::restore_ssd(
    const std::vector<std::optional<JournalTable>>& journals) {
  const auto space = [&](const std::string& digest, uint32_t version) -> const std::string* {
    Namespace* const named = open_namespace(digest);
    if (named == nullptr) return nullptr;
    if (version > 0) clear(*named, version);
    return &named->digest;
  };
  auto outcomes = ssd_->restore(journals, space, [&](DiskRef ref, const BlockRecord& record) {
    const Namespace& of = *find_namespace(*record.space);
    const uint64_t hashed = hash(record.key);
    Stripe& stripe = stripe_of(hashed);
    const std::lock_guard lock(stripe.mutex);
    if (record.version != of.version.load()) return false;
    if (!stripe.on_ssd.try_emplace(name_ssd(hashed, of), ref).second) return false;
    stripe.note(record.key, TierKind::kDisk);
    count_ssd(of, static_cast<int64_t>(record.length));
    return true;
  });
  for (const auto& journal : journals) {
    if (journal) restore_labels(*journal);
  }
  return outcomes;
}

}  // namespace kvstore
