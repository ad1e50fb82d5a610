#include "disk/regions.h"

#include <algorithm>
#include <new>
#include <utility>

namespace kvstore {
namespace {

constexpr uint32_t kNoRegion = UINT32_MAX;
constexpr uint32_t kInMemoryMax = 3;  // regions filling, or on their way to the disk
constexpr size_t kFreeAhead = 2;      // regions forgotten before they are needed
// Of a region that is written: who reads, and the journal, would stand behind all of it.
constexpr uint64_t kWritePiece = uint64_t{4} << 20;
constexpr unsigned kPiecesAtOnce = 2;
constexpr uint64_t kBytesPerMark = 64 << 10;  // of capacity, for each refusal that is remembered
constexpr uint64_t kKeptMemory = uint64_t{256} << 20;

}  // namespace

// ---- open and close ----------------------------------------------------------------------------

std::unique_ptr<Regions> Regions::open(const DiskOptions& options, std::string* error,
                                       std::unique_ptr<DiskQueue> queue) {
  auto files = DiskFiles::open(options.folders, options.bytes, error);
  if (files == nullptr) return nullptr;
  if (queue == nullptr && options.io_uring) queue = open_uring_queue();
  if (queue == nullptr) queue = open_thread_queue();
  return std::unique_ptr<Regions>(new Regions(std::move(files), std::move(queue), options.journal));
}

Regions::Regions(std::unique_ptr<DiskFiles> files, std::unique_ptr<DiskQueue> queue, bool journal)
    : files_(std::move(files)),
      alive_(std::make_shared<Alive>()),
      memories_(std::make_shared<DiskMemories>(kKeptMemory)),
      journal_(journal),
      regions_(files_->num_regions()),
      num_unused_(files_->num_regions()),
      queue_(std::move(queue)) {
  alive_->regions = this;
  for (uint32_t number = 0; number < regions_.size(); ++number) free_.push_back(number);
  usage_.capacity_bytes = files_->num_regions() * files_->region_bytes();
  refused_.resize(std::clamp<uint64_t>(usage_.capacity_bytes / kBytesPerMark, 1 << 14, 1 << 24));
}

Regions::~Regions() {
  const std::lock_guard lock(alive_->mutex);
  alive_->regions = nullptr;
}

// ---- write -------------------------------------------------------------------------------------

std::optional<Regions::Room> Regions::reserve(uint64_t length, bool* later) {
  *later = false;
  const uint64_t bytes = disk_aligned(length);
  if (!on() || !fits(bytes)) return std::nullopt;
  Requests out;
  std::optional<Room> room;
  {
    const std::lock_guard lock(mutex_);
    if (filling_ != kNoRegion && regions_[filling_].taken + bytes > files_->region_bytes())
      end_region(&out);
    if (filling_ == kNoRegion && !begin_region()) {
      *later = free_.empty() || num_in_memory_ == kInMemoryMax;  // else memory is short
    } else {
      Region& region = regions_[filling_];
      room = {{region.life, filling_, static_cast<uint32_t>(region.places.size())},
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

bool Regions::fits(uint64_t bytes) {
  if (bytes <= region_bytes()) return true;
  const std::lock_guard lock(mutex_);
  ++usage_.refused;
  if (!std::exchange(told_too_large_, true)) {
    words_.push_back("ssd: blocks over " + std::to_string(region_bytes() >> 20) +
                     " MiB are not kept; a larger capacity raises this limit, up to 64 MiB");
    news_.notify_all();
  }
  return false;
}

bool Regions::begin_region() {
  if (free_.empty() || num_in_memory_ == kInMemoryMax) return false;
  const uint32_t number = free_.front();
  Region& region = regions_[number];
  try {
    region.memory = memories_->take(files_->region_bytes());
  } catch (const std::bad_alloc&) {
    return false;
  }
  free_.pop_front();
  if (region.life == 0) --num_unused_;
  region.state = State::kFilling;
  region.life = ++lives_;
  region.taken = 0;
  region.places.clear();
  filling_ = number;
  ++num_in_memory_;
  work_wanted_ = true;  // perhaps the next one must be made free
  work_.notify_all();
  return true;
}

void Regions::end_region(Requests* out) {
  const uint32_t number = std::exchange(filling_, kNoRegion);
  if (regions_[number].open == 0) write_out(number, out);
}

void Regions::end_place(uint32_t number, Requests* out) {
  Region& region = regions_[number];
  --region.open;
  if (region.open == 0 && number != filling_) write_out(number, out);
}

void Regions::commit(DiskRef ref, DiskRecord record, bool again) {
  Requests out;
  {
    const std::lock_guard lock(mutex_);
    Region& region = regions_[ref.region];
    Place& place = region.places[ref.position];
    place.live = true;
    ++region.live;
    ++usage_.blocks;
    usage_.bytes += record.length;
    if (!again) usage_.admitted_bytes += record.length;
    place.record = std::move(record);
    end_place(ref.region, &out);
  }
  start(std::move(out));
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
  const DiskFiles::Place place = files_->region(writing->region);
  out->push_back({place.file, true, place.offset + at, piece,
                  [writing, alive = alive_, files = files_, memory = region.memory](int error) {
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
      const int file = request.file;
      alive_->in_flight.emplace(number, Alive::Waiting{file, monotonic_now()});
      request.done = [number, file, alive = alive_, done = std::move(request.done)](int error) {
        {
          const std::lock_guard open(alive->in_flight_mutex);
          alive->in_flight.erase(number);
          alive->answered[file] = monotonic_now();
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
  ++catch_ups_;
  note_region(number);
  if (region.live == 0) begin_leaving(number);
  told_.notify_all();
  work_wanted_ = true;
  work_.notify_all();
}

void Regions::finish(Nanos deadline) {
  Requests out;
  {
    const std::lock_guard lock(mutex_);
    if (filling_ != kNoRegion) end_region(&out);
  }
  start(std::move(out));
  {
    std::unique_lock lock(mutex_);
    told_.wait_until(lock, to_time_point(deadline), [this] {
      return std::ranges::none_of(
          regions_, [](const Region& region) { return region.state == State::kWriting; });
    });
  }
  wait_journaled(deadline, true);
}

bool Regions::admits(uint64_t name) {
  const std::lock_guard lock(mutex_);
  if (num_unused_ > 0 || free_.size() + num_leaving_ > kFreeAhead) return true;
  const auto mark = static_cast<uint16_t>(name >> 48 | 1);
  if (std::exchange(refused_[(name >> 16) % refused_.size()], mark) == mark) return true;
  ++usage_.refused;
  return false;
}

uint64_t Regions::free_bytes() const {
  const std::lock_guard lock(mutex_);
  const size_t spare = std::max(free_.size() + num_leaving_, kFreeAhead) - kFreeAhead;
  return std::max<uint64_t>(spare, num_unused_) * files_->region_bytes();
}

uint64_t Regions::lives() const {
  const std::lock_guard lock(mutex_);
  return lives_;
}

uint64_t Regions::life_at_risk(std::map<uint64_t, uint64_t> bytes_by_life) const {
  const std::lock_guard lock(mutex_);
  std::vector<uint64_t> lives;  // in the order of reuse; the empty ones first
  lives.reserve(regions_.size());
  for (const Region& region : regions_) lives.push_back(region.live == 0 ? 0 : region.life);
  std::ranges::sort(lives);
  uint64_t bytes = std::exchange(bytes_by_life[0], 0);
  size_t going = 0;
  // One more for the region that is begun and not filled, and one for the gaps of mixed sizes.
  while (going < std::min(lives.size(), bytes / region_bytes() + kFreeAhead + 2))
    bytes += bytes_by_life[lives[going++]];
  return lives[going - 1];
}

bool Regions::behind() const {
  const std::lock_guard lock(mutex_);
  return on() && (free_.empty() || num_in_memory_ == kInMemoryMax);
}

void Regions::passed_over() {
  const std::lock_guard lock(mutex_);
  ++usage_.passed_over;
}

// ---- out ---------------------------------------------------------------------------------------

const Regions::Place* Regions::place(DiskRef ref) const {
  if (ref.region >= regions_.size()) return nullptr;
  const Region& region = regions_[ref.region];
  if (region.life != ref.life || ref.position >= region.places.size()) return nullptr;
  const Place& place = region.places[ref.position];
  return place.live ? &place : nullptr;
}

void Regions::erase(DiskRef ref, bool told) {
  const std::lock_guard lock(mutex_);
  if (place(ref) == nullptr) return;
  Region& region = regions_[ref.region];
  Place& gone = region.places[ref.position];
  --region.live;
  --usage_.blocks;
  usage_.bytes -= gone.record.length;
  gone.live = false;
  gone.record = {};
  if (region.state != State::kKept) return;
  if (region.live == 0) {
    begin_leaving(ref.region);
  } else if (!told) {
    note_removal(ref);
  }
}

std::optional<Regions::Leaving> Regions::leaving() {
  const std::lock_guard lock(mutex_);
  uint32_t next = kNoRegion;
  uint32_t oldest = kNoRegion;
  for (uint32_t number = 0; number < regions_.size() && next == kNoRegion; ++number) {
    const Region& region = regions_[number];
    const bool forgotten = region.state == State::kLeaving && region.forgotten_by <= journaled_;
    if (region.state == State::kLost || forgotten) next = number;
    if (region.state == State::kKept &&
        (oldest == kNoRegion || region.life < regions_[oldest].life))
      oldest = number;
  }
  if (next == kNoRegion && oldest != kNoRegion && free_.size() + num_leaving_ < kFreeAhead)
    begin_leaving(oldest);
  if (next == kNoRegion) return std::nullopt;
  const Region& region = regions_[next];
  Leaving leaving{next, {}, {}};
  for (uint32_t position = 0; position < region.places.size(); ++position) {
    const Place& place = region.places[position];
    if (!place.live) continue;
    leaving.blocks.push_back({region.life, next, position});
    if (place.used && region.state == State::kLeaving)
      leaving.used.push_back(leaving.blocks.back());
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
  region.places = {};
  ++catch_ups_;
  free_.push_back(number);
}

// ---- the rest ----------------------------------------------------------------------------------

void Regions::wait_for_work(Nanos until) {
  std::unique_lock lock(mutex_);
  work_.wait_until(lock, to_time_point(until), [this] { return work_wanted_; });
  work_wanted_ = false;
}

void Regions::wake() {
  const std::lock_guard lock(mutex_);
  work_wanted_ = woken_ = true;
  work_.notify_all();
  news_.notify_all();
}

DiskUsage Regions::usage() const {
  const std::lock_guard lock(mutex_);
  DiskUsage usage = usage_;
  usage.on = on();
  return usage;
}

std::string Regions::name() const {
  return std::string(queue_->name()) + (files_->direct() ? "" : ", through the page cache");
}

std::string Regions::audit(uint64_t known) const {
  const std::lock_guard lock(mutex_);
  uint64_t live = 0;
  uint64_t bytes = 0;
  uint32_t in_memory = 0;
  for (const Region& region : regions_) {
    uint32_t of_region = 0;
    for (const Place& place : region.places) {
      if (!place.live) continue;
      ++of_region;
      bytes += place.record.length;
    }
    if (of_region != region.live) return "a region's blocks are miscounted";
    if (region.state == State::kFree && of_region > 0) return "a free region holds blocks";
    live += of_region;
    in_memory += region.memory == nullptr ? 0 : 1;
  }
  if (in_memory != num_in_memory_) return "regions in memory are miscounted";
  if (live != usage_.blocks || bytes != usage_.bytes) return "blocks on disk are miscounted";
  if (live != known) {
    return "the disk has " + std::to_string(live) + " blocks, the table knows " +
           std::to_string(known);
  }
  return {};
}

}  // namespace kvstore
