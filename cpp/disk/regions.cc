#include "disk/regions.h"

#include <algorithm>
#include <cstring>
#include <new>
#include <utility>

#include "disk/disk_heap.h"

namespace kvstore {
namespace {

constexpr uint32_t kNoRegion = UINT32_MAX;
constexpr uint32_t kInMemoryMax = 3;  // regions filling, or on their way to the disk
// Of a region that is written: who reads, and the journal, would stand behind all of it.
constexpr uint64_t kWritePiece = uint64_t{4} << 20;
constexpr unsigned kPiecesAtOnce = 2;

}  // namespace

void DisksCommon::follow(const PlanTerms& terms) {
  const std::lock_guard lock(mutex);
  plan = terms;
}

std::optional<PlanTerms> DisksCommon::plan_in_force() {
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
  for (uint32_t region = 0; region < regions_.size(); ++region) free_.push_back(region);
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
    const uint32_t& filling = filling_[stream];
    if (filling != kNoRegion && regions_[filling].taken + bytes > file_->region_bytes())
      end_region(stream, &out);
    if (filling == kNoRegion && !(may_begin && begin_region(stream))) {
      *later = may_begin && (free_.empty() || writes_enough());  // Else memory is short.
    } else {
      Region& region = regions_[filling];
      room = {{region.life, filling, static_cast<uint32_t>(region.places.size()), number_},
              region.memory->bytes().subspan(region.taken, length),
              region.memory};
      region.places.emplace_back().offset = static_cast<uint32_t>(region.taken);
      region.taken += bytes;
      ++region.open;
    }
  }
  start(std::move(out));
  return room;
}

// All regions that are filling count as one.
bool Regions::writes_enough() const {
  const auto filling = kStreamsMax - static_cast<uint32_t>(std::ranges::count(filling_, kNoRegion));
  return num_in_memory_ + 1 >= kInMemoryMax + std::max(1U, filling);
}

void Regions::Region::add(uint32_t position, const BlockRecord& record) {
  Place& place = places[position];
  place.tail = static_cast<uint32_t>(tails.size());
  tails.append(reinterpret_cast<const char*>(record.parts.data()),
               record.parts.size() * sizeof(uint32_t));
  tails.append(record.text);
  place.key = record.key;
  place.space = record.space;
  place.used = record.used;
  place.part_bytes = record.part_bytes;
  place.version = record.version;
  place.length = static_cast<uint32_t>(record.length);
  place.num_parts = static_cast<uint32_t>(record.parts.size());
  place.text_bytes = static_cast<uint32_t>(record.text.size());
  place.replicas = record.replicas;
  place.kept = record.kept;
  place.live = true;
  bytes_by_standing[static_cast<size_t>(place.standing)] += place.length;
  if (num_uses++ == 0) space = record.space;
  sum_of_uses += record.used >> kDepthBits;
  ++live;
}

BlockRecord Regions::Region::record(const Place& place, bool with_parts) const {
  const size_t parts_bytes = place.num_parts * sizeof(uint32_t);
  std::vector<uint32_t> parts(with_parts ? place.num_parts : 0);
  if (!parts.empty()) memcpy(parts.data(), tails.data() + place.tail, parts_bytes);
  return {.key = place.key,
          .space = place.space,
          .version = place.version,
          .length = place.length,
          .part_bytes = place.part_bytes,
          .parts = std::move(parts),
          .text = tails.substr(place.tail + parts_bytes, place.text_bytes),
          .used = place.used,
          .replicas = place.replicas,
          .kept = place.kept};
}

