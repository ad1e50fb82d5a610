// This file takes a disk offline when it fails or hangs, and brings it back online when a probe
// write succeeds.
#include <algorithm>
#include <utility>

#include "disk/regions.h"
#include "values/system.h"
#include "values/timing.h"

namespace kvstore {
namespace {

// A disk is taken offline after 4 reads in a row have failed.
constexpr unsigned kFailedReadsMax = 4;
// Two right checksums make up for a wrong one, so distrust grows if over a third are wrong. One local
// fault damages many neighbouring blocks, so the damage must also have reached many regions.
constexpr unsigned kWrongWeight = 2, kDistrustLimit = 24, kDistrustMax = 64,
                   kDamagedRegionsMin = 12;

}  // namespace

void Regions::turn_off(const std::string& why, int error) {
  ++usage_.errors;
  if (!on_.exchange(false)) return;
  ++common_->failures;
  ++common_->switches;
  log_messages_.push_back("ssd off: " + why);
  if (error != 0) log_messages_.back() += ": " + errno_text(error);
  common_->want_work();
  batch_ready_.notify_all();
}

// A single read error is treated as a bad sector, and only the affected blocks are dropped.
// Repeated errors take the whole disk offline until it recovers.
void Regions::count_read(uint64_t bytes, int error) {
  const std::lock_guard lock(mutex_);
  if (error == 0) {
    usage_.read_bytes += bytes;
    failed_reads_ = 0;
  } else if (++failed_reads_ < kFailedReadsMax) {
    ++usage_.errors;
  } else {
    turn_off("reads fail", error);
  }
}

// A disk that returns wrong bytes would pass every probe, so it stays offline until the next start.
void Regions::count_checksum(DiskRef ref, bool is_right) {
  if (is_right && distrust_.load(std::memory_order_relaxed) == 0) return;
  const std::lock_guard lock(mutex_);
  const unsigned before = distrust_.load();
  if (is_right) return distrust_.store(before - std::min(before, 1U));
  if (before == 0) {
    ++spell_;
    regions_in_spell_ = 0;
  }
  if (std::exchange(regions_[ref.region].damaged_in, spell_) != spell_) ++regions_in_spell_;
  distrust_.store(std::min(before + kWrongWeight, kDistrustMax));
  if (distrust_.load() >= kDistrustLimit && regions_in_spell_ >= kDamagedRegionsMin &&
      !std::exchange(given_up_, true))
    turn_off("its blocks keep failing their checksums, so it stays off until the next start");
}

void Regions::journal_failed() {
  const std::lock_guard lock(mutex_);
  if (!std::exchange(journal_fails_, true)) turn_off("the journal has not been written");
}

Nanos Regions::silent_since() const {
  const std::lock_guard lock(alive_->in_flight_mutex);
  if (alive_->in_flight.empty()) return kNever;
  return std::max(alive_->in_flight.begin()->second, alive_->answered);
}

void Regions::look_after() {
  const bool disk_hangs = silent_since() < monotonic_now() - timing.member.hung_disk;
  {
    const std::lock_guard lock(mutex_);
    if (on() && disk_hangs) turn_off("the disk does not answer");
    if (on() && journal_hangs()) turn_off("the journal has not been written in time");
    if (on() || held_back_ || disk_hangs || journal_hangs() || journal_fails_ || probing_) return;
    if (given_up_) return;
  }
  auto memory = common_->memories->take(kDiskAlign);
  const auto bytes = memory->bytes().first(kDiskAlign);
  std::ranges::fill(bytes, uint8_t{0});
  Requests probe;
  probe.push_back({file_->descriptor(), true, DiskFile::spare_page(), bytes,
                   [memory, alive = alive_](int error) {
                     const std::lock_guard lock(alive->mutex);
                     if (alive->regions != nullptr) alive->regions->probed(error);
                   }});
  {
    const std::lock_guard lock(mutex_);
    probing_ = true;
  }
  start(std::move(probe));
}

void Regions::probed(int error) {
  const std::lock_guard lock(mutex_);
  probing_ = false;
  if (error != 0 || on() || held_back_ || given_up_) return;
  turn_on();
  log_messages_.emplace_back("ssd on again");
}

void Regions::turn_on() {
  on_ = true;
  failed_reads_ = 0;
  ++common_->switches;
  common_->want_work();
  batch_ready_.notify_all();
}

void Regions::close() {
  hold_back();
  {
    const std::lock_guard lock(mutex_);
    closed_ = true;  // Stop writing new blocks to this disk.
    const auto writes = [](const Region& region) { return region.state == State::kWriting; };
    // Keep the data file locked if writes are still in flight. Otherwise another process could take
    // over the file, and our late writes would corrupt its data.
    if (std::ranges::any_of(regions_, writes)) return;
  }
  if (silent_since() == kNever) file_->unlock();
}

void Regions::hold_back() {
  const std::lock_guard lock(mutex_);
  held_back_ = true;
  on_ = false;
}

void Regions::leave_out(bool keep_lock) {
  keep_lock ? hold_back() : close();
  const std::lock_guard lock(mutex_);
  closed_ = left_out_ = true;
}

bool Regions::void_blocks() {
  const int error = file_->void_header();
  say(error == 0 ? "ssd: no journal can record a removal, so the next start empties this disk"
                 : "ssd: its header cannot be written: " + errno_text(error));
  return error == 0;
}

void Regions::go_on() {
  if (on()) return;
  const std::lock_guard lock(mutex_);
  if (!closed_ && std::exchange(held_back_, false)) turn_on();
}

}  // namespace kvstore
