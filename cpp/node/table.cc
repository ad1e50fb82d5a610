#include "node/table.h"

#include <unordered_set>

#include "eviction/quotas.h"
#include "values/crc32c.h"
#include "values/notices.h"

namespace kvstore {
namespace {

SoftPins::Chooses of_same_tenant(const Namespace& space) {
  return [&space](const Namespace& other) { return other.tenant.load() == space.tenant.load(); };
}

}  // namespace

BlockTable::BlockTable(Pool& pool, const Stripes& stripes, NamespaceRegistry& namespaces,
                       const BatchClock& clock, EvictionOrder& order, PlannedOrder& planned,
                       Quotas& quotas, TierIndex& tier_index, ChangeLog& log,
                       PerStripe<Tombstones>& tombstones, UseLog& uses)
    : pool_(pool),
      stripes_(stripes),
      namespaces_(namespaces),
      clock_(clock),
      order_(order),
      planned_(planned),
      quotas_(quotas),
      tier_index_(tier_index),
      log_(log),
      tombstones_(tombstones),
      uses_(uses) {}

Status BlockTable::commit(Committing block, Origin origin, Lease* lease) {
  Status status;
  try {
    status = insert(block, origin, lease);
  } catch (const std::bad_alloc&) {
    status = Status::kOutOfSpace;  // There is no memory for an entry.
  }
  if (status != Status::kOk) pool_.free(block.slot);
  return status;
}

Status BlockTable::restore_kept(Committing block, Lease* lease) {
  try {
    return insert(block, Origin::kRestart, lease);
  } catch (const std::bad_alloc&) {
    return Status::kOutOfSpace;
  }
}

Status BlockTable::insert(Committing& block, Origin origin, Lease* leased) {
  const BlockName name = stripes_.name(block.key, *block.space);
  const LockedStripe stripe = stripes_.lock(name.hash);
  if (origin != Origin::kCopy) block.put_at = std::max(block.put_at, block.stamp >> kDepthBits);
  const auto lease_if_asked = [&](uint32_t id) {
    if (leased == nullptr || id == kNotHere) return;
    lease(stripe, id);
    leased->entry = stripe->ref(id);
  };
  if (const Status status = admit(stripe, name, block, origin); status != Status::kOk) {
    if (status == Status::kExists) lease_if_asked(stripe->find_any_version(name));
    return status;
  }
  if (!block.text.empty() && clock_.timed() && (origin == Origin::kPut || origin == Origin::kCopy))
    note_arrival(stripe, name, block, origin == Origin::kPut);
  const uint32_t id = add_entry(stripe, name, block, origin);
  slot_bytes_.fetch_add(stripe->slot_bytes(id), std::memory_order_relaxed);
  count_arrival(block, origin);
  lease_if_asked(id);
  return Status::kOk;
}

// Returns kOk if the block may be inserted into the table. If that block is also on the SSD,
// `block.from` is left pointing to the SSD copy.
Status BlockTable::admit(const LockedStripe& stripe, const BlockName& name, Committing& block,
                         Origin origin) {
  if (block.version != name.space.version.load()) return Status::kStale;
  if (origin == Origin::kCopy && block.copy_epoch != copy_epoch()) return Status::kMiss;
  if (clock_.timed() && origin != Origin::kPromotion &&
      !tombstones_[stripe].admit(name.fingerprint(), block.put_at, block.copied_at))
    return Status::kMiss;
  if (const uint32_t id = stripe->find_any_version(name); id != kNotHere) {
    if (stripe->entry(id).version == block.version) {
      order_.touch(stripe, id, block.stamp, false);
      stripe->replicas[id] = std::max(stripe->replicas[id], block.replicas);
      if (block.replicas > 1) uses_.turn_on();
      return Status::kExists;
    }
    // The table has a block with this key from before the namespace was cleared. Replace it.
    drop(stripe, id, Reason::kCleared);
  }
  const auto is_equal = [&](const TierBlock& copy) {
    const uint64_t part_bytes = namespaces_.part_bytes(block.part_size);
    return copy.record.checksums == summarize(block.parts, part_bytes, block.length);
  };
  auto in_tier = tier_index_.find(stripe, name);
  // A block that is restored after a restart, or that is about to be pinned, belongs in DRAM even if
  // the SSD has its key. A client may have stored different data there, so compare the checksums.
  if ((origin == Origin::kRestart || block.pins) && in_tier) {
    const auto copy = tier_index_.tier()->find(*in_tier);
    if (copy && is_equal(*copy)) {
      block.from = in_tier;
    } else if (block.pins && block.text.empty()) {
      in_tier.reset();  // Two engines' KV for one hash is equally good, so the pinned one stays.
    }
  }
  if (in_tier != block.from) return in_tier && !block.from ? Status::kExists : Status::kMiss;
  const auto ref = in_tier ? std::nullopt : tier_index_.find(stripe, name, Tier::Held::kOffline);
  if (!ref) return Status::kOk;
  // An offline disk holds an older block with this key. Erase that copy now, so that it does not
  // reappear when the disk comes back online. But a copy that is as good as the new block stays if
  // it carries a pin from the last shutdown, which the disk has yet to restore.
  const auto copy = tier_index_.tier()->find(*ref);
  if (!copy || !copy->record.kept || (!block.text.empty() && !is_equal(*copy)))
    tier_index_.erase(stripe, name);
  return Status::kOk;
}

uint32_t BlockTable::add_entry(const LockedStripe& stripe, const BlockName& name, Committing& block,
                               Origin origin) {
  const Namespace& space = name.space;
  const std::optional<TierRef>& in_tier = block.from;
  const uint32_t id = stripe->add();
  Entry& entry = stripe->entry(id);
  try {  // All that can fail comes before the entry can be found, so none is ever half made.
    planned_.make_room(stripe, id);
    order_.make_room(stripe, id, block.stamp);
    entry.set_parts(block.parts);
    if (!block.text.empty()) stripe->set_text(id, std::move(block.text));
  } catch (const std::bad_alloc&) {
    stripe->free(id);
    throw;
  }
  entry.set_name(block.key, space.id << kPartSizeBits | block.part_size, block.version);
  entry.slot = block.slot;
  entry.num_leases = entry.num_pins = 0;
  // A block that was copied from another node may have been popular there. Mark it as reused,
  // because a full SSD may admit only reused blocks.
  entry.flags = in_tier || origin == Origin::kCopy || block.reused
                    ? Entry::kInUse | Entry::kUsedAgain
                    : Entry::kInUse;
  if (block.hot) entry.flags |= Entry::kHotCopy;
  if (in_tier) entry.flags |= Entry::kUnread;
  stripe->replicas[id] = block.replicas;
  const uint32_t content_id = content_id_of(entry.parts());
  entry.size_class = pool_.commit(block.slot, block.key, block.length, content_id, stripe->ref(id));
  try {
    order_.insert(stripe, id, block.stamp, name.hash, in_tier.has_value());
  } catch (const std::bad_alloc&) {
    stripe->free(id);
    throw;
  }
  stripe->insert(name.hash, id);
  log_.add(stripe, block.key, space, TierKind::kMemory);
  planned_.exempt(stripe, id, block.exemption);
  planned_.protect(stripe, id);
  // While the block is in DRAM, its SSD copy is redundant. Tell the SSD to evict that copy first.
  if (in_tier && planned_.on()) tier_index_.tier()->classify(*in_tier, EvictionClass::kEvictFirst);
  quotas_.add(stripe, id, space);
  return id;
}

void BlockTable::count_arrival(const Committing& block, Origin origin) {
  const Namespace& space = *block.space;
  num_evictable_.fetch_add(1, std::memory_order_relaxed);
  space.blocks.fetch_add(1);
  namespaces_.note_use(space);
  space.bytes.fetch_add(static_cast<int64_t>(block.length), std::memory_order_relaxed);
  if (origin == Origin::kPut) space.put_bytes.fetch_add(block.length, std::memory_order_relaxed);
  if (block.replicas > 1) {
    const UseLog::Use use{block.key, block.length,
                          block.put_at << kDepthBits | (block.stamp & make_stamp(0, 0)),
                          block.replicas};
    if (origin == Origin::kPut) {
      uses_.add_put(use);
    } else if (origin == Origin::kPromotion) {
      uses_.add_use(use);
    } else {
      uses_.turn_on();
    }
  }
  if (block.hot) hot_bytes_.fetch_add(block.length, std::memory_order_relaxed);
  counters_.committed_bytes.fetch_add(block.length, std::memory_order_relaxed);
  (origin == Origin::kRestart ? counters_.restored_from_pool : counters_.commits)
      .fetch_add(1, std::memory_order_relaxed);
}

TierKind BlockTable::tier_of(const BlockName& name) const {
  const auto seen = stripes_.peek(name);
  if (seen && *seen != kNoEntry) return TierKind::kMemory;
  if (seen && tier_index_.tier() == nullptr) return TierKind::kNone;
  const auto [stripe, id] = stripes_.find(name);
  if (id != kNotHere) return TierKind::kMemory;
  return tier_index_.find(stripe, name) ? TierKind::kDisk : TierKind::kNone;
}

bool BlockTable::any_demoted(KeySpan keys, const Namespace& space, bool run) const {
  if (!tier_index_.status().online) return false;
  TierKind tier = TierKind::kNone;
  stripes_.for_keys(keys, space, [&](size_t, const BlockName& name) {
    tier = tier_of(name);
    return tier == TierKind::kMemory || (tier == TierKind::kNone && !run);
  });
  return tier == TierKind::kDisk;
}

bool BlockTable::touch(const BlockName& name, Stamp stamp, bool used) {
  const auto [stripe, id] = stripes_.find(name);
  if (id == kNotHere) {
    const auto before = tier_index_.touch(stripe, name, stamp, 1);
    if (before && before->replicas > 1 && (uses_.is_due(before->used) || !uses_.is_on()))
      uses_.add_use({name.key, before->length, stamp, before->replicas});
    const bool has_grace =
        before && planned_.on() && (used || planned_.shares_grace(stamp, before->length));
    if (const auto ref = has_grace ? tier_index_.find(stripe, name) : std::nullopt)
      tier_index_.tier()->protect(*ref);
    return before.has_value();
  }
  note_use(stripe, id, stamp);
  order_.touch(stripe, id, stamp, used);
  // When a cluster client puts a block that is already stored, the node sees only a touch. Give
  // that block the same brief protection from eviction that a new block gets.
  used ? planned_.protect(stripe, id) : planned_.protect_prefix(stripe, id);
  return true;
}

void BlockTable::note_use(const LockedStripe& stripe, uint32_t id, Stamp stamp) {
  if (uses_.is_on() && stripe->replicas[id] > 1 && uses_.is_due(order_.stamp_of(stripe, id)))
    uses_.add_use({stripe->entry(id).key, stripe->header(id).length, stamp, stripe->replicas[id]});
}

void BlockTable::want(const BlockName& name, uint8_t replicas) {
  const auto [stripe, id] = stripes_.find(name);
  const std::optional<RecordUse> before =
      id == kNotHere ? tier_index_.touch(stripe, name, 0, replicas)
                     : RecordUse{0, stripe->header(id).length, stripe->replicas[id]};
  if (!before || before->replicas >= replicas) return;
  if (id != kNotHere) stripe->replicas[id] = replicas;
  uses_.add_put({name.key, before->length, make_stamp(clock_.current(), 0), replicas});
}

void BlockTable::refresh(const BlockName& name, Stamp stamp, uint8_t replicas) {
  const auto [stripe, id] = stripes_.find(name);
  if (id == kNotHere) {
    if (tier_index_.touch(stripe, name, stamp, replicas)) uses_.turn_on();
  } else if (stamp > order_.stamp_of(stripe, id)) {
    uses_.turn_on();
    stripe->replicas[id] = std::max(stripe->replicas[id], replicas);
    order_.touch(stripe, id, stamp, true);
    planned_.read(stripe, id);
  }
}

std::optional<Found> BlockTable::lease(const BlockName& name, Stamp stamp, bool used) {
  const auto [stripe, id] = stripes_.find(name);
  if (id == kNotHere) return std::nullopt;
  lease(stripe, id);
  if (used) stripe->entry(id).flags &= static_cast<uint8_t>(~Entry::kUnread);
  note_use(stripe, id, stamp);
  order_.touch(stripe, id, stamp, used);
  planned_.read(stripe, id);
  return found(stripe, id);
}

void BlockTable::lease(const LockedStripe& stripe, uint32_t id) {
  become_busy(stripe, id);
  ++stripe->entry(id).num_leases;
  num_leased_.fetch_add(1, std::memory_order_relaxed);
}

void BlockTable::lease_again(EntryRef ref) {
  const auto [stripe, id] = stripes_.lock_entry(ref);
  require(stripe->entry(id).num_leases > 0, "a lease is shared only while one is open");
  lease(stripe, id);
}

void BlockTable::release(EntryRef ref) {
  const auto [stripe, id] = stripes_.lock_entry(ref);
  release(stripe, id);
}

void BlockTable::release(const LockedStripe& stripe, uint32_t id) {
  Entry& entry = stripe->entry(id);
  require(entry.num_leases > 0, "a lease is released once");
  --entry.num_leases;
  num_leased_.fetch_sub(1, std::memory_order_relaxed);
  if (!entry.has(Entry::kDoomed)) return become_idle(stripe, id);
  if (entry.num_leases > 0) return;
  count_busy(stripe, id, -1);
  pool_.free(entry.slot);
  stripe->free(id);
}

SlotId BlockTable::move(const LockedStripe& stripe, uint32_t id, SlotId to) {
  Entry& entry = stripe->entry(id);
  require(entry.live() && entry.movable(true), "only a movable block is moved");
  const SlotHeader& from = stripe->header(id);
  pool_.commit(to, entry.key, from.length, from.content_id, stripe->ref(id));
  if (entry.busy()) order_.count_busy(stripe, id, -1);
  std::swap(entry.slot, to);
  if (entry.busy()) order_.count_busy(stripe, id, 1);
  order_.note_use(stripe, id, order_.stamp_of(stripe, id));
  return to;
}

Found BlockTable::found(const LockedStripe& stripe, uint32_t id) const {
  const Entry& entry = stripe->entry(id);
  const SlotHeader& header = stripe->header(id);
  return {stripe->ref(id),
          entry.slot,
          header.generation.load(std::memory_order_relaxed),
          header.length,
          namespaces_.part_bytes(entry.part_size()),
          entry.parts(),
          pool_.extents(entry.slot, header.length)};
}

BlockRecord BlockTable::record(const LockedStripe& stripe, uint32_t id,
                               const Namespace& space) const {
  const Entry& entry = stripe->entry(id);
  const uint64_t length = stripe->header(id).length;
  const uint64_t part_bytes = namespaces_.part_bytes(entry.part_size());
  return {entry.key,           &space.digest,
          entry.version,       length,
          part_bytes,          summarize(entry.parts(), part_bytes, length),
          stripe->text(id),    order_.stamp_of(stripe, id),
          stripe->replicas[id]};
}

bool BlockTable::begin_pin(const LockedStripe& stripe, uint32_t id, const Namespace& space,
                           bool moved) {
  if (!stripe->entry(id).pinned() && !quotas_.begin_pin(stripe, id, space, moved)) {
    counters_.pins_refused.fetch_add(1, std::memory_order_relaxed);
    return false;
  }
  become_busy(stripe, id);
  return true;
}

bool BlockTable::pin(const BlockKey& key, const Namespace& space, uint64_t* generation,
                     uint64_t* bytes) {
  const auto [stripe, id] = stripes_.find(stripes_.name(key, space));
  if (id == kNotHere || stripe->entry(id).num_pins == UINT16_MAX) return false;
  if (!begin_pin(stripe, id, space, false)) return false;
  ++stripe->entry(id).num_pins;
  if (generation != nullptr) *generation = stripe->header(id).generation.load();
  if (bytes != nullptr) *bytes = stripe->header(id).length;
  return true;
}

bool BlockTable::unpin(const BlockKey& key, const Namespace& space, uint64_t generation) {
  const auto [stripe, id] = stripes_.find(stripes_.name(key, space));
  if (id == kNotHere || stripe->entry(id).num_pins == 0) return false;
  if (generation != 0 && generation != stripe->header(id).generation.load()) return false;
  --stripe->entry(id).num_pins;
  if (!stripe->entry(id).pinned()) quotas_.count_pin(stripe, id, space, -1);
  become_idle(stripe, id);
  return true;
}

bool BlockTable::pin_softly(const BlockKey& key, const Namespace& space, Nanos deadline,
                            bool moved) {
  const auto [stripe, id] = stripes_.find(stripes_.name(key, space));
  if (id == kNotHere) return false;
  end_soft_pin(stripe, id);
  if (!soft_pins_.add(stripe, id, space, deadline)) return false;
  if (!begin_pin(stripe, id, space, moved)) {
    soft_pins_.erase(stripe, id);
    return false;
  }
  stripe->entry(id).flags |= Entry::kSoftPinned;
  return true;
}

void BlockTable::end_soft_pin(const LockedStripe& stripe, uint32_t id) {
  Entry& entry = stripe->entry(id);
  if (!entry.has(Entry::kSoftPinned)) return;
  soft_pins_.erase(stripe, id);
  entry.flags ^= Entry::kSoftPinned;
  if (!entry.pinned()) quotas_.count_pin(stripe, id, namespaces_.at(entry.name_space()), -1);
  become_idle(stripe, id);
}

bool BlockTable::end_oldest_soft_pin(const SoftPins::Chooses& chooses, Stamp limit) {
  const auto oldest = soft_pins_.oldest(chooses, limit);
  if (oldest) end_soft_pin(oldest->stripe, oldest->id);
  return oldest.has_value();
}

bool BlockTable::has_room_to_pin(const Namespace& space, uint64_t bytes) const {
  const auto soft_bytes = static_cast<int64_t>(soft_pins_.bytes(of_same_tenant(space)));
  return quotas_.within_pin_fraction(space.tenant.load(), static_cast<int64_t>(bytes) - soft_bytes);
}

void BlockTable::free_pin_quota(const BlockKey& key, const Namespace& space, bool moved) {
  const SoftPins::Chooses shares_quota = of_same_tenant(space);
  const auto would_help = [&] {
    const auto [stripe, id] = stripes_.find(stripes_.name(key, space));
    if (id == kNotHere || stripe->entry(id).pinned()) return false;
    const auto length = static_cast<int64_t>(stripe->header(id).length);
    return !quotas_.pins_fit(stripe, id, length, moved) &&
           quotas_.pins_fit(stripe, id,
                            length - static_cast<int64_t>(soft_pins_.bytes(shares_quota)), moved);
  };
  while (soft_pins_.any() && would_help()) {
    if (!end_oldest_soft_pin(shares_quota)) return;
  }
}

bool BlockTable::keep(const BlockKey& key, const Namespace& space, bool kept, bool moved) {
  const auto [stripe, id] = stripes_.find(stripes_.name(key, space));
  if (id == kNotHere) return false;
  Entry& entry = stripe->entry(id);
  if (entry.has(Entry::kKept) == kept) return kept;
  if (kept && !begin_pin(stripe, id, space, moved)) return false;
  entry.flags ^= Entry::kKept;
  if (!entry.pinned()) quotas_.count_pin(stripe, id, space, -1);
  become_idle(stripe, id);
  return true;
}

void warn_of_unrestored_pins(uint64_t count) {
  if (count == 0) return;
  add_notice("warning", std::to_string(count) +
                            " pins from before the restart are lost: they exceed --pin-fraction, "
                            "or their blocks could not be loaded into DRAM");
}

// Records the unpin in `tombstones_`. The block's hash is inverted there, so that the record is not
// mistaken for a removal of the block.
bool BlockTable::unkeep(const BlockKey& key, const Namespace& space) {
  const BlockName name = stripes_.name(key, space);
  if (clock_.timed())
    tombstones_[stripes_.lock(name.hash)].add(~name.fingerprint(), clock_.current());
  return keep(key, space, false);
}

bool BlockTable::is_kept(const BlockKey& key, const Namespace& space) const {
  const auto [stripe, id] = stripes_.find(stripes_.name(key, space));
  return id != kNotHere && stripe->entry(id).has(Entry::kKept);
}

bool BlockTable::unkept_since(const BlockKey& key, const Namespace& space, uint64_t batch) {
  const BlockName name = stripes_.name(key, space);
  return tombstones_[stripes_.lock(name.hash)].added_since(~name.fingerprint(), batch);
}

bool BlockTable::remove(const BlockKey& key, const Namespace& space, RemovedPins* pins) {
  const BlockName name = stripes_.name(key, space);
  const auto [stripe, id] = stripes_.find(name);
  if (pins != nullptr && id != kNotHere) {
    *pins = {stripe->entry(id).has(Entry::kKept), soft_pins_.deadline(stripe, id)};
  } else if (pins != nullptr) {
    const auto ref = tier_index_.find(stripe, name, Tier::Held::kOffline);
    const auto demoted = ref ? tier_index_.tier()->find(*ref) : std::nullopt;
    pins->was_kept = demoted && demoted->record.kept;
  }
  if (clock_.timed()) tombstones_[stripe].add(name.fingerprint(), clock_.current());
  return erase(stripe, id, name);
}

bool BlockTable::erase(const LockedStripe& stripe, uint32_t id, const BlockName& name) {
  const bool in_tier = tier_index_.erase(stripe, name);
  if (id != kNotHere) {
    drop(stripe, id, Reason::kRemoved);
  } else if (in_tier) {
    log_.add(stripe, name.key, name.space, TierKind::kNone);
    log_.add_eviction_record(stripe, name.key, name.space, Cause::kRemoved);
    counters_.removals.fetch_add(1, std::memory_order_relaxed);
  }
  return id != kNotHere || in_tier;
}

// Scans the SSD, then DRAM, then the SSD again, so that a block moving between the tiers is not
// missed.
std::deque<BlockKey> BlockTable::all_keys(const Namespace& space) const {
  std::deque<BlockKey> keys;
  const auto in_tier = [&](const LockedStripe&, const TierBlock& one) {
    keys.push_back(one.record.key);
  };
  for (uint32_t number = 0; number < kStripes; ++number) {
    tier_index_.scan(number, &space, in_tier);
    stripes_.scan(number, [&](const LockedStripe& stripe, uint32_t id) {
      if (stripe->entry(id).name_space() == space.id) keys.push_back(stripe->entry(id).key);
    });
    tier_index_.scan(number, &space, in_tier);
  }
  return keys;
}

size_t BlockTable::remove_all(const Namespace& space) {
  size_t removed = 0;
  for (const BlockKey& key : all_keys(space)) removed += remove(key, space) ? 1 : 0;
  return removed;
}

size_t BlockTable::discard_all(const Namespace& space) {
  size_t discarded = 0;
  for (const BlockKey& key : all_keys(space)) {
    const BlockName name = stripes_.name(key, space);
    const auto [stripe, id] = stripes_.find(name);
    discarded += erase(stripe, id, name) ? 1 : 0;
  }
  return discarded;
}

void BlockTable::cancel_copies() {
  copy_epoch_.fetch_add(1);
  // Taking each lock waits for the commits that admit() has already accepted.
  stripes_.for_each([](const LockedStripe&) {});
}

uint32_t BlockTable::clear(Namespace& space, uint32_t to) {
  const uint32_t version = namespaces_.raise_version(space, to);
  if (version == 0) return space.version.load();
  // The namespace's old blocks are now invisible, but still take up space. Free them here if there
  // are few, and in the background otherwise.
  constexpr size_t kSweptAtOnceMax = size_t{1} << 17;
  auto work = static_cast<size_t>(space.blocks.load());
  if (space.ssd_bytes.load() > 0)
    stripes_.for_each([&](const LockedStripe& stripe) { work += tier_index_.size(stripe); });
  if (work > kSweptAtOnceMax) {
    sweeps_requested_.fetch_add(1);
  } else {
    for (uint32_t number = 0; number < kStripes; ++number) sweep_stripe(number, &space);
  }
  return version;
}

void BlockTable::sweep_cleared(const std::function<bool()>& stopped) {
  const uint64_t clears = sweeps_requested_.load();
  for (uint32_t number = 0; number < kStripes; ++number) {
    if (stopped()) return;
    sweep_stripe(number, nullptr);
  }
  sweeps_finished_.store(clears);
}

// Frees the blocks that clear() has invalidated. Scans DRAM before the SSD, so that a block is not
// missed if it moves to the SSD in the meantime.
void BlockTable::sweep_stripe(uint32_t number, const Namespace* only) {
  stripes_.scan(number, [&](const LockedStripe& stripe, uint32_t id) {
    const Entry& entry = stripe->entry(id);
    if (entry.version < namespaces_.at(entry.name_space()).version.load())
      drop(stripe, id, Reason::kCleared);
  });
  if (only != nullptr && only->ssd_bytes.load() == 0) return;
  tier_index_.scan(number, only, [&](const LockedStripe& stripe, const TierBlock& block) {
    tier_index_.erase_if_cleared(stripe, block);
  });
}

void BlockTable::scan(uint32_t number, const Namespace* only, bool with_tier,
                      const std::function<void(const Scanned&)>& visit) const {
  with_tier = with_tier && tier_index_.status().online;
  // `seen` holds the hashes of the blocks visited in DRAM, so that their SSD copies are skipped.
  std::unordered_set<uint64_t> seen;
  stripes_.scan(number, [&](const LockedStripe& stripe, uint32_t id) {
    const Entry& entry = stripe->entry(id);
    const Namespace& space = namespaces_.at(entry.name_space());
    if ((only != nullptr && only != &space) || entry.version != space.version.load()) return;
    if (with_tier) seen.insert(stripes_.name(entry.key, space).fingerprint());
    visit({entry.key, TierKind::kMemory, stripe->header(id).length, order_.stamp_of(stripe, id),
           stripe->replicas[id], entry.pinned(), entry.has(Entry::kKept), stripe->text(id)});
  });
  if (!with_tier) return;
  tier_index_.scan(number, only, [&](const LockedStripe&, const TierBlock& block) {
    const BlockRecord& one = block.record;
    const BlockName name = tier_index_.name_of(one);
    if (block.readable && one.version == name.space.version.load() &&
        !seen.contains(name.fingerprint()))
      visit({one.key, TierKind::kDisk, one.length, one.used, one.replicas, false, false, one.text});
  });
}

void BlockTable::drop(const LockedStripe& stripe, uint32_t id, Reason reason) {
  Entry& entry = stripe->entry(id);
  const Namespace& space = namespaces_.at(entry.name_space());
  const uint64_t length = stripe->header(id).length;
  const bool evicted = reason == Reason::kEvicted;
  stripe->erase(id);
  const auto demoted = tier_index_.find(stripe, stripes_.name(entry.key, space));
  const EvictionClass eviction_class = planned_.eviction_class(stripe, id);
  if (demoted) {
    tier_index_.tier()->touch(*demoted, order_.stamp_of(stripe, id), stripe->replicas[id]);
    if (planned_.on()) tier_index_.tier()->classify(*demoted, eviction_class);
  }
  if (entry.has(Entry::kHotCopy)) hot_bytes_.fetch_sub(length, std::memory_order_relaxed);
  evicting_.store(evicted, std::memory_order_relaxed);
  log_.add(stripe, entry.key, space, demoted ? TierKind::kDisk : TierKind::kNone);
  if (!demoted)
    log_.add_eviction_record(stripe, entry.key, space, cause_of(reason, eviction_class));
  if (evicted) space.dram_evictions.fetch_add(1, std::memory_order_relaxed);
  if (!entry.busy()) num_evictable_.fetch_sub(1, std::memory_order_relaxed);
  slot_bytes_.fetch_sub(stripe->slot_bytes(id), std::memory_order_relaxed);
  if (entry.has(Entry::kSoftPinned)) soft_pins_.erase(stripe, id);
  if (entry.pinned()) quotas_.count_pin(stripe, id, space, -1);
  planned_.erase(stripe, id);
  quotas_.remove(stripe, id);
  order_.erase(stripe, id, evicted);
  space.blocks.fetch_sub(1, std::memory_order_relaxed);
  space.bytes.fetch_sub(static_cast<int64_t>(length), std::memory_order_relaxed);
  auto& others = reason == Reason::kCorrupt ? counters_.corrupt : counters_.removals;
  (evicted ? counters_.evictions : others).fetch_add(1, std::memory_order_relaxed);
  if (evicted && !demoted) log_.add_evicted(entry.key);
  entry.flags |= Entry::kDoomed;
  if (entry.num_leases > 0) return;
  if (entry.pinned()) count_busy(stripe, id, -1);
  pool_.free(entry.slot);
  stripe->free(id);
}

// Converts the reason for dropping a block into the cause that is reported for later cache misses.
Cause BlockTable::cause_of(Reason reason, EvictionClass eviction_class) const {
  if (reason == Reason::kEvicted) {
    if (tier_index_.tier() == nullptr) return Cause::kEvictedDram;
    // A block that is evicted from DRAM normally moves to the SSD, but this one did not. Either the
    // adaptive policy chose to discard it, or the SSD refused it.
    const bool given_up =
        eviction_class == EvictionClass::kEvictFirst && planned_.is_active(clock_.current());
    return given_up ? Cause::kEvictedSsd : Cause::kRefusedSsd;
  }
  if (reason == Reason::kCorrupt) return Cause::kCorrupt;
  return reason == Reason::kCleared ? Cause::kCleared : Cause::kRemoved;
}

void BlockTable::become_busy(const LockedStripe& stripe, uint32_t id) {
  if (stripe->entry(id).busy()) return;
  num_evictable_.fetch_sub(1, std::memory_order_relaxed);
  count_busy(stripe, id, 1);
}

void BlockTable::become_idle(const LockedStripe& stripe, uint32_t id) {
  if (stripe->entry(id).busy()) return;
  num_evictable_.fetch_add(1, std::memory_order_relaxed);
  count_busy(stripe, id, -1);
  quotas_.list(stripe, id);
  if (stripe->entry(id).has(Entry::kParked)) order_.unpark(stripe, id);
}

void BlockTable::count_busy(const LockedStripe& stripe, uint32_t id, int change) {
  const auto bytes = static_cast<int64_t>(stripe->header(id).length);
  busy_bytes_.fetch_add(change * bytes, std::memory_order_relaxed);
  order_.count_busy(stripe, id, change);
}

}  // namespace kvstore