bool Regions::begin_region(uint32_t stream) {
  if (free_.empty() || writes_enough()) return false;
  const uint32_t number = free_.front();
  Region& region = regions_[number];
  try {
    region.memory = common_->memories->take(file_->region_bytes());
  } catch (const std::bad_alloc&) {
    return false;
  }
  free_.pop_front();
  if (region.life == 0) --num_unused_;
  region.state = State::kFilling;
  region.life = ++common_->lives;
  region.taken = region.sum_of_uses = region.num_uses = 0;
  region.places.clear();
  region.bytes_by_standing = {};
  region.protected_until = 0;
  filling_[stream] = number;
  ++num_in_memory_;
  common_->want_work();  // perhaps the next one must be made free
  return true;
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

bool Regions::commit(DiskRef ref, const BlockRecord& record, bool again) {
  Requests out;
  bool added = true;
  {
    const std::lock_guard lock(mutex_);
    try {
      regions_[ref.region].add(ref.position, record);
      ++usage_.blocks;
      usage_.bytes += record.length;
      if (!again) usage_.admitted_bytes += record.length;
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
  if (region.live == 0) {
    --num_in_memory_;
    free_region(number);
    return;
  }
  region.state = State::kWriting;
  region.places.shrink_to_fit();
  region.tails.shrink_to_fit();
  const auto writing = std::make_shared<Writing>(number);
  for (unsigned i = 0; i < kPiecesAtOnce; ++i) write_piece(writing, out);
}

void Regions::write_piece(const std::shared_ptr<Writing>& writing, Requests* out) {
  const Region& region = regions_[writing->region];
  if (writing->started == region.taken || closed_) return;
  const uint64_t at = writing->started;
  const auto piece = region.memory->bytes().subspan(at, std::min(kWritePiece, region.taken - at));
  writing->started += piece.size();
  ++writing->in_flight;
  out->push_back({file_->descriptor(), true, file_->offset_of(writing->region) + at, piece,
                  [writing, alive = alive_, memory = region.memory](int error) {
                    const std::lock_guard lock(alive->mutex);
                    if (alive->regions != nullptr) alive->regions->piece_written(writing, error);
                  }});
}

void Regions::piece_written(const std::shared_ptr<Writing>& writing, int error) {
  Requests out;
  {
    const std::lock_guard lock(mutex_);
    --writing->in_flight;
    if (error != 0) writing->error = error;
    if (writing->error == 0) write_piece(writing, &out);
    // Not after close(), which leaves the rest unwritten.
    const bool all = writing->error != 0 || writing->started == regions_[writing->region].taken;
    if (writing->in_flight == 0 && all) written(writing->region, writing->error);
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

void Regions::written(uint32_t number, int error) {
  Region& region = regions_[number];
  if (error != 0) {
    region.state = State::kLost;
    told_.notify_all();
    turn_off("a write failed", error);
    return;
  }
  usage_.written_bytes += region.taken;
  region.state = State::kKept;
  region.memory.reset();
  --num_in_memory_;
  ++common_->catch_ups;
  note_region(number);
  if (region.live == 0) begin_leaving(number);
  told_.notify_all();
  common_->want_work();
}

void Regions::end_filling() {
  Requests out;
  {
    const std::lock_guard lock(mutex_);
    for (uint32_t stream = 0; stream < kStreamsMax; ++stream) {
      if (filling_[stream] != kNoRegion) end_region(stream, &out);
    }
  }
  start(std::move(out));
}

void Regions::wait_written(Nanos deadline) {
  {
    std::unique_lock lock(mutex_);
    told_.wait_until(lock, to_time_point(deadline), [this] {
      return std::ranges::none_of(
          regions_, [](const Region& region) { return region.state == State::kWriting; });
    });
  }
  wait_journaled(deadline, true);
}

uint64_t Regions::free_bytes() const {
  if (!on()) return 0;
  const std::lock_guard lock(mutex_);
  const size_t spare = std::max(free_.size() + num_leaving_, kFreeAhead) - kFreeAhead;
  return std::max<uint64_t>(spare, num_unused_) * file_->region_bytes();
}

std::vector<uint64_t> Regions::lives_in_order_of_reuse() const {
  const std::lock_guard lock(mutex_);
  std::vector<std::pair<Stamp, uint64_t>> order(regions_.size());
  for (size_t i = 0; i < order.size(); ++i) {
    if (regions_[i].live > 0) order[i] = regions_[i].order_of_reuse();
  }
  std::ranges::sort(order);
  std::vector<uint64_t> lives(order.size());
  std::ranges::transform(order, lives.begin(), &std::pair<Stamp, uint64_t>::second);
  return lives;
}

bool Regions::behind() const {
  const std::lock_guard lock(mutex_);
  return on() && (free_.empty() || writes_enough());
}

// ---- find --------------------------------------------------------------------------------------

bool Regions::holds(DiskRef ref, const BlockKey& key, const std::string* space,
                    uint32_t version) const {
  const std::lock_guard lock(mutex_);
  const Place* const found = place(ref);
  return found != nullptr && found->key == key && found->space == space &&
         found->version == version;
}

std::optional<DiskFound> Regions::find(DiskRef ref, const std::string* space,
                                       bool with_parts) const {
  const std::lock_guard lock(mutex_);
  const Place* const found = place(ref);
  if (found == nullptr || (space != nullptr && found->space != space)) return std::nullopt;
  return DiskFound{ref, found->offset, regions_[ref.region].record(*found, with_parts),
                   found->standing};
}

RecordUse Regions::touch(DiskRef ref, Stamp used, uint8_t replicas, bool hit) {
  const std::lock_guard lock(mutex_);
  if (place(ref) == nullptr) return {};
  Place& found = regions_[ref.region].places[ref.position];
  const RecordUse before{found.used, found.length, found.replicas};
  found.hit = found.hit || hit;
  regions_[ref.region].uses_changed |= used > found.used || replicas > found.replicas;
  found.used = std::max(found.used, used);
  found.replicas = std::max(found.replicas, replicas);
  return before;
}

void Regions::judge(DiskRef ref, Standing standing) {
  const std::lock_guard lock(mutex_);
  if (place(ref) == nullptr) return;
  Region& region = regions_[ref.region];
  region.judge(region.places[ref.position], standing);
  if (standing == Standing::kWanted) region.wanted_at = monotonic_now();
}

void Regions::protect(DiskRef ref) {
  constexpr uint64_t kGraceShare = 32, kGraceRegionsMin = 3;
  const std::lock_guard lock(mutex_);
  if (place(ref) == nullptr) return;
  Region& region = regions_[ref.region];
  region.protected_until = common_->lives.load() + kGraceRegionsMin + regions_.size() / kGraceShare;
  Place& used = region.places[ref.position];
  if (used.standing == Standing::kUnwanted) region.judge(used, Standing::kLoose);
}

void Regions::Region::judge(Place& place, Standing standing) {
  bytes_by_standing[static_cast<size_t>(std::exchange(place.standing, standing))] -= place.length;
  bytes_by_standing[static_cast<size_t>(standing)] += place.length;
}

uint64_t Regions::Region::bytes_of_worth(const PlanTerms& plan) const {
  const auto bytes = [&](Standing of) { return bytes_by_standing[static_cast<size_t>(of)]; };
  return (wanted_at >= plan.wanted_since ? bytes(Standing::kWanted) : 0) +
         (used() >= plan.horizon ? bytes(Standing::kLoose) : 0);
}

void Regions::set_kept(DiskRef ref, bool kept) {
  const std::lock_guard lock(mutex_);
  if (place(ref) == nullptr) return;
  Region& region = regions_[ref.region];
  region.uses_changed |= region.places[ref.position].kept != kept;
  region.places[ref.position].kept = kept;
}

bool Regions::expiring(DiskRef ref, Stamp used) const {
  const std::lock_guard lock(mutex_);
  const Stamp written = regions_[ref.region].used();
  return written < used && written - std::min(written, next_victim()) < used - written;
}

Regions::Source Regions::source_of(DiskRef ref) const {
  const std::lock_guard lock(mutex_);
  const Region& region = regions_[ref.region];
  if (region.life != ref.life || !on()) return {};
  if (region.memory != nullptr) return {region.memory, std::nullopt};
  return {nullptr, file_->offset_of(ref.region)};
}

void Regions::add_readers(uint32_t region, int count) {
  const std::lock_guard lock(mutex_);
  regions_[region].readers += count;
}

// ---- out ---------------------------------------------------------------------------------------

const Regions::Place* Regions::place(DiskRef ref) const {
  if (ref.region >= regions_.size()) return nullptr;
  const Region& region = regions_[ref.region];
  if (region.life != ref.life || ref.position >= region.places.size()) return nullptr;
  const Place& place = region.places[ref.position];
  return place.live ? &place : nullptr;
}

int64_t Regions::erase(DiskRef ref, bool told) {
  const std::lock_guard lock(mutex_);
  if (place(ref) == nullptr) return 0;
  Region& region = regions_[ref.region];
  Place& gone = region.places[ref.position];
  --region.live;
  --usage_.blocks;
  usage_.bytes -= gone.length;
  const auto length = static_cast<int64_t>(gone.length);
  region.judge(gone, Standing::kUnwanted);
  gone.live = false;
  if (region.state != State::kKept) return length;
  if (region.live == 0) {
    begin_leaving(ref.region);
  } else if (!told) {
    note_removal(ref);
  }
  return length;
}

std::optional<Regions::Leaving> Regions::leaving(const Spaces& first) {
  const std::lock_guard lock(mutex_);
  uint32_t next = kNoRegion;
  uint32_t oldest = kNoRegion;
  // It is rounded, so that age decides among regions that are about as full.
  constexpr uint64_t kGrades = 16;
  const auto plan = common_->plan_in_force();
  const uint64_t lives = common_->lives.load();
  const auto grade = [&, step = file_->region_bytes() / kGrades](const Region& region) {
    return plan ? (region.bytes_of_worth(*plan) + step - 1) / step : 0;
  };
  std::tuple<bool, bool, bool, uint64_t, std::pair<Stamp, uint64_t>> oldest_rank;
  for (uint32_t number = 0; number < regions_.size() && next == kNoRegion; ++number) {
    const Region& region = regions_[number];
    const bool forgotten = region.state == State::kLeaving && region.forgotten_by <= journaled_;
    if (region.state == State::kLost || forgotten) next = number;
    if (region.state != State::kKept) continue;
    const std::tuple rank(region.readers > 0, !first.contains(region.space),
                          region.protected_until > lives, grade(region), region.order_of_reuse());
    if (oldest != kNoRegion && oldest_rank < rank) continue;
    oldest = number;
    oldest_rank = rank;
  }
  if (next == kNoRegion)
    next_victim_.store(plan ? plan->horizon : std::get<4>(oldest_rank).first,
                       std::memory_order_relaxed);
  if (next == kNoRegion && oldest != kNoRegion && free_.size() + num_leaving_ < kFreeAhead)
    begin_leaving(oldest);
  if (next == kNoRegion) return std::nullopt;
  const Region& region = regions_[next];
  Leaving leaving{number_, next, {}, {}};
  for (uint32_t position = 0; position < region.places.size(); ++position) {
    const Place& place = region.places[position];
    if (!place.live) continue;
    leaving.blocks.push_back({region.life, next, position, number_});
    const bool is_judged = plan && place.standing != Standing::kLoose;
    const bool stays = is_judged ? place.standing == Standing::kWanted : place.hit;
    if (stays && region.state == State::kLeaving) leaving.used.push_back(leaving.blocks.back());
  }
  return leaving;
}

void Regions::forget(uint32_t number) {
  const std::lock_guard lock(mutex_);
  (regions_[number].state == State::kLost ? num_in_memory_ : num_leaving_) -= 1;
  free_region(number);
}

void Regions::free_region(uint32_t number) {
  Region& region = regions_[number];
  region.state = State::kFree;
  region.memory.reset();
  free_with_pages(&region.places);
  free_with_pages(&region.tails);
  ++common_->catch_ups;
  free_.push_back(number);
}

// ---- the rest ----------------------------------------------------------------------------------

void Regions::wake() {
  const std::lock_guard lock(mutex_);
  woken_ = true;
  news_.notify_all();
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
      if (!place.live) continue;
      ++of_region;
      bytes += place.length;
    }
    if (of_region != region.live) return "a region's blocks are miscounted";
    if (region.state == State::kFree && of_region > 0) return "a free region holds blocks";
    live += of_region;
    in_memory += region.memory == nullptr ? 0 : 1;
  }
  if (in_memory != num_in_memory_) return "regions in memory are miscounted";
  if (live != usage_.blocks || bytes != usage_.bytes) return "blocks on disk are miscounted";
  return {};
}

}  // namespace kvstore
