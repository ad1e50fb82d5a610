// What a restart needs of the regions, as changes of a table of keys and values (regions.h); and
// how it is read again. docs/ssd.md lists the keys.
#include <algorithm>
#include <cstdio>
#include <utility>

#include "disk/regions.h"

namespace kvstore {
namespace {

constexpr std::chrono::milliseconds kLookAtJournal{20};

// Keys of the journal's table: a letter, then numbers whose order is that of their bytes.
std::string journal_key(char letter, uint32_t region) {
  std::string key(1, letter);
  for (int shift = 24; shift >= 0; shift -= 8) key.push_back(static_cast<char>(region >> shift));
  return key;
}

std::string journal_key(char letter, DiskRef ref) {
  return journal_key(letter, ref.region) + journal_key(letter, ref.position).substr(1);
}

uint32_t number_in(const std::string& key, size_t at) {
  uint32_t number = 0;
  for (size_t i = at; i < at + 4; ++i) number = number << 8 | static_cast<uint8_t>(key[i]);
  return number;
}

std::string text_of(uint64_t number) {
  char text[17];
  snprintf(text, sizeof text, "%016llx", static_cast<unsigned long long>(number));
  return text;
}

}  // namespace

void Regions::note_region(uint32_t number) {
  const Region& region = regions_[number];
  RegionTable table;
  table.life = region.life;
  for (uint32_t position = 0; position < region.places.size(); ++position) {
    const Place& place = region.places[position];
    if (place.live) table.lines.push_back({position, place.offset, place.record});
  }
  note_change(journal_key('r', number), table.encode(), false);
}

void Regions::note_removal(DiskRef ref) {
  note_change(journal_key('x', ref), text_of(regions_[ref.region].life), true);
}

// The journal goes first: what has left must not come back with a restart.
void Regions::begin_leaving(uint32_t number) {
  note_change(journal_key('r', number), std::nullopt, true);
  note_change(journal_key('x', number), std::nullopt, true);
  regions_[number].state = State::kLeaving;
  regions_[number].forgotten_by = going_;
  ++num_leaving_;
  work_wanted_ = true;
  work_.notify_all();
}

void Regions::note_change(std::string key, std::optional<std::string> value, bool going) {
  if (!journal_) return;
  changes_.push_back({std::move(key), std::move(value)});
  if (going) going_ = taken_ + 1;
  news_.notify_all();
}

void Regions::note_version(const std::string& digest, const std::atomic<uint32_t>& version) {
  const std::lock_guard lock(mutex_);
  note_change("v" + digest, text_of(version.load()), true);
}

Regions::News Regions::news(Nanos until) {
  std::unique_lock lock(mutex_);
  news_.wait_until(lock, to_time_point(until), [this] { return woken_ || !changes_.empty(); });
  News news;
  if (changes_.empty()) return news;
  news.changes = std::exchange(changes_, {});
  news.number = ++taken_;
  taken_at_ = monotonic_now();
  news.changes.push_back({"id", text_of(files_->id().high) + text_of(files_->id().low)});
  news.changes.push_back({"number", text_of(news.number)});
  return news;
}

std::vector<std::string> Regions::words(Nanos until) {
  std::unique_lock lock(mutex_);
  news_.wait_until(lock, to_time_point(until), [this] { return woken_ || !words_.empty(); });
  return std::exchange(words_, {});
}

void Regions::journaled(uint64_t number) {
  bool going = false;
  {
    const std::lock_guard lock(mutex_);
    going = going_ > journaled_;
  }
  // An older journal would bring back what went: the files know a newer number.
  const int error = going ? files_->write_number(number) : 0;
  const std::lock_guard lock(mutex_);
  if (error != 0) turn_off("the number of the journal cannot be written", error);
  journaled_ = number;
  told_.notify_all();
  work_wanted_ = true;  // regions may leave now
  work_.notify_all();
}

bool Regions::journal_hangs() const {
  return journaled_ < taken_ && taken_at_ < monotonic_now() - kJournalPatience;
}

bool Regions::wait_journaled(Nanos deadline, bool all) {
  std::unique_lock lock(mutex_);
  const uint64_t wanted = all ? taken_ + (changes_.empty() ? 0 : 1) : going_;
  while (journaled_ < wanted && !journal_hangs() && monotonic_now() < deadline)
    told_.wait_for(lock, kLookAtJournal);
  return journaled_ >= wanted;
}

namespace {

uint64_t number_of(const std::map<std::string, std::string>& table, const std::string& key) {
  const auto at = table.find(key);
  return at == table.end() ? 0 : strtoull(at->second.c_str(), nullptr, 16);
}

}  // namespace

bool Regions::restore(const std::map<std::string, std::string>& table, const Space& space,
                      const Know& know) {
  const uint64_t number = number_of(table, "number");
  const auto id = table.find("id");
  {
    const std::lock_guard lock(mutex_);
    taken_ = journaled_ = std::max(number, files_->number());
  }
  if (id == table.end() || id->second != text_of(files_->id().high) + text_of(files_->id().low) ||
      number < files_->number())
    return false;
  for (const auto& [key, value] : table) {
    if (key[0] == 'v') space(key.substr(1), static_cast<uint32_t>(number_of(table, key)));
  }
  for (const auto& [key, value] : table) {
    RegionTable found;
    if (key[0] != 'r' || key.size() != 5 || !found.decode(value)) continue;
    const uint32_t region = number_in(key, 1);
    std::erase_if(found.lines, [&](RegionTable::Line& line) {
      line.record.space = space(*line.record.space, 0);
      const bool fits = line.offset + line.record.length <= files_->region_bytes() &&
                        line.position <= files_->region_bytes() / kDiskAlign;
      return line.record.space == nullptr || !fits || region >= regions_.size() ||
             number_of(table, journal_key('x', DiskRef{0, region, line.position})) == found.life;
    });
    if (region < regions_.size()) restore_region(region, found);
    for (const RegionTable::Line& line : found.lines) {
      const DiskRef ref{found.life, region, line.position};
      if (!know(ref, line.record)) erase(ref);
    }
  }
  return true;
}

void Regions::restore_region(uint32_t number, const RegionTable& table) {
  const std::lock_guard lock(mutex_);
  Region& region = regions_[number];
  region.state = State::kKept;
  region.life = table.life;
  lives_ = std::max(lives_, table.life);
  --num_unused_;
  std::erase(free_, number);
  for (const RegionTable::Line& line : table.lines) {
    if (region.places.size() <= line.position) region.places.resize(line.position + 1);
    region.places[line.position] = {line.record, line.offset, true, false};
    ++region.live;
    ++usage_.blocks;
    usage_.bytes += line.record.length;
  }
  if (region.live == 0) begin_leaving(number);
}

}  // namespace kvstore
