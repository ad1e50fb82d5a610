#include "node/replicas.h"

#include <deque>

namespace kvstore {

Replicas::Replicas(const Stripes& stripes, NamespaceRegistry& namespaces, const BatchClock& clock,
                   Quotas& quotas, TierIndex& tier_index, PerStripe<Tombstones>& tombstones,
                   BlockTable& table, Evictor& evictor)
    : stripes_(stripes),
      namespaces_(namespaces),
      clock_(clock),
      quotas_(quotas),
      tier_index_(tier_index),
      tombstones_(tombstones),
      table_(table),
      evictor_(evictor) {}

void Replicas::refresh(std::span<const wire::UsedBlock> used, Nanos now) {
  if (used.empty()) return;
  for (const Namespace* const space : namespaces_.in_use()) {
    if (space->blocks.load() == 0 && space->ssd_bytes.load() == 0) continue;
    for (const auto& [block, depth, was_put] : used) {
      const BlockName name = stripes_.name(block.key, *space);
      const Stamp stamp = make_stamp(BatchClock::at(now, block.age), depth);
      table_.refresh(name, stamp, block.replicas);
    }
  }
}

void Replicas::remove_moved(std::span<const BlockKey> keys) {
  for (const Namespace* const space : namespaces_.in_use()) {
    if (space->blocks.load() == 0 && space->ssd_bytes.load() == 0) continue;
    for (const BlockKey& key : keys) {
      if (table_.holds(key, *space) && !table_.is_kept(key, *space)) table_.remove(key, *space);
    }
  }
}

std::vector<wire::ReplicaCandidate> Replicas::candidates(Scope scope, Nanos now) const {
  // This list grows while the block table is locked. A deque avoids the large reallocations that a
  // vector would make.
  std::deque<std::pair<Stamp, wire::ReplicaCandidate>> all;
  const auto add = [&](const BlockTable::Scanned& one) {
    const Stamp stamp = one.pinned ? kNoStamp : one.stamp;
    if (scope != Scope::kReplicated || one.replicas > 1)
      all.push_back({stamp,
                     {one.key, one.length, clock_.age_of(stamp, now), one.replicas,
                      one.kept && !doubts_pins.load()}});
  };
  if (scope == Scope::kReplicated && !table_.wants_replicas()) return {};
  for (uint32_t number = 0; number < kStripes; ++number)
    table_.scan(number, nullptr, scope != Scope::kMemory, add);
  std::ranges::sort(all, std::greater(), [](const auto& one) { return one.first; });
  std::vector<wire::ReplicaCandidate> sorted(all.size());
  std::ranges::transform(all, sorted.begin(), [](const auto& one) { return one.second; });
  return sorted;
}

void Replicas::lend(const BlockKey& key, Nanos now, std::vector<LentBlock>* lent) {
  const uint64_t hash = stripes_.hash(key);
  const LockedStripe stripe = stripes_.lock(hash);
  const auto describe = [&](const BlockRecord& record, const Namespace& space, bool kept) {
    wire::CopiedBlock about{key,           space.digest,      record.version,
                            record.length, record.part_bytes, Checksums(),
                            record.text};
    about.age = kept ? 0 : clock_.age_of(record.used, now);
    about.depth = static_cast<uint16_t>(record.used == 0 ? 0 : ~record.used);
    about.replicas = record.replicas;
    about.kept = kept && !doubts_pins.load();
    about.label = label_of(space);
    const BlockName name{key, space, hash};
    if (const uint64_t batch =
            tombstones_[stripe].put_again(name.fingerprint(), BatchClock::at(now)))
      about.put_again = clock_.age_of(make_stamp(batch, 0), now) + BatchClock::kMicrosecond;
    if (!record.text.empty()) {
      const NamedPutLog::PutTime put = table_.named_puts().last_arrival(stripe, name).put;
      about.put_age_min = now - put.latest;
      about.put_age_max = now - put.earliest;
    }
    return about;
  };
  const size_t before = lent->size();
  stripe->find_if(hash, [&](uint32_t id) {
    const Entry& entry = stripe->entry(id);
    const Namespace& space = namespaces_.at(entry.name_space());
    if (entry.key != key || entry.version != space.version.load()) return false;
    Checksums parts(entry.parts());
    lent->push_back({describe(table_.record(stripe, id, space), space, entry.has(Entry::kKept)),
                     stripe->ref(id), table_.found(stripe, id).extents, std::nullopt, &space});
    wire::CopiedBlock& about = lent->back().about;
    about.parts = std::move(parts);
    about.soft_ttl = std::max<Nanos>(0, table_.soft_pins().deadline(stripe, id) - now);
    if (about.soft_ttl > 0) about.age = 0;  // Its receiver must not pass over it as too old.
    table_.lease(stripe, id);
    num_lent_.fetch_add(1);
    return false;  // Keep searching, because another namespace may have the same key.
  });
  if (lent->size() > before || tier_index_.tier() == nullptr) return;
  for (const Namespace* const space : namespaces_.in_use()) {
    const auto ref = tier_index_.find(stripe, {key, *space, hash});
    if (const auto block = ref ? tier_index_.tier()->find(*ref) : std::nullopt)
      lent->push_back({describe(block->record, *space, false), kNoEntry, {}, block, space});
  }
}

void Replicas::end_loan(const LentBlock& lent) {
  if (lent.entry == kNoEntry) return;
  table_.release(lent.entry);
  num_lent_.fetch_sub(1);
}

bool Replicas::holds_in_memory(const BlockKey& key, bool kept) const {
  const uint64_t hash = stripes_.hash(key);
  const LockedStripe stripe = stripes_.lock(hash);
  return stripe->find_if(hash, [&](uint32_t id) {
    return stripe->entry(id).key == key && (!kept || stripe->entry(id).has(Entry::kKept));
  }) != kNotHere;
}

bool Replicas::refuses(const BlockKey& key, Nanos now) const {
  return tombstones_[stripes_.lock(stripes_.hash(key))].covers_all(BatchClock::at(now));
}

std::optional<Pool::Taken> Replicas::reserve(const wire::CopiedBlock& block, Nanos now) {
  // Without an SSD, an evicted block is lost. In that case, an incoming replica may evict only
  // blocks that are older than itself.
  const Stamp stamp = make_stamp(BatchClock::at(now, block.age), block.depth);
  auto taken = evictor_.take_slot(
      block.length,
      {.stamp = tier_index_.status().online ? kNoStamp : stamp, .spares_soft_pins = true});
  if (taken) num_reserved_.fetch_add(1);
  return taken;
}

void Replicas::abort(SlotId slot) {
  table_.abort(slot);
  num_reserved_.fetch_sub(1);
}

Status Replicas::commit(const wire::CopiedBlock& block, SlotId slot, wire::CopyReason reason,
                        Nanos asked_at, Nanos answered_at, uint64_t copy_epoch) {
  const bool hot = reason == wire::CopyReason::kHot, moves = reason == wire::CopyReason::kDrain;
  Namespace* const space = namespaces_.open(block.digest);
  const auto part_size = namespaces_.part_size(block.part_bytes);
  if (space == nullptr || !part_size) {
    abort(slot);
    return Status::kOutOfSpace;
  }
  quotas_.bind(*space, block.label);
  if (block.version > space->version.load()) table_.clear(*space, block.version);
  const Stamp stamp = make_stamp(BatchClock::at(asked_at, block.age), block.depth);
  // `put_at` proves that a block was stored again after its removal. It is based on the time when
  // we asked for the copy, so network delay cannot make the block look newer.
  const uint64_t put_at = block.put_again > 0 ? BatchClock::at(asked_at, block.put_again) : 0;
  // If this node's own replica was unpinned recently, the source may not have heard of that yet.
  const bool pins =
      block.kept && !hot && !table_.is_kept(block.key, *space) &&
      !(table_.holds(block.key, *space) &&
        table_.unkept_since(block.key, *space, BatchClock::at(asked_at, timing.copies.copy_ttl)));
  // An unpinned copy would keep the drain from offering the block to another node.
  if (pins && moves && !table_.holds(block.key, *space) &&
      !table_.has_room_to_pin(*space, block.length)) {
    abort(slot);
    return Status::kOutOfSpace;
  }
  Committing copy{block.key,    space,        block.version,  slot,
                  block.length, stamp,        block.parts,    block.text,
                  *part_size,   std::nullopt, block.replicas, BatchClock::at(asked_at),
                  put_at,       hot,          false,          Exemption::kNone,
                  copy_epoch,   pins};
  const auto bounded = [](Nanos age) { return std::clamp<Nanos>(age, 0, -kLongAgo); };
  copy.put_time = {asked_at - bounded(block.put_age_max), answered_at - bounded(block.put_age_min)};
  BlockTable::Lease lease(table_);
  const Status status =
      table_.commit(std::move(copy), Origin::kCopy, pins || block.soft_ttl > 0 ? &lease : nullptr);
  num_reserved_.fetch_sub(1);
  if (status == Status::kOk && !hot && block.soft_ttl > 0)
    table_.pin_softly(block.key, *space, later(asked_at, block.soft_ttl), true);
  if (!pins || (status != Status::kOk && status != Status::kExists)) return status;
  table_.free_pin_quota(block.key, *space, true);
  const bool is_pinned = table_.keep(block.key, *space, true, true);
  if (table_.unkept_since(block.key, *space, BatchClock::at(asked_at))) {
    table_.keep(block.key, *space, false);
    return status;
  }
  return moves && !is_pinned ? Status::kOutOfSpace : status;
}

}  // namespace kvstore
