// What a restart needs of the regions, as changes of a table of keys and values (regions.h); and
// how it is read again. docs/ssd.md lists the keys.
#include <algorithm>
#include <utility>

#include "disk/regions.h"

namespace kvstore {
namespace {

constexpr std::chrono::milliseconds kLookAtJournal{20};

// What is left of a journal's regions that lie in this file, by their number in it.
std::map<uint32_t, RegionTable> tables_in(const JournalTable& table, const DiskFile::Found& header,
                                          const Regions::Space& space, const StampClock& clock) {
  const uint32_t in_turn = table.contains("cut") ? 1 : header.num_files;
  std::map<uint32_t, RegionTable> tables;
  for (const auto& [key, value] : table) {
    RegionTable found;
    if (key[0] != 'r' || key.size() != 5) continue;
    const uint32_t region = region_in(key);
    if (region % in_turn != header.file || !found.decode(value)) continue;
    if (const auto uses = table.find(journal_key('u', region)); uses != table.end())
      found.decode_uses(uses->second, clock);
    std::erase_if(found.lines, [&](RegionTable::Line& line) {
      line.record.space = space(*line.record.space, 0);
      return line.record.space == nullptr ||
             journal_number(table, removal_key(region, line.position)) == found.life;
    });
    tables[region / in_turn] = std::move(found);
  }
  return tables;
}

// The same bytes of the file, in regions of another size.
std::map<uint32_t, RegionTable> cut_anew(std::map<uint32_t, RegionTable> tables,
                                         uint64_t from_bytes, uint64_t to_bytes) {
  std::map<uint32_t, RegionTable> cut;
  for (auto& [region, table] : tables) {
    for (RegionTable::Line& line : table.lines) {
      const uint64_t at = region * from_bytes + line.offset;
      RegionTable& into = cut[static_cast<uint32_t>(at / to_bytes)];
      into.life = std::max(into.life, table.life);
      into.lines.push_back({static_cast<uint32_t>(into.lines.size()),
                            static_cast<uint32_t>(at % to_bytes), std::move(line.record)});
    }
  }
  return cut;
}

}  // namespace

RegionTable Regions::Region::table() const {
  RegionTable table;
  table.life = life;
  for (uint32_t position = 0; position < places.size(); ++position) {
    const Place& place = places[position];
    if (place.live) table.lines.push_back({position, place.offset, place.record});
  }
  return table;
}

void Regions::note_region(uint32_t number) {
  const RegionTable table = regions_[number].table();
  note_change(journal_key('r', number), table.encode(), false);
  note_uses(number, table);
  names_region_ = true;
}

void Regions::note_uses(uint32_t number, const RegionTable& table) {
  note_change(journal_key('u', number), table.encode_uses(common_->clock), false);
  regions_[number].uses_changed = false;
}

void Regions::note_changed_uses() {
  for (uint32_t number = 0; number < file_->num_regions(); ++number) {
    const std::lock_guard lock(mutex_);
    const Region& region = regions_[number];
    if (region.state == State::kKept && region.uses_changed) note_uses(number, region.table());
  }
}

void Regions::note_removal(DiskRef ref) {
  note_change(removal_key(ref.region, ref.position), journal_text(regions_[ref.region].life), true);
}

// The journal goes first: what has left must not come back with a restart.
void Regions::begin_leaving(uint32_t number) {
  note_change(journal_key('r', number), std::nullopt, true);
  note_change(journal_key('x', number), std::nullopt, true);
  note_change(journal_key('u', number), std::nullopt, true);
  regions_[number].state = State::kLeaving;
  regions_[number].forgotten_by = going_;
  ++num_leaving_;
  common_->want_work();
}

void Regions::note_change(std::string key, std::optional<std::string> value, bool going) {
  if (!journal_ || left_out_) return;
  changes_.push_back({std::move(key), std::move(value)});
  if (going) going_ = taken_ + 1;
  news_.notify_all();
}

void Regions::note(std::string key, std::string value) {
  const std::lock_guard lock(mutex_);
  note_change(std::move(key), std::move(value), true);
}

void Regions::note_version(const std::string& digest, const std::atomic<uint32_t>& version) {
  const std::lock_guard lock(mutex_);
  note_change("v" + digest, journal_text(version.load()), true);
}

Regions::News Regions::news(Nanos until) {
  std::unique_lock lock(mutex_);
  news_.wait_until(lock, to_time_point(until), [this] { return woken_ || !changes_.empty(); });
  News news;
  if (changes_.empty()) return news;
  news.changes = std::exchange(changes_, {});
  news.number = ++taken_;
  taken_at_ = monotonic_now();
  news.changes.push_back({"id", journal_text(file_->id())});
  news.changes.push_back({"number", journal_text(news.number)});
  if (!std::exchange(names_region_, false)) return news;
  lock.unlock();
  const int error = file_->sync();  // A write that has ended may still be in the disk's cache.
  if (error == 0) return news;
  for (JournalChange& change : news.changes) {
    if (change.key[0] == 'r') change.value.reset();
  }
  lock.lock();
  turn_off("what was written cannot be made durable", error);
  return news;
}

std::vector<std::string> Regions::words(Nanos until) {
  std::unique_lock lock(mutex_);
  news_.wait_until(lock, to_time_point(until), [this] { return woken_ || !words_.empty(); });
  return std::exchange(words_, {});
}

void Regions::say(std::string line) {
  const std::lock_guard lock(mutex_);
  words_.push_back(std::move(line));
  news_.notify_all();
}

void Regions::journaled(uint64_t number) {
  bool going = false;
  {
    const std::lock_guard lock(mutex_);
    going = going_ > journaled_;
  }
  // An older journal would bring back what went: the file knows a newer number.
  const int error = going ? file_->write_number(number) : 0;
  const std::lock_guard lock(mutex_);
  if (error != 0) turn_off("the number of the journal cannot be written", error);
  journaled_ = number;
  told_.notify_all();
  common_->want_work();  // regions may leave now
}

bool Regions::journal_hangs() const {
  return journaled_ < taken_ && taken_at_ < monotonic_now() - kJournalTimeout;
}

bool Regions::wait_journaled(Nanos deadline, bool all, const std::function<bool()>& given_up) {
  std::unique_lock lock(mutex_);
  const uint64_t wanted = all ? taken_ + (changes_.empty() ? 0 : 1) : going_;
  while (journaled_ < wanted && !journal_hangs() && monotonic_now() < deadline &&
         !(given_up && given_up()))
    told_.wait_for(lock, kLookAtJournal);
  return journaled_ >= wanted;
}

void Regions::begin_empty(uint64_t last_number, bool new_id) {
  const int error = new_id ? file_->begin_anew() : 0;
  const std::lock_guard lock(mutex_);
  if (error != 0) turn_off("its header cannot be written", error);
  count_from(last_number);
  note_change("cut", journal_text(file_->region_bytes()), true);
}

void Regions::count_from(uint64_t number) {
  const bool going = going_ > journaled_;
  taken_ = journaled_ = std::max(number, taken_);
  if (going) going_ = taken_ + 1;
}

void Regions::restore(const JournalTable& table, const Space& space, const Know& know) {
  const DiskFile::Found& header = file_->found();
  const uint64_t region_bytes = file_->region_bytes();
  const uint64_t was = table.contains("cut") ? journal_number(table, "cut") : header.region_bytes;
  const bool same = header.num_files == 1 && header.num_regions == regions_.size() &&
                    header.region_bytes == region_bytes && was == region_bytes;
  auto tables = tables_in(table, header, space, common_->clock);
  if (!same) tables = cut_anew(std::move(tables), was, region_bytes);
  {
    const std::lock_guard lock(mutex_);
    count_from(journal_number(table, "number"));
    if (!same) {  // One transaction replaces all regions; the header follows it.
      note_change("r", std::nullopt, true);
      note_change("x", std::nullopt, true);
      note_change("u", std::nullopt, true);
      note_change("cut", journal_text(region_bytes), true);
    }
  }
  for (auto& [region, found] : tables) {
    if (region >= regions_.size()) break;
    std::erase_if(found.lines, [&](const RegionTable::Line& line) {
      return line.offset + line.record.length > region_bytes ||
             line.position > region_bytes / kDiskAlign;
    });
    restore_region(region, found, same);
    for (const RegionTable::Line& line : found.lines) {
      const DiskRef ref{found.life, region, line.position, number_};
      if (!know(ref, line.record)) erase(ref);
    }
  }
}

void Regions::restore_region(uint32_t number, const RegionTable& table, bool noted) {
  const std::lock_guard lock(mutex_);
  Region& region = regions_[number];
  region.state = State::kKept;
  region.life = table.life;
  common_->lives = std::max(common_->lives.load(), table.life);
  --num_unused_;
  std::erase(free_, number);
  for (const RegionTable::Line& line : table.lines) {
    if (region.places.size() <= line.position) region.places.resize(line.position + 1);
    region.places[line.position] = {line.record, line.offset, true, false};
    region.add(line.record);
    ++usage_.blocks;
    usage_.bytes += line.record.length;
  }
  if (!noted) note_region(number);
  if (region.live == 0) begin_leaving(number);
}

}  // namespace kvstore
