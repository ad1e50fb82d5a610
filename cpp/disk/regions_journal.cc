// This file records the contents of a disk's regions in its key-value journal, and restores them at
// startup. docs/ssd.md lists the journal's keys.
#include <algorithm>
#include <numeric>
#include <utility>

#include "disk/regions.h"

namespace kvstore {
namespace {

constexpr std::chrono::milliseconds kJournalPollInterval{20};

// Reads a disk region's block list from the journal, and leaves out deleted blocks. Returns nullopt
// if the list is corrupt.
std::optional<RegionTable> table_of(uint32_t region, const RegionLines& lines,
                                    const Regions::Space& space, const StampClock& clock) {
  std::optional<RegionTable> found(std::in_place);
  if (!found->decode(lines.at(journal_key('r', region)))) return std::nullopt;
  if (const auto uses = lines.find(journal_key('u', region)); uses != lines.end())
    found->decode_metadata(uses->second, clock);
  std::map<const std::string*, const std::string*> spaces;
  for (const std::string& digest : found->spaces) spaces[&digest] = space(digest, 0);
  const auto removal = lines.lower_bound(journal_key('x', region));
  const bool removals =
      removal != lines.end() && removal->first.starts_with(journal_key('x', region));
  for (RegionTable::Line& line : found->lines) {
    const bool removed =
        removals && journal_number(lines, removal_key(region, line.position)) == found->generation;
    line.record.space = removed ? nullptr : spaces[line.record.space];
  }
  std::erase_if(found->lines, [](const auto& line) { return line.record.space == nullptr; });
  return found;
}

// The size of a disk region has changed to `to_bytes`. This function works out which new region
// each block in `table` falls into, without moving any data. `begin` is the old region's byte
// offset.
void remap_to_new_regions(uint64_t begin, RegionTable table, uint64_t to_bytes,
                          std::map<uint32_t, RegionTable>* cut) {
  for (RegionTable::Line& line : table.lines) {
    uint64_t at = begin + line.offset;
    const uint64_t length = line.record.length, end = at + length;
    // A block that now crosses the end of a region is split there. Its generation and its page make
    // the id unique, and the highest bit sets it apart from the ids of new blocks.
    if (!line.is_fragment() && at % to_bytes + length > to_bytes)
      line.fragment = {uint64_t{1} << 63 | table.generation << 32 | at / kDiskAlign, 0, length};
    for (; at < end; at += line.record.length) {
      line.record.length = std::min(end - at, to_bytes - at % to_bytes);
      RegionTable& into = (*cut)[static_cast<uint32_t>(at / to_bytes)];
      into.generation = std::max(into.generation, table.generation);
      into.lines.push_back({static_cast<uint32_t>(into.lines.size()),
                            static_cast<uint32_t>(at % to_bytes), line.record, line.fragment});
      line.fragment.start += line.record.length;
    }
  }
}

}  // namespace

// Writes the list of a disk region's blocks to the journal.
void Regions::note_region(uint32_t number) {
  RegionTable table = regions_[number].table();
  for (RegionTable::Line& line : table.lines) {
    if (const uint32_t split = place_at({number, line.position}).split)
      line.fragment = splits_.describe(split, {number, line.position});
  }
  regions_[number].has_spared = false;
  if (table.lines.empty()) return delete_region_entries(number);
  note_change(journal_key('r', number), table.encode(), false);
  // The journal's 'x' entries list the indexes of this region's deleted blocks. Clear them, because
  // new blocks may reuse those indexes.
  note_change(journal_key('x', number), std::nullopt, false);
  journal_metadata(number, table);
}

void Regions::journal_metadata(uint32_t number, const RegionTable& table) {
  note_change(journal_key('u', number), table.encode_metadata(common_->clock), false);
  regions_[number].metadata_changed = false;
}

void Regions::journal_changed_metadata() {
  for (uint32_t number = 0; number < file_->num_regions(); ++number) {
    const std::lock_guard lock(mutex_);
    const Region& region = regions_[number];
    // A region that is being packed is listed again once its write has completed, or at a shutdown
    // that comes before the write.
    if (region.packed_for != 0 && (region.state == State::kWriting || !sealed_)) continue;
    if (region.has_spared) note_region(number);
    if (region.live > 0 && region.metadata_changed) journal_metadata(number, region.table());
  }
}

void Regions::note_removal(DiskRef ref) {
  note_change(removal_key(ref.region, ref.position),
              journal_text(regions_[ref.region].written_generation), true);
}

void Regions::delete_region_entries(uint32_t number) {
  for (const char letter : {'r', 'x', 'u'})
    note_change(journal_key(letter, number), std::nullopt, true);
}

// Starts evicting a disk region's blocks whose fate is kLeaving. Eviction has three steps:
// 1. This function deletes the blocks from the journal, so that a restart cannot bring them back.
// 2. Once the journal is synced, leaving() returns the blocks for the caller to erase.
// 3. make_ready() frees their space.
void Regions::begin_leaving(uint32_t number) {
  Region& region = regions_[number];
  note_region(number);
  if (!changes_.empty()) deletion_transaction_ = taken_ + 1;
  leaving_.push_back(number);
  order_.withdraw(number);
  set_room(number, file_->region_bytes() - region.bytes_of(Place::Fate::kRetained) -
                       region.bytes_of(Place::Fate::kVictim));
  region.state = State::kLeaving;
  region.forgotten_by = deletion_transaction_;
  common_->want_work();
}

// Packing overwrites blocks that stay. The journal therefore lists none of the region's blocks until
// they have their new places, so that a crash loses them and never lists a damaged one.
// REQUIRES: begin_leaving() has just been called.
void Regions::begin_packing(uint32_t number, uint64_t block_bytes) {
  Region& region = regions_[number];
  is_packing_ = true;
  region.packed_for = block_bytes;
  delete_region_entries(number);
  region.forgotten_by = deletion_transaction_;
  region.has_spared = true;  // If the packing does not take place, the blocks are listed again.
}

void Regions::note_change(std::string key, std::optional<std::string> value, bool going) {
  if (!journal_ || left_out_) return;
  changes_.push_back({std::move(key), std::move(value)});
  if (going) deletion_transaction_ = taken_ + 1;
  batch_ready_.notify_all();
}

uint64_t Regions::note(std::string key, std::string value) {
  const std::lock_guard lock(mutex_);
  note_change(std::move(key), std::move(value), true);
  return taken_ + 1;
}

uint64_t Regions::last_journaled() const {
  const std::lock_guard lock(mutex_);
  return journaled_;
}

void Regions::note_version(const std::string& digest, const std::atomic<uint32_t>& version) {
  const std::lock_guard lock(mutex_);
  note_change("v" + digest, journal_text(version.load()), true);
}

Regions::JournalBatch Regions::next_batch(Nanos until) {
  std::unique_lock lock(mutex_);
  batch_ready_.wait_until(lock, to_time_point(until),
                          [this] { return woken_ || !changes_.empty(); });
  JournalBatch batch;
  if (changes_.empty()) return batch;
  batch.changes = std::exchange(changes_, {});
  batch.number = ++taken_;
  taken_at_ = monotonic_now();
  batch.changes.push_back({"id", journal_text(file_->id())});
  batch.changes.push_back({"number", journal_text(batch.number)});
  if (!std::exchange(needs_data_sync_, false)) return batch;
  lock.unlock();
  // The data file is synced first, because the journal must list only durable blocks, and a
  // completed write may still be in the disk's volatile cache.
  const int error = file_->sync();
  if (error == 0) return batch;
  for (JournalChange& change : batch.changes) {
    if (change.key[0] == 'r') change.value.reset();
  }
  lock.lock();
  turn_off("what was written cannot be made durable", error);
  return batch;
}

std::vector<std::string> Regions::words(Nanos until) {
  std::unique_lock lock(mutex_);
  batch_ready_.wait_until(lock, to_time_point(until),
                          [this] { return woken_ || !log_messages_.empty(); });
  return std::exchange(log_messages_, {});
}

void Regions::say(std::string line) {
  const std::lock_guard lock(mutex_);
  log_messages_.push_back(std::move(line));
  batch_ready_.notify_all();
}

void Regions::journaled(uint64_t number) {
  bool going = false;
  {
    const std::lock_guard lock(mutex_);
    going = deletion_transaction_ > journaled_;
  }
  // If blocks were deleted, save the journal's transaction number in the data file. A restart uses
  // that number to detect an outdated journal, which would bring those blocks back.
  const int error = going ? file_->record_transaction(number) : 0;
  const std::lock_guard lock(mutex_);
  if (error != 0) turn_off("the journal's transaction number cannot be written", error);
  journaled_ = number;
  journal_fails_ = false;
  write_done_.notify_all();
  // An eviction may have been waiting for this journal write, so wake the background thread.
  common_->want_work();
}

bool Regions::journal_hangs() const {
  return journaled_ < taken_ && taken_at_ < monotonic_now() - kJournalTimeout;
}

bool Regions::wait_journaled(Nanos deadline, bool all, const std::function<bool()>& given_up) {
  std::unique_lock lock(mutex_);
  const uint64_t wanted = all ? taken_ + (changes_.empty() ? 0 : 1) : deletion_transaction_;
  while (journaled_ < wanted && !journal_hangs() && monotonic_now() < deadline &&
         !(given_up && given_up()))
    write_done_.wait_for(lock, kJournalPollInterval);
  return journaled_ >= wanted;
}

void Regions::begin_empty(uint64_t last_number, bool new_id) {
  const int error = new_id ? file_->reinitialize() : 0;
  const std::lock_guard lock(mutex_);
  if (error != 0) turn_off("its header cannot be written", error);
  advance_transaction_number(last_number);
  note_change("cut", journal_text(file_->region_bytes()), true);
}

void Regions::advance_transaction_number(uint64_t number) {
  const bool going = deletion_transaction_ > journaled_;
  taken_ = journaled_ = std::max(number, taken_);
  if (going) deletion_transaction_ = taken_ + 1;
}

uint64_t Regions::begin_restore(const JournalTable& head) {
  const DiskFile::Found& header = file_->found();
  const uint64_t region_bytes = file_->region_bytes();
  RegionLayout& cut = previous_layout_;
  cut = head.contains("cut") ? RegionLayout{journal_number(head, "cut"), 1}
                             : RegionLayout{header.region_bytes, header.num_files};
  cut.differs = header.num_files != 1 || header.region_bytes != region_bytes ||
                cut.region_bytes != region_bytes;
  const std::lock_guard lock(mutex_);
  advance_transaction_number(journal_number(head, "number"));
  if (cut.differs) {
    // The disk is now divided into regions differently than before the restart. Delete the journal
    // entries of the old regions. New entries follow in the same transaction.
    for (const char* letter : {"r", "x", "u"}) note_change(letter, std::nullopt, true);
  }
  if (cut.differs || header.num_regions != regions_.size())
    note_change("cut", journal_text(region_bytes), true);
  return region_bytes / std::gcd(cut.region_bytes, region_bytes) * cut.disks_per_journal;
}

void Regions::restore(const RegionLines& lines, const Space& space, const Know& know) {
  const uint64_t region_bytes = file_->region_bytes();
  const RegionLayout& cut = previous_layout_;
  const auto take = [&](uint32_t region, RegionTable& found) {
    std::erase_if(found.lines, [&](const RegionTable::Line& line) {
      return line.offset + line.record.length > region_bytes ||
             line.position > region_bytes / kDiskAlign;
    });
    restore_region(region, found);
    for (const RegionTable::Line& line : found.lines) {
      const DiskRef ref{found.generation, region, line.position, number_};
      if (!line.is_fragment() && !know(ref, line.record)) erase(ref);
    }
  };
  std::map<uint32_t, RegionTable> resized;
  for (const auto& [key, value] : lines) {
    if (key[0] != 'r' || key.size() != 5) continue;
    const uint32_t region = region_in(key);
    if (region % cut.disks_per_journal != file_->found().file) continue;
    if (!cut.differs && region >= regions_.size()) {
      // The capacity was reduced, and this region is now beyond the end of the file.
      const std::lock_guard lock(mutex_);
      delete_region_entries(region);
    } else if (auto found = table_of(region, lines, space, common_->clock); found && cut.differs) {
      remap_to_new_regions(region / cut.disks_per_journal * cut.region_bytes, std::move(*found),
                           region_bytes, &resized);
    } else if (found) {
      take(region, *found);
    }
  }
  for (auto& [region, found] : resized) {
    if (region < regions_.size()) take(region, found);
  }
}

// Rebuilds the in-memory block list of a disk region at startup. Most of the work happens outside
// the lock, so that several threads can restore one disk.
void Regions::restore_region(uint32_t number, const RegionTable& table) {
  Region region;
  region.generation = region.written_generation = table.generation;
  size_t num_places = 0, tail_bytes = 0;
  uint64_t bytes = 0, smallest = file_->region_bytes();
  for (const RegionTable::Line& line : table.lines) {
    num_places = std::max<size_t>(num_places, line.position + 1);
    tail_bytes += line.record.text.size();
    bytes += line.record.length;
    smallest = std::min(smallest, std::max(kDiskAlign, disk_aligned(line.record.length)));
  }
  region.places.resize(num_places);
  region.tails.reserve(tail_bytes);
  for (const RegionTable::Line& line : table.lines) {
    region.places[line.position].offset = line.offset;
    region.add(line.position, line.record);
  }
  uint64_t last_generation = common_->last_generation.load();
  while (last_generation < table.generation &&
         !common_->last_generation.compare_exchange_weak(last_generation, table.generation)) {
  }
  const std::lock_guard lock(mutex_);
  set_room(number, 0);
  regions_[number] = std::move(region);
  for (const RegionTable::Line& line : table.lines) {
    order_.add({number, line.position});
    if (line.is_fragment()) {
      place_at({number, line.position}).split = splits_.restore(number, line);
    } else {
      ++usage_.blocks;
    }
  }
  --num_unused_;
  usage_.bytes += bytes;
  if (previous_layout_.differs) note_region(number);
  keep(number, smallest);
}

void Regions::end_restore(const Know& know) {
  restore_splits(know);
  const std::lock_guard lock(mutex_);
  std::erase_if(ready_, [&](uint32_t number) { return regions_[number].state != State::kReady; });
}

}  // namespace kvstore
