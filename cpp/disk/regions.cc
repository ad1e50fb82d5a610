#include "disk/regions.h"

#include <algorithm>
#include <new>
#include <utility>

#include "disk/disk_heap.h"

namespace kvstore {
namespace {

constexpr uint32_t kNoRegion = UINT32_MAX;
// A disk normally starts no write buffer while it buffers as many bytes as this many regions have.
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

std::optional<Regions::Room> Regions::reserve(uint64_t length, uint32_t stream, Reach reach,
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
      const bool may_begin = reach != Reach::kOpenBuffers;
      if (!room && may_begin && !at_buffer_limit()) room = reserve_in_ready(stream, length, reach);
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
  return buffer_bytes_ / file_->region_bytes() + 1 >=
         kWriteBuffersMax + std::max(1U, kStreamsMax - static_cast<uint32_t>(idle));
}

uint64_t Regions::smallest_block() const {
  const uint64_t bytes = std::ranges::min(smallest_);
  return bytes == UINT64_MAX ? kDiskAlign : std::max(bytes, kDiskAlign);
}

std::optional<Regions::Room> Regions::reserve_in_ready(uint32_t stream, uint64_t length,
                                                       Reach reach) {
  const uint64_t bytes = disk_aligned(length);
  Region::Gaps gaps = ready_gaps(0, bytes);
  if (gaps.empty()) return std::nullopt;
  if (gaps.rbegin()->bytes < bytes) return reserve_split(length, reach);
  regions_[ready_.front()].prepare(1);
  filling_[stream] =
      open_region(std::move(gaps), common_->memories->take(file_->region_bytes()), bytes);
  count_buffer(regions_[filling_[stream]], file_->region_bytes());
  return take_room(filling_[stream], length);
}

void Regions::count_buffer(Region& region, uint64_t bytes) {
  region.buffer_bytes += bytes;
  buffer_bytes_ += bytes;
}

void Regions::release_buffer(Region& region) {
  region.memory.reset();
  buffer_bytes_ -= std::exchange(region.buffer_bytes, 0);
}

// Returns the gaps of ready_[index], or none if there is no such region. Regions whose gaps are of no
// use to the block first go back among the candidates for reuse.
DiskRegion::Gaps Regions::ready_gaps(size_t index, uint64_t block_bytes) {
  while (index < ready_.size()) {
    const uint32_t number = ready_[index];
    Region::Gaps gaps = regions_[number].find_gaps(file_->region_bytes(), false);
    if (!gaps.empty() && gaps.rbegin()->bytes >= rule_.gap_for(block_bytes)) return gaps;
    waiting_bytes_ = std::max(waiting_bytes_, block_bytes);
    set_room(number, 0);
    keep(number, smallest_block());
    ready_.erase(ready_.begin() + static_cast<ptrdiff_t>(index));
    common_->want_work();
  }
  return {};
}

// Starts filling the first ready region, and returns its number.
uint32_t Regions::open_region(Region::Gaps gaps, std::shared_ptr<DiskMemory> memory,
                              uint64_t block_bytes) {
  // Free space is about to shrink, so wake the background eviction thread.
  common_->want_work();
  const uint32_t number = ready_.front();
  Region& region = regions_[number];
  ready_.pop_front();
  set_room(number, 0);
  if (region.generation == 0) --num_unused_;
  region.state = State::kFilling;
  region.generation = ++common_->last_generation;
  region.memory = std::move(memory);
  region.gaps = std::move(gaps);
  region.next_position = 0;
  smallest_ = {block_bytes, smallest_[0]};
  return number;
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

void Regions::end_reservation(DiskRef ref, Requests* out) {
  const uint32_t aborted = place(ref) == nullptr ? place_at({ref.region, ref.position}).split : 0;
  for_each_fragment(ref, [&](Block at) { end_place(at.region, out); });
  splits_.erase(aborted);
}

bool Regions::commit(DiskRef ref, BlockRecord record) {
  Requests out;
  bool added = true;
  {
    const std::lock_guard lock(mutex_);
    const auto add = [&](Block at, uint64_t length) {
      record.length = length;
      regions_[at.region].add(at.position, record);
      // Only the first fragment has the string key, so only the first can fail.
      record.text.clear();
      order_.add(at);
      usage_.bytes += length;
      usage_.admitted_bytes += length;
    };
    try {
      if (const uint32_t split = place_at({ref.region, ref.position}).split) {
        for (const auto& fragment : splits_.at(split).fragments) add(fragment.at, fragment.length);
      } else {
        add({ref.region, ref.position}, record.length);
      }
      ++usage_.blocks;
    } catch (const std::bad_alloc&) {
      added = false;
    }
    end_reservation(ref, &out);
  }
  start(std::move(out));
  return added;
}

void Regions::abort(DiskRef ref) {
  Requests out;
  {
    const std::lock_guard lock(mutex_);
    end_reservation(ref, &out);
  }
  start(std::move(out));
}

void Regions::write_out(uint32_t number, Requests* out) {
  if (closed_) return;
  Region& region = regions_[number];
  region.state = State::kWriting;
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
    Region::Write& range = region.unwritten[writing->next_range];
    const auto bytes = std::min<uint32_t>(kWritePiece, range.bytes);
    out->push_back({file_->descriptor(), true, file_->offset_of(writing->region) + range.offset,
                    region.memory->bytes().subspan(range.in_buffer, bytes),
                    [writing, bytes, alive = alive_, memory = region.memory](int error) {
                      const std::lock_guard lock(alive->mutex);
                      if (alive->regions != nullptr)
                        alive->regions->piece_written(writing, bytes, error);
                    }});
    range = {range.bytes - bytes, range.offset + bytes, range.in_buffer + bytes};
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
  region.unwritten = std::vector<Region::Write>();
  const Region::Gaps unfilled = std::exchange(region.gaps, {});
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
  release_buffer(region);
  ++common_->catch_ups;
  note_region(writing.region);
  needs_data_sync_ = true;
  if (std::exchange(region.packed_for, 0) != 0) {
    is_packing_ = false;
    ready_.push_back(writing.region);
  } else if (region.live > 0 && Region::usable_bytes(unfilled, rule_.whole_max()) > 0) {
    // A large block has left much of the region empty, and the next blocks fill that rest.
    ready_.push_front(writing.region);
    set_room(writing.region, Region::usable_bytes(unfilled, kDiskAlign));
  } else {
    return keep(writing.region, smallest_block());
  }
  region.state = State::kReady;
}

// Makes the region a candidate for reuse. Candidates are ranked by their reclaimable space.
void Regions::keep(uint32_t number, uint64_t block_bytes) {
  Region& region = regions_[number];
  if (region.live == 0) return begin_leaving(number);
  const uint64_t room = file_->region_bytes() - region.bytes_of(Place::Fate::kRetained);
  // A block that may be split can use all of the room, if that is worth a write.
  const uint64_t gap = rule_.gap_for(block_bytes);
  order_.offer(number, gap < block_bytes && gap <= room ? room : room / gap * gap);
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
  // An eviction may overshoot the room that is kept for split blocks by as much again.
  const uint64_t room = room_bytes_ - std::min(room_bytes_, 2 * room_for_splits());
  const size_t spare = std::max(room / file_->region_bytes(), kFreeAhead) - kFreeAhead;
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
  DiskFound block{ref, found->split == 0 ? found->offset : DiskFound::kSplit,
                  regions_[ref.region].record(*found), found->eviction_class};
  block.record.length = block_length(*found);
  return block;
}

RecordUse Regions::touch(DiskRef ref, Stamp used, uint8_t replicas) {
  const std::lock_guard lock(mutex_);
  const Place* const first = place(ref);
  if (first == nullptr) return {};
  const RecordUse before{first->used, block_length(*first), first->replicas};
  for_each_fragment(ref, [&](Block at) {
    Place& found = place_at(at);
    regions_[at.region].metadata_changed |= used > found.used || replicas > found.replicas;
    found.touched = found.touched || used > found.used;
    if (used > found.used) order_.retain(at, used, found.eviction_class);
    found.replicas = std::max(found.replicas, replicas);
  });
  return before;
}

void Regions::classify(DiskRef ref, EvictionClass eviction_class) {
  const std::lock_guard lock(mutex_);
  if (place(ref) == nullptr) return;
  for_each_fragment(ref, [&](Block at) {
    Place& found = place_at(at);
    if (found.eviction_class == eviction_class) return;
    if (found.fate != Place::Fate::kRetained && eviction_class == EvictionClass::kEvictFirst) {
      // Do not call retain() here, because it would cancel the block's pending eviction.
      found.eviction_class = eviction_class;
    } else {
      order_.retain(at, found.used, eviction_class);
    }
  });
}

void Regions::protect(DiskRef ref) {
  constexpr uint64_t kGraceShare = 32, kGraceRegionsMin = 3;
  const std::lock_guard lock(mutex_);
  if (place(ref) == nullptr) return;
  for_each_fragment(ref, [&](Block at) {
    regions_[at.region].protected_until =
        common_->last_generation.load() + kGraceRegionsMin + regions_.size() / kGraceShare;
    if (place_at(at).eviction_class == EvictionClass::kEvictFirst)
      order_.retain(at, place_at(at).used, EvictionClass::kUnclassified);
  });
}

void Regions::set_kept(DiskRef ref, bool kept) {
  const std::lock_guard lock(mutex_);
  if (place(ref) == nullptr) return;
  for_each_fragment(ref, [&](Block at) {
    Place& found = place_at(at);
    regions_[at.region].metadata_changed |= found.kept != kept;
    found.kept = kept;
    if (kept && found.fate != Place::Fate::kRetained)
      order_.retain(at, found.used, EvictionClass::kUnclassified);
  });
}

Regions::Source Regions::source_of(const DiskFound& block) const {
  const std::lock_guard lock(mutex_);
  const Region& region = regions_[block.ref.region];
  const Place* const found = place(block.ref);
  if (found == nullptr || found->offset != block.offset || !on()) return {};
  if (!region.is_buffered(*found)) return {nullptr, file_->offset_of(block.ref.region)};
  // A fragment that has been written is buffered again only for a compaction of its region.
  if (found->split == 0 || region.is_written(*found))
    return {region.memory, std::nullopt, found->offset};
  return {region.memory, std::nullopt,
          splits_.describe(found->split, {block.ref.region, block.ref.position}).start};
}

// ---- eviction and removal -----------------------------------------------------------------------

const Regions::Place* Regions::place(DiskRef ref) const {
  if (ref.region >= regions_.size()) return nullptr;
  const Region& region = regions_[ref.region];
  if (ref.position >= region.places.size()) return nullptr;
  const Place& place = region.places[ref.position];
  return place.live() && place.generation == ref.generation ? &place : nullptr;
}

Regions::Block Regions::first_fragment(Block at) const {
  return place_at(at).split == 0 ? at : splits_.at(place_at(at).split).fragments.front().at;
}

uint64_t Regions::block_length(const Place& place) const {
  return place.split == 0 ? place.length : splits_.at(place.split).length;
}

int64_t Regions::erase(DiskRef ref, bool already_journaled) {
  const std::lock_guard lock(mutex_);
  const Place* const first = place(ref);
  if (first == nullptr) return 0;
  const auto length = static_cast<int64_t>(block_length(*first));
  // All fragments go before anything is journaled, which may run out of memory.
  for_each_fragment(ref, [&](Block at) {
    Region& region = regions_[at.region];
    --region.live;
    usage_.bytes -= place_at(at).length;
    order_.erase(at);
    if (region.state != State::kReady) return;
    set_room(at.region,
             std::min(file_->region_bytes(), region.room_bytes + place_at(at).disk_bytes()));
  });
  --usage_.blocks;
  for_each_fragment(ref, [&](Block at) {
    const Region& region = regions_[at.region];
    if (region.state == State::kKept && region.live == 0) {
      begin_leaving(at.region);
    } else if (!already_journaled && region.is_written(place_at(at))) {
      note_removal(ref_of(at));
    }
  });
  splits_.erase(first->split);
  return length;
}

void Regions::set_room(uint32_t number, uint64_t bytes) {
  room_bytes_ += bytes - std::exchange(regions_[number].room_bytes, bytes);
}

bool Regions::has_room_ahead() const {
  if (room_bytes_ < std::max(wanted_room_, room_for_splits())) return false;
  return room_bytes_ > (kFreeAhead - 1) * file_->region_bytes() + room_for_splits() ||
         ready_.size() + leaving_.size() >= kRegionsAheadMax;
}

// Returns a region with a gap that the requested block can use, or else a region to compact.
std::optional<uint32_t> Regions::choose_region(ReuseOrder::Request request) {
  const uint64_t gap = rule_.gap_for(request.block_bytes);
  // A compaction rewrites the whole region, so it should gain more than one small fragment.
  const uint64_t gain = std::min(request.block_bytes, file_->region_bytes() / 2);
  request.block_bytes = gap;
  const auto chosen = order_.choose(request);
  if (!chosen || gain <= gap || order_.has_gap(*chosen, gap)) return chosen;
  request.block_bytes = gain;
  return order_.choose(request);
}

// Starts evicting a region's victims. A split block also frees room in other regions. Those are reused
// at once, so that no further block is evicted for room that this one leaves.
void Regions::evict_victims(uint32_t number) {
  std::set<uint32_t> freed{number};
  std::vector<Block> victims;
  for (uint32_t position = 0; position < regions_[number].places.size(); ++position) {
    if (place_at({number, position}).fate != Place::Fate::kVictim) continue;
    for_each_fragment(ref_of({number, position}), [&](Block at) {
      if (regions_[at.region].state != State::kKept) return;
      freed.insert(at.region);
      victims.push_back(at);
    });
  }
  for (const Block at : victims) order_.begin_eviction(at);
  for (const uint32_t region : freed) begin_leaving(region);
}

std::optional<Regions::Leaving> Regions::leaving(const Spaces& over_quota, Stamp in_use_since) {
  const std::lock_guard lock(mutex_);
  const auto plan = common_->plan_is_active();
  while (is_in_use_ && !has_room_ahead() && !is_packing_) {
    const uint64_t block_bytes = std::max(
        {std::exchange(waiting_bytes_, 0), smallest_block(), wanted_room_ == 0 ? 0 : split_bytes_});
    const auto chosen = choose_region(
        {over_quota, plan, block_bytes, common_->last_generation.load(), in_use_since});
    if (!chosen) break;
    const uint64_t gap = rule_.gap_for(block_bytes);
    const bool has_gap = order_.has_gap(*chosen, gap);
    evict_victims(*chosen);
    if (!has_gap && regions_[*chosen].room_bytes >= gap) begin_packing(*chosen, gap);
  }
  // The waiting block tries again once it has its room, or once no more room is on its way.
  if (wanted_room_ != 0 && (ready_bytes() >= wanted_room_ || (leaving_.empty() && !is_packing_))) {
    wanted_room_ = 0;
    ++common_->catch_ups;
  }
  next_victim_.store(plan ? plan->horizon : order_.oldest_use(), std::memory_order_relaxed);
  if (leaving_.empty()) return std::nullopt;
  Leaving leaving{number_, leaving_.front(), {}};
  const Region& region = regions_[leaving.region];
  if (region.forgotten_by > journaled_) return std::nullopt;
  if (region.live == 0) return leaving;
  for (uint32_t position = 0; position < region.places.size(); ++position) {
    if (region.loses(region.places[position]))
      leaving.blocks.push_back(ref_of(first_fragment({leaving.region, position})));
  }
  return leaving;
}

bool Regions::is_leaving(DiskRef ref) const {
  const std::lock_guard lock(mutex_);
  if (place(ref) == nullptr) return false;
  bool any = false;
  for_each_fragment(ref, [&](Block at) { any |= regions_[at.region].loses(place_at(at)); });
  return any;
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
  region.state = State::kReady;
  release_buffer(region);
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
  uint64_t in_memory = 0;
  std::map<uint32_t, uint64_t> bytes_of_split;
  for (const Region& region : regions_) {
    uint32_t of_region = 0;
    for (const Place& place : region.places) {
      if (!place.live()) continue;
      ++of_region;
      bytes += place.length;
      if (place.split == 0) ++live;
      if (place.split != 0) bytes_of_split[place.split] += place.length;
    }
    if (of_region != region.live) return "a region's blocks are miscounted";
    in_memory += region.memory == nullptr ? 0 : region.buffer_bytes;
  }
  for (const auto& [split, found] : bytes_of_split) {
    if (found != splits_.at(split).length) return "a split block lacks a fragment";
    ++live;
  }
  if (in_memory != buffer_bytes_) return "regions in memory are miscounted";
  if (live != usage_.blocks || bytes != usage_.bytes) return "blocks on disk are miscounted";
  return order_.audit();
}

}  // namespace kvstore
