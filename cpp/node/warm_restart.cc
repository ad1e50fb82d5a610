#include "node/warm_restart.h"

#include <thread>

#include "values/crc32c.h"
#include "values/system.h"

namespace kvstore {
namespace {

// Each thread restores about this many blocks per batch. The mutex is released between batches, so
// that clients' remove requests do not wait for the whole restore.
constexpr size_t kBatchBlocksPerThread = 1024;

}  // namespace

std::unique_ptr<Manifest> WarmRestart::claim(const Descriptor& data, const Descriptor& manifest,
                                             const NodeOptions& options, std::string* why) {
  auto claimed = Manifest::claim(manifest, why);
  if (claimed == nullptr) return nullptr;
  const ManifestHead& head = claimed->head();
  if (head.data_inode != inode_of(data.fd())) {
    *why = "its manifest describes a different pool";
  } else if (head.dram_bytes != options.dram_bytes) {
    *why = "it has " + mib_text(head.dram_bytes) + ", not " + mib_text(options.dram_bytes);
  } else if ((head.in_cluster != 0) != options.in_cluster) {
    *why = options.in_cluster ? "its node was not in a cluster" : "its node was in a cluster";
  } else if (const Nanos now = monotonic_now(); now < head.written || now > head.expires) {
    *why = "its deadline has passed";
  } else {
    return claimed;
  }
  return nullptr;
}

void WarmRestart::take_slots(std::unique_ptr<Manifest> manifest) {
  const std::lock_guard lock(mutex_);
  manifest_ = std::move(manifest);
  const ManifestHead& head = manifest_->head();
  kept_at_ = head.written;
  blocks_.clock.skip_to(head.next_batch);
  Manifest::Cursor cursor = manifest_->records();
  for (ManifestNamespace space; namespaces_.size() < head.num_namespaces && cursor.next(&space);)
    namespaces_.emplace_back(blocks_.namespaces.open(space.digest), space);
  std::unordered_map<uint64_t, SlotId> held_at;
  ManifestHold hold;
  for (uint32_t i = 0; i < head.num_holds && cursor.next(&hold); ++i) {
    const auto slot = pool_.adopt(hold.place);
    require(slot.has_value(), "a manifest's held slots are disjoint and within its pool");
    held_at[hold.place.extents.front().offset] = *slot;
    holds_[*slot] = {hold.place.length, hold.locks};
  }
  if (!holds_.empty()) segment_.tail().num_needs.fetch_add(1);
  next_block_ = cursor;
  for (ManifestBlock block; cursor.next(&block);) {
    const auto held = block.place.extents.empty()
                          ? held_at.end()
                          : held_at.find(block.place.extents.front().offset);
    slots_.push_back(held != held_at.end() ? held->second
                                           : pool_.adopt(block.place).value_or(kNoSlot));
    if ((block.flags & ManifestBlock::kKept) == 0 || block.name_space >= namespaces_.size())
      continue;
    if (const Namespace* const space = namespaces_[block.name_space].first) {
      pinned_.insert(blocks_.stripes.name(block.key, *space).fingerprint());
      pinned_bytes_[space] += block.place.length;
    }
  }
  for (ManifestSoftPin pin; cursor.next(&pin);) soft_deadlines_[pin.offset] = pin.deadline;
  blocks_.awaits_kept_pool.store(true);
}

void WarmRestart::restore_namespaces() {
  const std::lock_guard lock(mutex_);
  for (const auto& [space, known] : namespaces_) {
    if (space == nullptr) continue;
    blocks_.table.clear(*space, known.version);
    blocks_.quotas.bind(*space, known.label);
  }
  awaited_pins_.set(blocks_.quotas, std::exchange(pinned_bytes_, {}));
}

bool WarmRestart::hides_pin(const BlockName& name) const {
  const std::lock_guard lock(mutex_);
  return pinned_.contains(name.fingerprint());
}

bool WarmRestart::note_removal(const BlockKey& key, const Namespace& space) {
  if (!pending()) return false;
  const uint64_t fingerprint = blocks_.stripes.name(key, space).fingerprint();
  const std::lock_guard lock(mutex_);
  return removed_.insert(fingerprint).second && pinned_.contains(fingerprint);
}

void WarmRestart::note_put(const wire::NamedPut& put, const Namespace& space) {
  constexpr size_t kPutsMax = size_t{1} << 20;
  if (!pending()) return;
  const uint64_t fingerprint = blocks_.stripes.name(put.key, space).fingerprint();
  const std::lock_guard lock(mutex_);
  if (put_again_.size() < kPutsMax &&
      put_again_.try_emplace(fingerprint, put.content_id).first->second != put.content_id)
    removed_.insert(fingerprint);
}

void WarmRestart::note_removal_of_all(const Namespace& space) {
  const std::lock_guard lock(mutex_);
  for (auto& [own, known] : namespaces_) own = own == &space ? nullptr : own;
}

void WarmRestart::note_end_of_soft_pins(const Namespace& space) {
  const std::lock_guard lock(mutex_);
  if (pending()) without_soft_pins_.insert(&space);
}

Status WarmRestart::commit_one(ManifestBlock& block, SlotId slot, PartSizeId part_size,
                               BlockTable::Lease* lease) {
  if (block.name_space >= namespaces_.size()) return Status::kMiss;
  const auto& [space, known] = namespaces_[block.name_space];
  if (space == nullptr) return Status::kMiss;
  const uint64_t fingerprint = blocks_.stripes.name(block.key, *space).fingerprint();
  const auto newer = put_again_.find(fingerprint);
  if (removed_.contains(fingerprint) ||
      (newer != put_again_.end() && newer->second != content_id_of(block.parts)))
    return Status::kMiss;
  return blocks_.table.restore_kept({.key = block.key,
                                     .space = space,
                                     .version = known.version,
                                     .slot = slot,
                                     .length = block.place.length,
                                     .stamp = block.stamp,
                                     .parts = std::move(block.parts),
                                     .text = std::move(block.text),
                                     .part_size = part_size,
                                     .replicas = block.replicas,
                                     .hot = (block.flags & ManifestBlock::kHotCopy) != 0,
                                     .reused = (block.flags & ManifestBlock::kReused) != 0},
                                    lease);
}

void WarmRestart::restore_soft_pin(const ManifestBlock& block) {
  const auto pin = soft_deadlines_.find(block.place.extents.front().offset);
  const Namespace* const space = namespaces_[block.name_space].first;
  if (pin != soft_deadlines_.end() && !without_soft_pins_.contains(space))
    blocks_.table.pin_softly(block.key, *space, pin->second, true);
}

bool WarmRestart::distribute_batch(std::span<Lane> lanes) {
  for (Lane& lane : lanes) lane.clear();
  const size_t end = std::min(slots_.size(), num_settled_ + kBatchBlocksPerThread * lanes.size());
  if (num_settled_ == end) return false;
  for (ManifestBlock block; num_settled_ < end; ++num_settled_) {
    const Manifest::Cursor at = *next_block_;
    next_block_->next(&block);
    if (slots_[num_settled_] == kNoSlot) continue;
    // Each stripe (1/64 of the block table) has its own LRU order. Give all its blocks to the same
    // thread, so that they are inserted oldest first.
    const uint32_t stripe = Stripes::number_of(blocks_.stripes.hash(block.key));
    lanes[stripe % lanes.size()].emplace_back(at, slots_[num_settled_]);
  }
  return true;
}

void WarmRestart::settle_lane(const Lane& lane, Fate fate) {
  ManifestBlock block;
  // Cache the last result of part_size(), because that call takes a lock.
  uint64_t part_bytes = 0;
  std::optional<PartSizeId> part_size;
  for (auto [cursor, slot] : lane) {
    const auto held = holds_.find(slot);
    Status status = Status::kMiss;
    BlockTable::Lease lease(blocks_.table);
    try {
      if (fate == Fate::kDropForSsd && cursor.next(&block) &&
          (block.flags & ManifestBlock::kKept) != 0) {
        if (held == holds_.end()) {
          blocks_.pin_room.add(slot, block.place.length);
        } else {
          held->second.is_for_pin = true;
        }
        continue;
      }
      if (fate == Fate::kCommit && cursor.next(&block)) {
        if (std::exchange(part_bytes, block.part_bytes) != block.part_bytes || !part_size)
          part_size = blocks_.namespaces.part_size(part_bytes);
        const bool needs_lease = held != holds_.end() ||
                                 (block.flags & ManifestBlock::kKept) != 0 ||
                                 soft_deadlines_.contains(block.place.extents.front().offset);
        if (part_size) status = commit_one(block, slot, *part_size, needs_lease ? &lease : nullptr);
      }
      if (status == Status::kOk && held != holds_.end())
        held->second.lease = std::exchange(lease.entry, kNoEntry);
      // A block that was put again while the pool waited for a master takes over the old pins.
      const bool is_held = status == Status::kOk || status == Status::kExists;
      if (is_held && (block.flags & ManifestBlock::kKept) != 0) {
        const Namespace& space = *namespaces_[block.name_space].first;
        blocks_.table.free_pin_quota(block.key, space, true);
        if (!blocks_.table.keep(block.key, space, true, true)) lost_pins_.fetch_add(1);
        awaited_pins_.on_restored(space, block.place.length);
      }
      if (is_held) restore_soft_pin(block);
    } catch (const std::bad_alloc&) {  // NOLINT(bugprone-empty-catch): the block or pin is lost.
    }
    if (status != Status::kOk && held == holds_.end()) pool_.free(slot);
  }
}

uint64_t WarmRestart::commit() {
  const uint64_t count = settle(Fate::kCommit);
  awaited_pins_.set(blocks_.quotas, {});
  return count;
}

uint64_t WarmRestart::drop() {
  awaited_pins_.set(blocks_.quotas, {});
  return settle(Fate::kDrop);
}

uint64_t WarmRestart::drop_for_ssd(const std::function<void()>& take_over) {
  const uint64_t count = settle(Fate::kDropForSsd);
  take_over();
  awaited_pins_.set(blocks_.quotas, {});
  return count;
}

uint64_t WarmRestart::settle(Fate fate) {
  std::vector<Lane> lanes(copier_.threads());
  for (Lane& lane : lanes) lane.reserve(kBatchBlocksPerThread * lanes.size());
  std::unique_lock lock(mutex_);
  while (pending() && distribute_batch(lanes)) {
    copier_.run(lanes.size(), fate != Fate::kCommit,
                [&](size_t i) { settle_lane(lanes[i], fate); });
    lock.unlock();
    std::this_thread::yield();
    lock.lock();
  }
  warn_of_unrestored_pins(lost_pins_.exchange(0));
  blocks_.awaits_kept_pool.store(false);
  manifest_.reset();
  namespaces_ = {};
  removed_ = {};
  put_again_ = {};
  pinned_ = {};
  soft_deadlines_ = {};
  slots_ = std::vector<SlotId>();
  return std::exchange(num_settled_, 0);
}

bool WarmRestart::free_holds() {
  const std::lock_guard lock(mutex_);
  if (pending() || holds_.empty()) return !holds_.empty();
  std::unordered_map<uint64_t, bool> locked;
  const auto is_gone = [&](uint64_t number) {
    const auto [at, is_new] = locked.try_emplace(number);
    if (is_new) at->second = is_locked(segment_.data_fd(), number);
    return !at->second;
  };
  for (auto at = holds_.begin(); at != holds_.end();) {
    auto& [slot, hold] = *at;
    std::erase_if(hold.locks, is_gone);
    if (!hold.locks.empty()) {
      ++at;
      continue;
    }
    if (hold.is_for_pin) {
      blocks_.pin_room.add(slot, hold.length);
    } else {
      hold.lease == kNoEntry ? pool_.free(slot) : blocks_.table.release(hold.lease);
    }
    at = holds_.erase(at);
  }
  if (holds_.empty()) segment_.tail().num_needs.fetch_sub(1);
  return !holds_.empty();
}

uint64_t WarmRestart::held_bytes() const {
  const std::lock_guard lock(mutex_);
  uint64_t bytes = 0;
  for (const auto& [slot, hold] : holds_) bytes += hold.length;
  return bytes;
}

std::pair<uint64_t, uint64_t> WarmRestart::grants_and_leases() const {
  const std::lock_guard lock(mutex_);
  const auto leases = static_cast<uint64_t>(std::ranges::count_if(
      holds_, [](const auto& held) { return held.second.lease != kNoEntry; }));
  const auto waiting = static_cast<uint64_t>(std::ranges::count_if(
      std::span(slots_).subspan(num_settled_),
      [&](SlotId slot) { return slot != kNoSlot && !holds_.contains(slot); }));
  return {holds_.size() - leases + waiting, leases};
}

Descriptor WarmRestart::write_manifest(ManifestHead head,
                                       std::span<const std::shared_ptr<Session>> sessions,
                                       std::string* error) {
  // The node may be stopping before it has restored the blocks from its last restart. Restore them
  // now, so that they are passed on to the next process. This is safe, because that process checks
  // with a master before it serves them.
  commit();
  const std::lock_guard lock(mutex_);
  std::unordered_map<SlotId, Hold> holds = holds_;
  for (const auto& session : sessions) {
    if (session->mapping_lock == 0) continue;
    for (const auto& [slot, length] : session->slots()) {
      holds[slot].length = length;
      holds[slot].locks.push_back(session->mapping_lock);
    }
  }
  std::vector<std::pair<Stamp, EntryRef>> by_age;
  blocks_.stripes.for_each([&](const LockedStripe& stripe) {
    stripe->for_each_live([&](uint32_t id, const Entry&) {
      by_age.emplace_back(blocks_.order.stamp_of(stripe, id), stripe->ref(id));
    });
  });
  std::ranges::sort(by_age);
  const std::vector<const Namespace*> spaces = blocks_.namespaces.all();
  head.data_inode = inode_of(segment_.data_fd());
  head.next_batch = blocks_.clock.current();
  head.in_cluster = blocks_.clock.timed() ? 1 : 0;
  head.populated_frames = static_cast<uint32_t>(pool_.capacity_bytes() / kFrameBytes);
  head.num_namespaces = static_cast<uint32_t>(spaces.size());
  head.num_holds = static_cast<uint32_t>(holds.size());
  ManifestWriter writer(head);
  for (const Namespace* const space : spaces) {
    ManifestNamespace record{space->digest, space->version.load(), label_of(*space)};
    writer.add(record);
  }
  for (auto& [slot, hold] : holds) {
    ManifestHold record{pool_.place_of(slot, hold.length), std::move(hold.locks)};
    writer.add(record);
  }
  std::vector<ManifestSoftPin> soft_pins;
  for (const auto& [stamp, ref] : by_age) {
    const auto [stripe, id] = blocks_.stripes.lock_entry(ref);
    const Entry& entry = stripe->entry(id);
    if (!entry.live() || entry.version != spaces[entry.name_space()]->version.load()) continue;
    const int flags = (entry.has(Entry::kKept) ? ManifestBlock::kKept : 0) |
                      (entry.has(Entry::kHotCopy) ? ManifestBlock::kHotCopy : 0) |
                      (entry.has(Entry::kUsedAgain) ? ManifestBlock::kReused : 0);
    ManifestBlock record{pool_.place_of(entry.slot, stripe->header(id).length),
                         entry.key,
                         entry.name_space(),
                         blocks_.namespaces.part_bytes(entry.part_size()),
                         stamp,
                         stripe->replicas[id],
                         static_cast<uint8_t>(flags),
                         Checksums(entry.parts()),
                         stripe->text(id)};
    writer.add(record);
    if (const Nanos deadline = blocks_.table.soft_pins().deadline(stripe, id))
      soft_pins.push_back({record.place.extents.front().offset, deadline});
  }
  ManifestBlocksEnd end;
  writer.add(end);
  for (ManifestSoftPin& pin : soft_pins) writer.add(pin);
  return writer.finish(error);
}

}  // namespace kvstore
