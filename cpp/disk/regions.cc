#include "disk/regions.h"

#include <algorithm>
#include <new>
#include <utility>

#include "disk/disk_heap.h"

namespace kvstore {
namespace {

constexpr uint32_t kNoRegion = UINT32_MAX;
// A disk normally has at most kWriteBuffersMax write buffers. Each buffer is the size of one
// region.
constexpr uint32_t kWriteBuffersMax = 3;
// A region is written in pieces of this size, so that reads and journal writes do not queue behind
// a whole region.
constexpr uint64_t kWritePiece = uint64_t{4} << 20;
constexpr uint64_t kWriteWindow = 2 * kWritePiece;
// Background eviction pauses once this many regions of a disk have room for new blocks.
constexpr size_t kRegionsAheadMax = 8;
// A write buffer stays open for small blocks if at least 1/16 of it is still usable.
constexpr uint64_t kSetAsideShare = 16;
// At shutdown, a disk's last writes are given up once none has completed for this long.
constexpr Nanos kFinishStall = 1'000 * kMillisecond;

}  // namespace

void DisksCommon::follow(const PlanTerms& terms) {
  const std::lock_guard lock(mutex);
  plan = terms;
}

std::optional<PlanTerms> DisksCommon::plan_is_active() {
  const std::lock_guard lock(mutex);
  return !plans_ended.load() && monotonic_now() < plan.until ? std::optional(plan) : std::nullopt;
}

void DisksCommon::want_work() {
  const std::lock_guard lock(mutex);
  work_wanted = true;
  work.notify_all();
}

void DisksCommon::wait_for_work(Nanos until) {
  std::unique_lock lock(mutex);
  work.wait_until(lock, to_time_point(until), [this] { return work_wanted; });
  work_wanted = false;
}

// ---- open and close ----------------------------------------------------------------------------

Regions::Regions(uint32_t number, std::string folder, std::unique_ptr<DiskFile> file,
                 std::unique_ptr<DiskQueue> queue, std::shared_ptr<DisksCommon> common,
                 bool journal)
    : number_(number),
      folder_(std::move(folder)),
      file_(std::move(file)),
      alive_(std::make_shared<Alive>()),
      common_(std::move(common)),
      journal_(journal),
      regions_(file_->num_regions()),
      num_unused_(file_->num_regions()),
      taken_(file_->found().number),
      journaled_(taken_),
      queue_(std::move(queue)) {
  alive_->regions = this;
  filling_.fill(kNoRegion);
  for (uint32_t region = 0; region < regions_.size(); ++region) {
    ready_.push_back(region);
    set_room(region, file_->region_bytes());
  }
}

Regions::~Regions() {
  const std::lock_guard lock(alive_->mutex);
  alive_->regions = nullptr;
}

// ---- write -------------------------------------------------------------------------------------

std::optional<Regions::Room> Regions::reserve(uint64_t length, uint32_t stream, bool may_begin,
                                              bool* later) {
  *later = false;
  const uint64_t bytes = disk_aligned(length);
  if (!on()) return std::nullopt;
  Requests out;
  std::optional<Room> room;
  {
    const std::lock_guard lock(mutex_);
    if (sealed_) return std::nullopt;
    if (!std::exchange(is_in_use_, true)) common_->want_work();
    smallest_[0] = std::min(smallest_[0], bytes);
    if (stream == set_aside_by_) room = take_room(filling_[kSetAside], length);
    if (!room) room = take_room(filling_[stream], length);
    if (!room) set_aside(stream, &out);
    try {
      if (!room && may_begin && begin_region(stream, bytes))
        room = take_room(filling_[stream], length);
      *later = !room && may_begin;
    } catch (const std::bad_alloc&) {
      // Do not rethrow: `out` may hold disk writes that must still be submitted.
      *later = false;
    }
  }
  start(std::move(out));
  return room;
}

std::optional<Regions::Room> Regions::take_room(uint32_t number, uint64_t length) {
  if (number == kNoRegion) return std::nullopt;
  Region& region = regions_[number];
  const auto position = region.reserve(disk_aligned(length));
  if (!position) return std::nullopt;
  return Room{{region.generation, number, *position, number_},
              region.memory->bytes().subspan(region.places[*position].offset, length),
              region.memory};
}

// Returns whether the disk has reached its limit on write buffers. Each active write stream needs
// its own buffer, so the limit grows with the number of active streams.
bool Regions::at_buffer_limit() const {
  const auto idle = std::ranges::count(std::span(filling_).first(kStreamsMax), kNoRegion);
  return num_write_buffers_ + 1 >=
         kWriteBuffersMax + std::max(1U, kStreamsMax - static_cast<uint32_t>(idle));
}

uint64_t Regions::smallest_block() const {
  const uint64_t bytes = std::ranges::min(smallest_);
  return bytes == UINT64_MAX ? kDiskAlign : std::max(bytes, kDiskAlign);
}

bool Regions::begin_region(uint32_t stream, uint64_t block_bytes) {
  while (!ready_.empty() && !at_buffer_limit()) {
    // Free space is about to shrink, so wake the background eviction thread.
    common_->want_work();
    const uint32_t number = ready_.front();
    Region& region = regions_[number];
    Region::Gaps gaps = region.find_gaps(file_->region_bytes(), false);
    if (Region::usable_bytes(gaps, std::max(block_bytes, kDiskAlign)) == 0) {
      waiting_bytes_ = std::max(waiting_bytes_, block_bytes);
      set_room(number, 0);
      keep(number, smallest_block());
      ready_.pop_front();
      continue;
    }
    region.drop_unused_tails();
    region.memory = common_->memories->take(file_->region_bytes());
    ready_.pop_front();
    set_room(number, 0);
    if (region.generation == 0) --num_unused_;
    region.state = State::kFilling;
    region.generation = ++common_->last_generation;
    region.gaps = std::move(gaps);
    region.next_position = 0;
    smallest_ = {block_bytes, smallest_[0]};
    filling_[stream] = number;
    ++num_write_buffers_;
    return true;
  }
  return false;
}

// Handles a write buffer that cannot fit the next block. A nearly full buffer is flushed. Any other
// buffer stays open, because a hybrid model may send smaller blocks later.
void Regions::set_aside(uint32_t stream, Requests* out) {
  if (filling_[stream] == kNoRegion) return;
  if (filling_[kSetAside] != kNoRegion) end_region(kSetAside, out);
  const uint64_t room = Region::usable_bytes(regions_[filling_[stream]].gaps, smallest_block());
  if (room < file_->region_bytes() / kSetAsideShare) return end_region(stream, out);
  std::swap(filling_[stream], filling_[kSetAside]);
  set_aside_by_ = stream;
}

void Regions::end_region(uint32_t stream, Requests* out) {
  const uint32_t number = std::exchange(filling_[stream], kNoRegion);
  if (regions_[number].open == 0) write_out(number, out);
}

void Regions::end_place(uint32_t number, Requests* out) {
  Region& region = regions_[number];
  --region.open;
  if (region.open == 0 && std::ranges::count(filling_, number) == 0) write_out(number, out);
}

bool Regions::commit(DiskRef ref, const BlockRecord& record) {
  Requests out;
  bool added = true;
  {
    const std::lock_guard lock(mutex_);
    try {
      regions_[ref.region].add(ref.position, record);
      order_.add({ref.region, ref.position});
      ++usage_.blocks;
      usage_.bytes += record.length;
      usage_.admitted_bytes += record.length;
    } catch (const std::bad_alloc&) {
      added = false;
    }
    end_place(ref.region, &out);
  }
  start(std::move(out));
  return added;
}

void Regions::abort(DiskRef ref) {
  Requests out;
  {
    const std::lock_guard lock(mutex_);
    end_place(ref.region, &out);
  }
  start(std::move(out));
}

void Regions::write_out(uint32_t number, Requests* out) {
  if (closed_) return;
  Region& region = regions_[number];
  region.state = State::kWriting;
  region.gaps.clear();
  region.places.shrink_to_fit();
  region.tails.shrink_to_fit();
  if (region.live == 0) region.unwritten.clear();
  write_pieces(std::make_shared<Writing>(number), out);
}

// Queues the next writes for a region. No writes are queued after the disk has been closed.
void Regions::write_pieces(const std::shared_ptr<Writing>& writing, Requests* out) {
  Region& region = regions_[writing->region];
  const auto has_more = [&] {
    return writing->error == 0 && writing->next_range < region.unwritten.size();
  };
  while (has_more() && !closed_ && writing->bytes_in_flight < kWriteWindow) {
    Region::Range& range = region.unwritten[writing->next_range];
    const auto bytes = std::min<uint32_t>(kWritePiece, range.bytes);
    out->push_back({file_->descriptor(), true, file_->offset_of(writing->region) + range.offset,
                    region.memory->bytes().subspan(range.offset, bytes),
                    [writing, bytes, alive = alive_, memory = region.memory](int error) {
                      const std::lock_guard lock(alive->mutex);
                      if (alive->regions != nullptr)
                        alive->regions->piece_written(writing, bytes, error);
                    }});
    range = {range.bytes - bytes, range.offset + bytes};
    if (range.bytes == 0) ++writing->next_range;
    writing->started_bytes += bytes;
    writing->bytes_in_flight += bytes;
  }
  if (writing->bytes_in_flight == 0 && !has_more()) written(*writing);
}

void Regions::piece_written(const std::shared_ptr<Writing>& writing, uint64_t bytes, int error) {
  Requests out;
  {
    const std::lock_guard lock(mutex_);
    writing->bytes_in_flight -= bytes;
    if (error != 0) writing->error = error;
    write_pieces(writing, &out);
  }
  start(std::move(out));
}

void Regions::start(Requests requests) {
  if (requests.empty()) return;
  {
    const std::lock_guard lock(alive_->in_flight_mutex);
    for (DiskRequest& request : requests) {
      const uint64_t number = alive_->num_started++;
      alive_->in_flight.emplace(number, monotonic_now());
      request.done = [number, file = file_, alive = alive_,
                      done = std::move(request.done)](int error) {
        {
          const std::lock_guard open(alive->in_flight_mutex);
          alive->in_flight.erase(number);
          alive->answered = monotonic_now();
        }
        done(error);
      };
    }
  }
  queue_->start(std::move(requests));
}

void Regions::written(const Writing& writing) {
  Region& region = regions_[writing.region];
  region.unwritten = std::vector<Region::Range>();
  write_done_.notify_all();
  common_->want_work();
  if (writing.error != 0) {
    region.state = State::kLost;
    if (region.packed_for != 0) {
      // The write failed during compaction, so all of the region's blocks are dropped. Record that
      // in the journal, so that they cannot reappear after a restart.
      delete_region_entries(writing.region);
      region.forgotten_by = deletion_transaction_;
    }
    leaving_.push_front(writing.region);
    set_room(writing.region, writing.started_bytes);
    return turn_off("a write failed", writing.error);
  }
  usage_.written_bytes += writing.started_bytes;
  region.written_generation = region.generation;
  region.memory.reset();
  --num_write_buffers_;
  ++common_->catch_ups;
  note_region(writing.region);
  needs_data_sync_ = true;
  if (std::exchange(region.packed_for, 0) == 0) return keep(writing.region, smallest_block());
  is_packing_ = false;
  region.state = State::kReady;
  ready_.push_back(writing.region);
}

// Makes the region a candidate for reuse. Candidates are ranked by their reclaimable space.
void Regions::keep(uint32_t number, uint64_t block_bytes) {
  Region& region = regions_[number];
  if (region.live == 0) return begin_leaving(number);
  order_.offer(number,
               (file_->region_bytes() - region.retained_bytes()) / block_bytes * block_bytes);
  region.state = State::kKept;
}

void Regions::end_filling() {
  Requests out;
  {
    const std::lock_guard lock(mutex_);
    for (uint32_t stream = 0; stream < filling_.size(); ++stream) {
      if (filling_[stream] != kNoRegion) end_region(stream, &out);
    }
  }
  start(std::move(out));
}

void Regions::seal() {
  const std::lock_guard lock(mutex_);
  sealed_ = true;
}

void Regions::wait_written(Nanos deadline) {
  const Nanos began = monotonic_now();
  std::unique_lock lock(mutex_);
  const auto is_unwritten = [this](const Region& region) {
    return region.state == State::kWriting || (sealed_ && region.state == State::kFilling);
  };
  while (std::ranges::any_of(regions_, is_unwritten)) {
    const Nanos silent = silent_since();
    const Nanos until =
        std::max(deadline, kFinishStall + (silent == kNever ? began : std::max(began, silent)));
    if (monotonic_now() >= until) return;
    write_done_.wait_until(lock, to_time_point(until));
  }
  lock.unlock();
  wait_journaled(std::max(deadline, monotonic_now() + kFinishStall), true);
}

uint64_t Regions::free_bytes() const {
  if (!on()) return 0;
  const std::lock_guard lock(mutex_);
  const size_t spare = std::max(room_bytes_ / file_->region_bytes(), kFreeAhead) - kFreeAhead;
  return std::max<uint64_t>(spare, num_unused_) * file_->region_bytes();
}

bool Regions::behind() const {
  const std::lock_guard lock(mutex_);
  return on() && is_in_use_ && (ready_.empty() || at_buffer_limit());
}

// ---- find --------------------------------------------------------------------------------------

bool Regions::holds(DiskRef ref, const BlockKey& key, const std::string* space,
                    uint32_t version) const {
  const std::lock_guard lock(mutex_);
  const Place* const found = place(ref);
  return found != nullptr && found->key == key && found->space == space &&
         found->version == version;
}

std::optional<DiskFound> Regions::find(DiskRef ref, const std::string* space) const {
  const std::lock_guard lock(mutex_);
  const Place* const found = place(ref);
  if (found == nullptr || (space != nullptr && found->space != space)) return std::nullopt;
  return DiskFound{ref, found->offset, regions_[ref.region].record(*found), found->eviction_class};
}

RecordUse Regions::touch(DiskRef ref, Stamp used, uint8_t replicas) {
  const std::lock_guard lock(mutex_);
  if (place(ref) == nullptr) return {};
  Place& found = regions_[ref.region].places[ref.position];
  const RecordUse before{found.used, found.length, found.replicas};
  regions_[ref.region].metadata_changed |= used > found.used || replicas > found.replicas;
  found.touched = found.touched || used > found.used;
  if (used > found.used) order_.retain({ref.region, ref.position}, used, found.eviction_class);
  found.replicas = std::max(found.replicas, replicas);
  return before;
}

void Regions::classify(DiskRef ref, EvictionClass eviction_class) {
  const std::lock_guard lock(mutex_);
  const Place* const found = place(ref);
  if (found == nullptr || found->eviction_class == eviction_class) return;
  if (found->fate != Place::Fate::kRetained && eviction_class == EvictionClass::kEvictFirst) {
    // Do not call retain() here, because it would cancel the block's pending eviction.
    regions_[ref.region].places[ref.position].eviction_class = eviction_class;
  } else {
    order_.retain({ref.region, ref.position}, found->used, eviction_class);
  }
}

void Regions::protect(DiskRef ref) {
  constexpr uint64_t kGraceShare = 32, kGraceRegionsMin = 3;
  const std::lock_guard lock(mutex_);
  if (place(ref) == nullptr) return;
  Region& region = regions_[ref.region];
  region.protected_until =
      common_->last_generation.load() + kGraceRegionsMin + regions_.size() / kGraceShare;
  if (const Place& named = region.places[ref.position];
      named.eviction_class == EvictionClass::kEvictFirst)
    order_.retain({ref.region, ref.position}, named.used, EvictionClass::kUnclassified);
}

void Regions::set_kept(DiskRef ref, bool kept) {
  const std::lock_guard lock(mutex_);
  if (place(ref) == nullptr) return;
  Region& region = regions_[ref.region];
  Place& found = region.places[ref.position];
  region.metadata_changed |= found.kept != kept;
  found.kept = kept;
  if (kept && found.fate != Place::Fate::kRetained)
    order_.retain({ref.region, ref.position}, found.used, EvictionClass::kUnclassified);
}

Regions::Source Regions::source_of(const DiskFound& block) const {
  const std::lock_guard lock(mutex_);
  const Region& region = regions_[block.ref.region];
  const Place* const found = place(block.ref);
  if (found == nullptr || found->offset != block.offset || !on()) return {};
  if (region.is_buffered(*found)) return {region.memory, std::nullopt};
  return {nullptr, file_->offset_of(block.ref.region)};
}

// ---- eviction and removal -----------------------------------------------------------------------

const Regions::Place* Regions::place(DiskRef ref) const {
  if (ref.region >= regions_.size()) return nullptr;
  const Region& region = regions_[ref.region];
  if (ref.position >= region.places.size()) return nullptr;
  const Place& place = region.places[ref.position];
  return place.live() && place.generation == ref.generation ? &place : nullptr;
}

int64_t Regions::erase(DiskRef ref, bool already_journaled) {
  const std::lock_guard lock(mutex_);
  if (place(ref) == nullptr) return 0;
  Region& region = regions_[ref.region];
  Place& gone = region.places[ref.position];
  --region.live;
  --usage_.blocks;
  usage_.bytes -= gone.length;
  const auto length = static_cast<int64_t>(gone.length);
  order_.erase({ref.region, ref.position});
  if (region.state == State::kKept && region.live == 0) {
    begin_leaving(ref.region);
  } else if (!already_journaled && region.is_written(gone)) {
    note_removal(ref);
  }
  return length;
}

void Regions::set_room(uint32_t number, uint64_t bytes) {
  room_bytes_ += bytes - std::exchange(regions_[number].room_bytes, bytes);
}

bool Regions::has_room_ahead() const {
  return room_bytes_ > (kFreeAhead - 1) * file_->region_bytes() ||
         ready_.size() + leaving_.size() >= kRegionsAheadMax;
}

std::optional<Regions::Leaving> Regions::leaving(const Spaces& over_quota, Stamp in_use_since) {
  const std::lock_guard lock(mutex_);
  const auto plan = common_->plan_is_active();
  while (is_in_use_ && !has_room_ahead() && !is_packing_) {
    const uint64_t block_bytes = std::max(std::exchange(waiting_bytes_, 0), smallest_block());
    const auto chosen = order_.choose(
        {over_quota, plan, block_bytes, common_->last_generation.load(), in_use_since});
    if (!chosen) break;
    const bool has_gap = order_.has_gap(*chosen, block_bytes);
    begin_leaving(*chosen);
    if (!has_gap && regions_[*chosen].room_bytes >= block_bytes)
      begin_packing(*chosen, block_bytes);
  }
  next_victim_.store(plan ? plan->horizon : order_.oldest_use(), std::memory_order_relaxed);
  if (leaving_.empty()) return std::nullopt;
  Leaving leaving{number_, leaving_.front(), {}};
  const Region& region = regions_[leaving.region];
  if (region.forgotten_by > journaled_) return std::nullopt;
  if (region.live == 0) return leaving;
  for (uint32_t position = 0; position < region.places.size(); ++position) {
    if (const Place& place = region.places[position]; region.loses(place))
      leaving.blocks.push_back({place.generation, leaving.region, position, number_});
  }
  return leaving;
}

bool Regions::is_leaving(DiskRef ref) const {
  const std::lock_guard lock(mutex_);
  return place(ref) != nullptr && regions_[ref.region].loses(*place(ref));
}

void Regions::make_ready(uint32_t number) {
  std::unique_lock lock(mutex_);
  Region& region = regions_[number];
  if (region.packed_for != 0) {
    // Compaction has failed, perhaps because the SSD write budget ran out. Make room by evicting
    // more blocks instead.
    order_.force_gap(number, region.packed_for);
    region.packed_for = 0;
    is_packing_ = false;
  }
  if (region.has_spared) note_region(number);
  ready_.push_back(number);
  leaving_.erase(std::ranges::find(leaving_, number));
  if (std::exchange(region.state, State::kReady) == State::kLost) --num_write_buffers_;
  region.memory.reset();
  ++common_->catch_ups;
  if (region.live > 0) return;
  order_.withdraw(number);
  auto places = std::exchange(region.places, {});
  auto tails = std::exchange(region.tails, {});
  // Unlock first. Returning pages to the OS is slow, and a large clear empties many regions.
  lock.unlock();
  free_with_pages(&places);
  free_with_pages(&tails);
}

// ---- maintenance and statistics -----------------------------------------------------------------

void Regions::wake() {
  const std::lock_guard lock(mutex_);
  woken_ = true;
  batch_ready_.notify_all();
}

void Regions::add_usage(DiskUsage* all) const {
  const std::lock_guard lock(mutex_);
  all->capacity_bytes += left_out_ ? 0 : file_->num_regions() * file_->region_bytes();
  all->bytes += usage_.bytes;
  all->blocks += usage_.blocks;
  all->admitted_bytes += usage_.admitted_bytes;
  all->written_bytes += usage_.written_bytes;
  all->read_bytes += usage_.read_bytes;
  all->errors += usage_.errors;
  all->disks_off += left_out_ || (!on() && !held_back_) ? 1 : 0;
}

std::string Regions::name() const {
  return std::string(queue_->name()) + (file_->direct() ? "" : ", through the page cache");
}

std::string Regions::audit() const {
  const std::lock_guard lock(mutex_);
  uint64_t live = 0;
  uint64_t bytes = 0;
  uint32_t in_memory = 0;
  for (const Region& region : regions_) {
    uint32_t of_region = 0;
    for (const Place& place : region.places) {
      if (!place.live()) continue;
      ++of_region;
      bytes += place.length;
    }
    if (of_region != region.live) return "a region's blocks are miscounted";
    live += of_region;
    in_memory += region.memory == nullptr ? 0 : 1;
  }
  if (in_memory != num_write_buffers_) return "regions in memory are miscounted";
  if (live != usage_.blocks || bytes != usage_.bytes) return "blocks on disk are miscounted";
  return order_.audit();
}

}  // namespace kvstore
