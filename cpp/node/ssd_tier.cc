#include "node/ssd_tier.h"

namespace kvstore {
namespace {

// The tier's background thread wakes at least this often.
constexpr Nanos kMaintenanceInterval = 1'000 * kMillisecond;
constexpr Nanos kPackTimeout = 2'000 * kMillisecond;
// A restore of pins waits this long for room in DRAM, which a growing pool or puts in flight may leave.
constexpr Nanos kPinRoomWait = 2'000 * kMillisecond;
// Quota enforcement does not evict a block for this long after an access, because a slow get may
// still be reading the block.
constexpr Nanos kQuotaEvictionMinAge = 5'000 * kMillisecond;
// Journal keys that start with this character record which tenant owns a namespace. The rest of the
// key is the namespace's hash.
constexpr char kLabelKeyPrefix = 't';
// This journal entry holds the monotonic time at which a process last opened the disk.
constexpr const char* kStartKey = "started";

TierRef to_tier(DiskRef ref) {
  return {ref.generation, uint64_t{ref.region} << 32 | uint64_t{ref.position} << 8 | ref.disk};
}
DiskRef to_disk(TierRef ref) {
  const auto low = static_cast<uint32_t>(ref.place);
  return {ref.generation, static_cast<uint32_t>(ref.place >> 32), low >> 8, low & 0xFF};
}

Regions::Space opener_of_namespaces(Blocks& blocks) {
  return [&blocks](const std::string& digest, uint32_t version) -> const std::string* {
    Namespace* const space = blocks.namespaces.open(digest);
    if (space != nullptr && version > 0) blocks.table.clear(*space, version);
    return space == nullptr ? nullptr : &space->digest;
  };
}

}  // namespace

DiskOptions disk_options(const NodeOptions& options) {
  return {options.ssd,
          options.ssd_bytes,
          options.io_uring,
          true,
          {options.ssd_admission == "reused", options.ssd_write_budget},
          BatchClock::at(monotonic_now())};
}

SsdTier::~SsdTier() {
  stop_thread();
  disks_->wake();
}

void SsdTier::stop_thread() {
  stopping_.store(true);
  disks_->want_work();
  if (thread_.joinable()) thread_.join();
}

Regions& SsdTier::disk_of(TierRef ref) const { return disks_->of(to_disk(ref)); }

bool SsdTier::admits(uint64_t fingerprint, bool reused) {
  return disks_->on() && disks_->admits(fingerprint, reused);
}

// Reserves SSD space for a block. A tenant with a quota gets separate areas of the disk, so that
// evicting its blocks frees contiguous space.
Tier::Room SsdTier::reserve(uint64_t length, const Namespace& space, bool caller_waits) {
  const Tenant* const tenant = space.tenant.load();
  bool later = false;
  auto room = disks_->reserve(length, tenant == nullptr ? 0 : tenant->ssd_stream.load(), &later);
  if (later && !caller_waits) disks_->passed_over();
  if (!room) return {{}, {}, nullptr, later};
  return {to_tier(room->ref), room->memory, std::move(room->owner)};
}

bool SsdTier::commit(TierRef ref, BlockRecord record) {
  return disk_of(ref).commit(to_disk(ref), std::move(record));
}

void SsdTier::abort(TierRef ref) { disk_of(ref).abort(to_disk(ref)); }

Tier::Held SsdTier::holds(TierRef ref, const BlockKey& key, const Namespace& space) const {
  if (!disk_of(ref).holds(to_disk(ref), key, &space.digest, space.version.load())) return Held::kNo;
  return disk_of(ref).on() ? Held::kReadable : Held::kOffline;
}

std::optional<TierBlock> SsdTier::find(TierRef ref, const Namespace* only) const {
  auto found = disk_of(ref).find(to_disk(ref), only == nullptr ? nullptr : &only->digest);
  if (!found) return std::nullopt;
  return TierBlock{ref, found->offset, std::move(found->record), disk_of(ref).on(),
                   found->eviction_class};
}

RecordUse SsdTier::touch(TierRef ref, Stamp stamp, uint8_t replicas) {
  return disk_of(ref).touch(to_disk(ref), stamp, replicas);
}

void SsdTier::classify(TierRef ref, EvictionClass eviction_class) {
  disk_of(ref).classify(to_disk(ref), eviction_class);
}

void SsdTier::protect(TierRef ref) { disk_of(ref).protect(to_disk(ref)); }

void SsdTier::read(std::span<const TierBlock> blocks, const TierReader& reader) {
  std::vector<DiskFound> wanted(blocks.size());
  for (size_t i = 0; i < blocks.size(); ++i) {
    wanted[i] = {to_disk(blocks[i].ref), blocks[i].offset, {}};
    // The length is the only field of `record` that a disk read needs.
    wanted[i].record.length = blocks[i].record.length;
  }
  disks_->read(wanted, reader);
}

void SsdTier::note_checksum(TierRef ref, bool is_right) {
  disk_of(ref).count_checksum(to_disk(ref), is_right);
}

bool SsdTier::evicts(TierRef ref) const { return disk_of(ref).is_leaving(to_disk(ref)); }

int64_t SsdTier::erase(TierRef ref, bool persisted) {
  return disk_of(ref).erase(to_disk(ref), persisted);
}

TierUsage SsdTier::usage() const {
  const DiskUsage all = disks_->usage();
  return {all.capacity_bytes, all.bytes, static_cast<uint32_t>(all.disks_off)};
}

std::vector<uint64_t> SsdTier::ids() const {
  std::vector<uint64_t> all(disks_->size());
  for (size_t i = 0; i < all.size(); ++i) all[i] = disks_->disk(i).file().id().low | 1;
  return all;
}

void SsdTier::begin_run() {
  for (auto& [disk, runs] : disks_->runs()) runs.begin_run();
}

void SsdTier::wait_run_durable(Nanos deadline) {
  for (const auto& [disk, runs] : disks_->runs()) runs.wait_durable(deadline);
}

std::vector<DiskHistory> SsdTier::histories() const {
  const std::vector<uint64_t> disk_ids = ids();
  std::vector<DiskHistory> all;
  for (const auto& [disk, runs] : disks_->runs()) {
    if (auto durable = runs.durable(); !durable.empty())
      all.push_back({disk_ids[disk], std::move(durable), runs.membership_id()});
  }
  return all;
}

void SsdTier::hold_back() {
  start_.store(Start::kHeldBack);
  disks_->hold_back();
}

void SsdTier::release() {
  if (start_.load() != Start::kHeldBack) return;
  for (auto& [disk, runs] : disks_->runs()) runs.trim();
  disks_->go_on();
  start_.store(Start::kReleased);
  disks_->want_work();
}

void SsdTier::persist(const Namespace& space, Change change) {
  if (change == Change::kVersion) return disks_->note_version(space.digest, space.version);
  const std::vector<uint8_t> label = wire::encode(label_of(space));
  disks_->note(kLabelKeyPrefix + space.digest, {label.begin(), label.end()});
}

void SsdTier::start(TierIndex& index, Callback wake_evictor, Callback room_freed) {
  thread_ =
      std::thread([this, &index, wake = std::move(wake_evictor), freed = std::move(room_freed)] {
        for (uint64_t switches = disks_->switches(), failures = 0;;) {
          disks_->wait_for_work(later(monotonic_now(), kMaintenanceInterval));
          if (stopping_.load()) return;
          wake();
          bool serves = start_.load() == Start::kReleased;
          try {
            const PinRestore pins = restore_pins();
            if (pins == PinRestore::kCutShort) return;
            serves &= pins == PinRestore::kDone;
            review_room();
            const Stamp in_use_since =
                make_stamp(BatchClock::at(monotonic_now(), kQuotaEvictionMinAge), 0);
            while (const auto leaving = disks_->leaving(index.over_quota(), in_use_since)) {
              if (stopping_.load()) return;
              evict(index, *leaving);
            }
            disks_->look_after();
          } catch (const std::bad_alloc&) {
            continue;  // The next iteration retries, when memory may be available again.
          }
          if (switches != disks_->switches() || failures != disks_->failures()) {
            switches = disks_->switches();
            const uint64_t failures_before = std::exchange(failures, disks_->failures());
            index.resync(failures > failures_before);
          }
          if (serves) start_.store(Start::kServing);
          freed();
        }
      });
}

void SsdTier::evict(TierIndex& index, const Regions::Leaving& leaving) {
  for (const DiskRef ref : leaving.blocks) {
    if (const auto block = find(to_tier(ref), nullptr)) index.lose(*block, true);
  }
  if (!disks_->pack(leaving, monotonic_now() + kPackTimeout))
    disks_->disk(leaving.disk).make_ready(leaving.region);
}

std::vector<Disks::Restoring> SsdTier::begin_restore(
    Blocks& blocks, const std::vector<std::optional<JournalTable>>& heads) {
  auto outcomes = disks_->begin_restore(heads, opener_of_namespaces(blocks));
  if (std::ranges::any_of(outcomes, [](const auto& disk) { return !disk.journal; }))
    blocks.tier_index.note_unrestored_disk();
  const Nanos now = monotonic_now();
  disks_->note(kStartKey, journal_text(static_cast<uint64_t>(now)));
  for (const auto& head : heads) {
    if (!head) continue;
    // A time that lies in the future is from an earlier boot of the host.
    if (const auto start = static_cast<Nanos>(journal_number(*head, kStartKey)); start <= now)
      previous_start_ = std::max(previous_start_, start);
    for (const auto& [key, value] : *head) {
      if (key[0] == kLabelKeyPrefix) labels_.emplace(key.substr(1), value);
    }
  }
  return outcomes;
}

// Returns a callback, for one thread, that adds restored blocks to the index and notes their pins.
Regions::Know SsdTier::indexer(Blocks& blocks) {
  // The previous block's namespace is cached, because looking one up takes a lock.
  const Namespace* space = nullptr;
  return [this, &blocks, space](DiskRef ref, const BlockRecord& record) mutable {
    if (space == nullptr || &space->digest != record.space)
      space = blocks.namespaces.find(*record.space);
    if (record.kept) {
      const std::lock_guard lock(pins_mutex_);
      pins_.push_back(to_tier(ref));
    }
    return blocks.tier_index.restore(to_tier(ref), record, *space);
  };
}

void SsdTier::restore(Blocks& blocks, size_t disk, const RegionLines& lines) {
  disks_->disk(disk).restore(lines, opener_of_namespaces(blocks), indexer(blocks));
}

void SsdTier::end_restore(Blocks& blocks, Promoter& promoter, const WarmRestart& warm_restart) {
  for (size_t disk = 0; disk < disks_->size(); ++disk)
    disks_->disk(disk).end_restore(indexer(blocks));
  for (const auto& [digest, value] : std::exchange(labels_, {})) {
    Namespace* const space = blocks.namespaces.find(digest);
    if (space == nullptr) continue;
    const std::vector<uint8_t> label(value.begin(), value.end());
    blocks.quotas.bind(*space, wire::decode<wire::Label>(label, 1).value_or(wire::Label{}));
  }
  {
    const std::lock_guard lock(pins_mutex_);
    std::ranges::sort(pins_, {}, [](TierRef ref) { return std::pair(ref.generation, ref.place); });
    blocks_ = &blocks;
    promoter_ = &promoter;
    warm_restart_ = &warm_restart;
    keep_room_for(pins_, true);
  }
  restore_pins();
  disks_->want_work();
}

bool SsdTier::must_end_restore() const {
  return stopping_.load() || monotonic_now() >= save_deadline_.load();
}

void SsdTier::keep_room_for_pins(bool may_repack) {
  const std::lock_guard lock(pins_mutex_);
  keep_room_for(pins_, may_repack);
}

// While pins wait for their disk, some may be removed or pinned again, and memory may become free.
void SsdTier::review_room() {
  constexpr int kPauseFactor = 20;  // A review of millions of pins takes seconds.
  const std::lock_guard lock(pins_mutex_);
  const Nanos began = monotonic_now();
  // A kept pool that is being dropped passes on slots while it still hides their pins.
  if (blocks_ == nullptr || blocks_->awaits_kept_pool.load() || began < next_review_at_) return;
  keep_room_for(pins_);
  next_review_at_ =
      began + std::max(kMaintenanceInterval, kPauseFactor * (monotonic_now() - began));
}

// Holds DRAM for exactly those of `pins` that are not in it yet, and that the pin fraction admits.
// REQUIRES: pins_mutex_ is held.
void SsdTier::keep_room_for(std::span<const TierRef> pins, bool may_repack) {
  std::vector<std::pair<uint64_t, const Namespace*>> lacking;
  for (const TierRef ref : pins) {
    const auto block = find(ref, nullptr);
    if (!block) continue;
    const BlockName name = blocks_->tier_index.name_of(block->record);
    if (!warm_restart_->hides_pin(name) && !blocks_->table.is_kept(name.key, name.space))
      lacking.emplace_back(block->record.length, &name.space);
  }
  std::ranges::sort(lacking);
  std::vector<uint64_t> lengths;
  std::map<const Tenant*, uint64_t> bytes_by_tenant;
  AwaitedPins::Bytes awaited;
  for (const auto& [length, space] : lacking) {
    if (!blocks_->table.has_room_to_pin(*space, bytes_by_tenant[space->tenant.load()] += length))
      continue;
    lengths.push_back(length);
    awaited[space] += length;
  }
  awaited_pins_.set(blocks_->quotas, awaited);
  PinRoom& room = blocks_->pin_room;
  uint64_t held = room.num_slots();
  Nanos moved_at = monotonic_now();
  room.resize(lengths, may_repack, [&](uint64_t length) {
    const Nanos now = monotonic_now();
    if (const uint64_t slots = room.num_slots(); std::exchange(held, slots) != slots)
      moved_at = now;
    if (!blocks_->evictor.growing() || must_end_restore() || now - moved_at > kPinRoomWait)
      return false;
    blocks_->evictor.want_growth(length);
    std::this_thread::sleep_for(std::chrono::milliseconds(1));
    return true;
  });
}

// Loads blocks into DRAM and pins them, and returns how many stay unpinned. If puts in flight take
// up the room, it holds back new puts and tries again. A wait that is in vain clears `*may_wait`, so
// that blocks which can never fit delay the restore only once.
uint64_t SsdTier::load_and_pin(KeySpan keys, const Namespace& space, bool* may_wait) {
  const auto clear = [](std::atomic<bool>* flag) { flag->store(false); };
  const std::unique_ptr<std::atomic<bool>, decltype(clear)> holds_puts(&blocks_->pins_lack_room);
  uint64_t lost = 0;
  Nanos moved_at = monotonic_now();
  for (std::vector<BlockKey> left(keys.begin(), keys.end());;) {
    const Nanos deadline = std::min(later(monotonic_now(), kJournalTimeout), save_deadline_.load());
    const auto leases = promoter_->promote_pinned(left, space, {deadline, &stopping_});
    const size_t settled = std::erase_if(left, [&](const BlockKey& key) {
      if (blocks_->table.keep(key, space, true, true)) return true;
      if (blocks_->table.tier_of(blocks_->stripes.name(key, space)) == TierKind::kDisk)
        return false;
      ++lost;
      return true;
    });
    if (settled > 0) moved_at = monotonic_now();
    if (monotonic_now() - moved_at > kPinRoomWait) *may_wait = false;
    // Only a pass that holds back puts may defragment the pool, so every batch gets one.
    const bool gives_up = settled == 0 && !*may_wait && holds_puts->load();
    if (left.empty() || must_end_restore() || gives_up) return lost + left.size();
    holds_puts->store(true);
    std::this_thread::sleep_for(std::chrono::milliseconds(1));
  }
}

// Restores the pins saved at shutdown, by loading their blocks into DRAM and pinning them. The
// saved pins are then erased from the journal, so that they are restored only once.
SsdTier::PinRestore SsdTier::restore_pins() {
  constexpr size_t kPinsAtOnce = 64;
  const std::lock_guard lock(pins_mutex_);
  if (is_cut_short_) return PinRestore::kCutShort;
  if (pins_.empty() || blocks_ == nullptr || !disks_->on()) return PinRestore::kDone;
  // A hidden kept pool leaves no room, and usually holds these blocks itself.
  if (blocks_->awaits_kept_pool.load()) return PinRestore::kAwaitsKeptPool;
  const std::vector<TierRef> waiting = pins_;
  // Short blocks go first, because a block that does not fit ends its batch.
  std::map<std::pair<uint64_t, const Namespace*>, std::vector<BlockKey>> by_length;
  std::vector<TierRef> restored;
  std::erase_if(pins_, [&](TierRef ref) {
    const auto block = find(ref, nullptr);
    if (!block || !block->readable) return !block;
    const Namespace& space = blocks_->tier_index.name_of(block->record).space;
    by_length[{shape_bytes(shape_of(block->record.length)), &space}].push_back(block->record.key);
    restored.push_back(ref);
    return true;
  });
  if (pins_.size() == waiting.size()) return PinRestore::kDone;
  keep_room_for(waiting);  // Some of the blocks may have been removed meanwhile.
  uint64_t lost = 0;
  bool may_wait = true;
  for (const auto& [length_and_space, keys] : by_length) {
    for (KeySpan left = keys; !left.empty();) {
      const KeySpan some = left.first(std::min(left.size(), kPinsAtOnce));
      left = left.subspan(some.size());
      const Namespace& space = *length_and_space.second;
      const int64_t pinned_before = space.pinned_bytes.load();
      lost += load_and_pin(some, space, &may_wait);
      awaited_pins_.on_restored(space, static_cast<uint64_t>(std::max<int64_t>(
                                           0, space.pinned_bytes.load() - pinned_before)));
      is_cut_short_ = must_end_restore();
      if (is_cut_short_) return PinRestore::kCutShort;
    }
  }
  keep_room_for(pins_);
  warn_of_unrestored_pins(lost);
  for (const TierRef ref : restored) disk_of(ref).set_kept(to_disk(ref), false);
  for (size_t disk = 0; !restored.empty() && disk < disks_->size(); ++disk)
    disks_->disk(disk).journal_changed_metadata();
  return PinRestore::kDone;
}

uint64_t SsdTier::save(Blocks& blocks, bool pool_is_kept, Nanos deadline) {
  const std::lock_guard saving(save_mutex_);
  if (stopping_.load()) return 0;
  // restore_pins() erases pins from the journal. Run it now, so that it cannot later erase the pins
  // that we are about to save.
  save_deadline_.store(deadline);
  const bool has_all_pins = restore_pins() == PinRestore::kDone;
  // Switch the SSD to LRU eviction. The code below relies on the oldest blocks being evicted first.
  disks_->end_plans();
  // Blocks with a persistent pin are treated as the newest, so that the SSD evicts them last.
  const Stamp now = make_stamp(blocks.clock.next(monotonic_now()), 0);
  // Each tuple holds a block's last-access time, its entry, and the bytes that it needs on disk.
  std::vector<std::tuple<Stamp, EntryRef, uint64_t>> by_age;
  blocks.stripes.for_each([&](const LockedStripe& stripe) {
    stripe->for_each_live([&](uint32_t id, const Entry& entry) {
      if (entry.has(Entry::kKept)) blocks.order.touch(stripe, id, now, false);
      const Stamp stamp = blocks.order.stamp_of(stripe, id);
      const Namespace& space = blocks.namespaces.at(entry.name_space());
      // The SSD may already have a copy of this block. Update that copy's access time, so that it
      // is not evicted in favour of older blocks.
      blocks.tier_index.touch(stripe, blocks.stripes.name(entry.key, space), stamp,
                              stripe->replicas[id]);
      const auto bytes = disks_->room_for(stripe->header(id).length);
      if (bytes && (!pool_is_kept || entry.has(Entry::kKept)))
        by_age.emplace_back(stamp, stripe->ref(id), *bytes);
    });
  });
  std::ranges::sort(by_age, std::greater());
  // Save the newest blocks first, as far as they fit on the SSD. Further writes would overwrite
  // what we have just saved.
  std::vector<uint64_t> rooms = disks_->bytes_to_save();
  for (const auto& [stamp, ref, bytes] : by_age) {
    if (monotonic_now() >= deadline) break;
    uint64_t& room = *std::ranges::max_element(rooms);
    if (bytes > room) continue;
    room -= bytes;
    while (monotonic_now() < deadline && disks_->on() && !blocks.evictor.write_back(ref))
      std::this_thread::sleep_for(std::chrono::milliseconds(1));
  }
  // From here on, no block is added, evicted or moved, so the journals' last transactions list what
  // the disks hold.
  disks_->seal();
  stop_thread();
  const auto for_each_block = [&](bool only_kept, const auto& visit) {
    blocks.stripes.for_each([&](const LockedStripe& stripe) {
      stripe->for_each_live([&](uint32_t, const Entry& entry) {
        if (only_kept && !entry.has(Entry::kKept)) return;
        const Namespace& space = blocks.namespaces.at(entry.name_space());
        visit(blocks.tier_index.find(stripe, blocks.stripes.name(entry.key, space)),
              entry.has(Entry::kKept));
      });
    });
  };
  for_each_block(!has_all_pins, [&](std::optional<TierRef> copy, bool kept) {
    if (copy) disk_of(*copy).set_kept(to_disk(*copy), kept);
  });
  disks_->finish(deadline);
  if (pool_is_kept) return 0;
  // The last writes may have failed, so a pin counts as saved only once its journal has caught up.
  uint64_t lost_pins = 0;
  for_each_block(true, [&](std::optional<TierRef> copy, bool) {
    if (!copy || !disk_of(*copy).wait_journaled(0, true)) ++lost_pins;
  });
  return lost_pins;
}

}  // namespace kvstore
