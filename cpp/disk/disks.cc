#include "disk/disks.h"

#include <algorithm>
#include <utility>

namespace kvstore {
namespace {

constexpr size_t kDisksMax = 256;  // A disk's index must fit into the 8 bits of DiskRef::disk.
constexpr uint32_t kRegionsPerStream = 8;
// At shutdown, the node saves blocks from DRAM to SSD. It assumes that kSpareRegions regions of
// each disk are unavailable for those blocks.
constexpr uint64_t kSpareRegions = kFreeAhead + 2;

uint64_t wall_microseconds() {
  const auto now = std::chrono::system_clock::now().time_since_epoch();
  return static_cast<uint64_t>(std::chrono::duration_cast<std::chrono::microseconds>(now).count());
}

// Returns whether the disk has free space beyond its reserve of kFreeAhead regions.
bool has_space(const std::unique_ptr<Regions>& disk) {
  return disk->free_bytes() > kFreeAhead * disk->file().region_bytes();
}

}  // namespace

std::unique_ptr<Disks> Disks::open(const DiskOptions& options, std::string* error,
                                   std::unique_ptr<DiskQueue> queue,
                                   std::vector<std::string>* dead) {
  if (options.folders.size() > kDisksMax) {
    *error = "an SSD tier cannot have more than " + std::to_string(kDisksMax) + " folders";
    return nullptr;
  }
  std::unique_ptr<Disks> tier(new Disks(options.folders.size()));
  bool all_dead = true;
  for (const std::string& folder : options.folders) {
    DiskFile::Failure failure;
    auto file = DiskFile::open(folder, options.bytes, &failure);
    if (file == nullptr && !failure.of_device) {
      *error = failure.why;
      return nullptr;
    }
    if (file == nullptr) {
      all_dead &= failure.is_dead;
      tier->missing_.push_back(failure.why);
      continue;
    }
    std::unique_ptr<DiskQueue> own = std::exchange(queue, nullptr);
    if (own == nullptr && options.io_uring) own = open_uring_queue();
    if (own == nullptr) own = open_thread_queue();
    tier->disks_.push_back(std::make_unique<Regions>(static_cast<uint32_t>(tier->size()), folder,
                                                     std::move(file), std::move(own), tier->common_,
                                                     options.journal));
  }
  if (tier->disks_.empty()) {
    if (all_dead && dead != nullptr) *dead = tier->missing_;
    error->clear();
    for (const std::string& why : tier->missing_) *error += (error->empty() ? "" : ". ") + why;
    return nullptr;
  }
  tier->filling_.fill(tier->size() - 1);
  tier->stale_.resize(tier->size());
  tier->admission_ = std::make_unique<Admission>(options.admission, tier->usage().capacity_bytes,
                                                 tier->opened_at_);
  if (options.batch != 0) tier->common_->clock = {options.batch, wall_microseconds()};
  return tier;
}

// ---- write -------------------------------------------------------------------------------------

std::optional<Regions::Room> Disks::reserve(uint64_t length, uint32_t stream, bool* later) {
  *later = false;
  const uint64_t bytes = disk_aligned(length);
  if (!on() || !fits(bytes)) return std::nullopt;
  if (!admission_->spend(bytes, monotonic_now())) {
    ++num_refused_;
    return std::nullopt;
  }
  // Writes are grouped by tenant into "streams", and each stream fills its own region of the disk.
  // A small disk has few regions, so it gets fewer streams.
  const uint32_t streams =
      std::min(kStreamsMax, disks_[0]->file().num_regions() / kRegionsPerStream);
  auto room =
      find_room(length, stream == 0 || streams < 2 ? 0 : 1 + (stream - 1) % (streams - 1), later);
  if (!room) admission_->refund(bytes);
  return room;
}

std::optional<Regions::Room> Disks::find_room(uint64_t length, uint32_t stream, bool* later) {
  using enum Regions::Reach;
  if (size() == 1) return disks_[0]->reserve(length, stream, kEvictions, later);
  const std::lock_guard lock(mutex_);
  size_t& filling = filling_[stream];
  if (auto room = disks_[filling]->reserve(length, stream, kOpenBuffers, later)) return room;
  // Choose the next disk to write to, round-robin among those with free space. If all disks are
  // full, choose the one with the oldest blocks, so that those blocks are evicted first.
  std::vector<std::pair<Stamp, size_t>> turns;
  for (size_t step = 1; step <= size(); ++step) {
    const Regions& disk = *disks_[(filling + step) % size()];
    turns.emplace_back(disk.free_bytes() >= length ? 0 : disk.next_victim(), step);
  }
  std::ranges::sort(turns);
  // Disks with free space are tried first, so a newly added disk fills up before any disk evicts.
  // A large block may need evictions of its own. If no disk has room, only the first one begins them.
  const uint64_t progress = catch_ups() + switches();
  for (const bool needs_space : {true, false}) {
    for (const Regions::Reach reach : {kReadyRegions, kEvictions}) {
      if (reach == kEvictions && std::ranges::any_of(disks_, &Regions::evicts_for_split)) break;
      for (const auto& [oldest, step] : turns) {
        const size_t next = (filling + step) % size();
        if (needs_space && (!has_space(disks_[next]) || disks_[next]->free_bytes() < length))
          continue;
        bool behind = false;
        if (auto room = disks_[next]->reserve(length, stream, reach, &behind)) {
          filling = next;
          *later = false;
          return room;
        }
        *later |= behind;
        if (behind && reach == kEvictions) break;
      }
    }
    if (*later) break;
  }
  if (*later) postponed_at_.store(progress);
  return std::nullopt;
}

bool Disks::fits(uint64_t bytes) {
  const uint64_t most = disks_[0]->rule().block_max();
  if (bytes <= most) return true;
  ++num_refused_;
  if (!reported_too_large_.exchange(true)) {
    disks_[0]->say("ssd: blocks over " + std::to_string(most >> 20) +
                   " MiB are not kept; a larger capacity raises this limit");
  }
  return false;
}

bool Disks::admits(uint64_t name, bool reused) {
  if (admits_all() || admission_->admits(name, reused, free_bytes() == 0, monotonic_now()))
    return true;
  ++num_refused_;
  return false;
}

Stamp Disks::next_victim() const {
  Stamp oldest = UINT64_MAX;
  for (const auto& disk : disks_) {
    if (disk->on()) oldest = std::min(oldest, disk->next_victim());
  }
  return oldest;
}

uint64_t Disks::free_bytes() const {
  uint64_t bytes = 0;
  for (const auto& disk : disks_) bytes += disk->free_bytes();
  return bytes;
}

bool Disks::behind() const {
  if (postponed_at_.load() == catch_ups() + switches()) return true;
  if (std::ranges::any_of(disks_, &Regions::evicts_for_split)) return true;
  // New blocks go to disks with free space. While there is such a disk, ignore the full disks.
  const bool needs_space = std::ranges::any_of(disks_, has_space);
  bool any = false;
  for (const auto& disk : disks_) {
    if (!disk->on() || (needs_space && !has_space(disk))) continue;
    if (!disk->behind()) return false;
    any = true;
  }
  return any;
}

std::vector<uint64_t> Disks::bytes_to_save() const {
  std::vector<uint64_t> rooms(size());
  for (const auto& disk : disks_) {
    const uint64_t all = disk->file().num_regions();
    if (disk->on())
      rooms[disk->number()] = (all - all / kReclaimableShare - kSpareRegions) * region_bytes();
  }
  return rooms;
}

std::optional<uint64_t> Disks::room_for(uint64_t length) const {
  const SplitRule& rule = disks_[0]->rule();
  const uint64_t bytes = std::max(kDiskAlign, disk_aligned(length));
  if (bytes > rule.block_max()) return std::nullopt;
  // Whole blocks leave the remainder of a region unused, and splitting bounds that waste.
  const uint64_t unused = std::min(rule.region_bytes % bytes, rule.whole_max());
  return bytes + std::min(bytes, rule.region_bytes) * unused / (rule.region_bytes - unused);
}

void Disks::seal() {
  for (const auto& disk : disks_) disk->seal();
}

void Disks::finish(Nanos deadline) {
  for (const auto& disk : disks_) disk->journal_changed_metadata();
  for (const auto& disk : disks_) disk->end_filling();
  for (const auto& disk : disks_) {
    if (disk->on() || !any_other_on(*disk)) disk->wait_written(deadline);
  }
  wait_for_journals(deadline);
}

// ---- maintenance and statistics -----------------------------------------------------------------

bool Disks::on() const {
  return std::ranges::any_of(disks_, [](const auto& disk) { return disk->on(); });
}

bool Disks::any_other_on(const Regions& disk) const {
  return std::ranges::any_of(
      disks_, [&](const auto& other) { return other.get() != &disk && other->on(); });
}

std::optional<Regions::Leaving> Disks::leaving(const Regions::Spaces& over_quota,
                                               Stamp in_use_since) {
  for (const auto& disk : disks_) {
    if (auto found = disk->leaving(over_quota, in_use_since)) return found;
  }
  return std::nullopt;
}

void Disks::hold_back() {
  for (const auto& disk : disks_) disk->hold_back();
}

void Disks::go_on() {
  for (const auto& disk : disks_) disk->go_on();
}

void Disks::close() {
  for (const auto& disk : disks_) disk->close();
}

void Disks::wake() {
  common_->want_work();
  for (const auto& disk : disks_) disk->wake();
}

void Disks::look_after() {
  for (const auto& disk : disks_) disk->look_after();
  keep_stale_marks();
}

DiskUsage Disks::usage() const {
  DiskUsage all;
  all.on = on();
  all.disks = size() + missing_.size();
  all.disks_off = missing_.size();
  all.passed_over = passed_over_;
  all.refused = num_refused_;
  for (const auto& disk : disks_) disk->add_usage(&all);
  all.open_s = static_cast<uint64_t>((monotonic_now() - opened_at_) / (1'000 * kMillisecond));
  return all;
}

std::string Disks::audit(uint64_t known) const {
  for (const auto& disk : disks_) {
    if (std::string wrong = disk->audit(); !wrong.empty()) return wrong;
  }
  const uint64_t live = usage().blocks;
  if (live == known) return {};
  return "the disks have " + std::to_string(live) + " blocks, the table knows " +
         std::to_string(known);
}

}  // namespace kvstore
