// This file writes the entries that go into every disk's journal, such as namespace versions.
//
// A disk that misses a deletion is marked as "stale", so that the deleted block cannot reappear:
//
//   1. Disk A holds block X, and goes offline.
//   2. A client deletes X, but A's journal cannot record that.
//   3. The node writes "A is stale" to disk B's journal, and the client's call succeeds.
//   4. After a restart, the node reads that entry and empties A.
//
// A disk stops being stale once it is back online and has journaled the deletions that it missed.
#include <algorithm>
#include <set>
#include <utility>

#include "disk/disks.h"

namespace kvstore {
namespace {

// A disk's journal has an entry for each of the node's other disks. The key is 'p' plus that disk's
// id, and the value is kCurrent or kStale.
constexpr uint64_t kCurrent = 1;
constexpr uint64_t kStale = 2;

std::string peer_key(const Id& id) { return "p" + journal_text(id); }

bool belongs_to(const JournalTable& table, const DiskFile::Found& header) {
  const auto id = table.find("id");
  return id != table.end() && id->second == journal_text(header.id) &&
         journal_number(table, "number") >= header.number;
}

// Finds the journal that lists a disk's blocks, and returns its index in `heads`. Each disk
// normally has its own journal, but in kvstore 0.1 all disks shared the first disk's journal.
std::optional<size_t> journal_of(const Disks& disks, size_t number,
                                 const std::vector<std::optional<JournalTable>>& heads) {
  const DiskFile::Found& header = disks.disk(number).file().found();
  for (size_t first = 0; first < disks.size(); ++first) {
    const DiskFile::Found& other = disks.disk(first).file().found();
    const std::optional<JournalTable>& table = heads[first];
    if (!table || other.file != 0 || other.id != header.id || !belongs_to(*table, other)) continue;
    const bool of_set = other.num_files > 1 && !table->contains("cut");
    if (header.file == 0 ? first == number : of_set) return first;
  }
  return std::nullopt;
}

// Loads namespace versions and disk states from a journal. `peers` receives all disks that the
// journal mentions. `stale` receives those that may have missed deletions.
void read_versions_and_peers(const JournalTable& journal, const Regions::Space& space,
                             std::set<std::string>* peers, std::set<std::string>* stale) {
  for (const auto& [key, value] : journal) {
    if (key[0] == 'v') space(key.substr(1), static_cast<uint32_t>(journal_number(journal, key)));
    if (key[0] == 'p') peers->insert(key);
    if (key[0] == 'p' && value == journal_text(kStale)) stale->insert(key);
  }
}

}  // namespace

void Disks::note_version(const std::string& digest, const std::atomic<uint32_t>& version) {
  for (const auto& disk : disks_) disk->note_version(digest, version);
}

void Disks::note(const std::string& key, const std::string& value) {
  for (const auto& disk : disks_) disk->note(key, value);
}

void Disks::record_staleness(const Regions& disk, bool stale) {
  if (stale_[disk.number()] == stale) return;
  stale_[disk.number()] = stale;
  for (const auto& other : disks_) {
    if (other.get() != &disk)
      other->note(peer_key(disk.file().id()), journal_text(stale ? kStale : kCurrent));
  }
}

void Disks::keep_stale_marks() {
  const std::lock_guard lock(mutex_);
  for (const auto& disk : disks_) {
    const bool journaled = disk->wait_journaled(0);
    if (journaled && disk->on()) record_staleness(*disk, false);
    if (!journaled && !disk->on() && any_other_on(*disk)) record_staleness(*disk, true);
  }
}

bool Disks::wait_journaled(Nanos deadline) {
  return unjournaled_ ? invalidate_headers() : wait_for_journals(deadline);
}

// Without a journal, deleted blocks could reappear after a restart. To prevent that, this function
// invalidates each disk's file header, which makes the next startup discard all blocks. This works
// even on a full file system.
bool Disks::invalidate_headers() {
  const std::lock_guard lock(mutex_);
  voided_ = voided_ || (missing_.empty() && std::ranges::all_of(disks_, &Regions::void_blocks));
  return voided_;
}

bool Disks::wait_for_journals(Nanos deadline) {
  for (const auto& disk : disks_) {
    const auto given_up = [&] { return !disk->on() && any_other_on(*disk); };
    if (disk->wait_journaled(deadline, false, given_up)) continue;
    if (!any_other_on(*disk)) return false;
    {
      const std::lock_guard lock(mutex_);
      record_staleness(*disk, true);
    }
    bool marked = false;
    for (const auto& other : disks_)
      marked |= other != disk && other->on() && other->wait_journaled(deadline);
    if (!marked) return false;
  }
  return true;
}

std::vector<Disks::Restoring> Disks::begin_restore(
    const std::vector<std::optional<JournalTable>>& heads, const Regions::Space& space) {
  std::vector<Restoring> outcomes(size());
  std::vector<const JournalTable*> journals(size());
  // Assume at first that all known disks are absent. note_peers() later checks which are present.
  std::set<std::string> absent;
  std::set<std::string> stale;
  unjournaled_ = std::ranges::none_of(heads, &std::optional<JournalTable>::has_value);
  for (size_t i = 0; i < size(); ++i) {
    if (!heads[i]) disks_[i]->leave_out(unjournaled_);
    if (const auto from = heads[i] ? journal_of(*this, i, heads) : std::nullopt) {
      outcomes[i].journal = from;
      // NOLINTNEXTLINE(bugprone-unchecked-optional-access): journal_of() has checked this head.
      journals[i] = &heads[*from].value();
    }
    const DiskFile& file = disks_[i]->file();
    if (!heads[i]) absent.insert(peer_key(file.id()));
    if (file.found().file != 0) absent.insert(peer_key(file.found().id));
    if (journals[i] != nullptr) read_versions_and_peers(*journals[i], space, &absent, &stale);
  }
  for (size_t i = 0; i < size(); ++i) {
    Regions& disk = *disks_[i];
    const DiskFile::Found& header = disk.file().found();
    if (!heads[i]) continue;
    if (journals[i] == nullptr || stale.contains(peer_key(header.id))) {
      const bool is_stale = journals[i] != nullptr;
      outcomes[i] = {is_stale ? Restored::kStale : Restored::kRefused};
      disk.begin_empty(journal_number(*heads[i], "number"), is_stale || header.num_files > 1);
    } else {
      outcomes[i].outcome = header.file == 0 ? Restored::kKept : Restored::kMoved;
      outcomes[i].step = disk.begin_restore(*journals[i]);
    }
    runs_.try_emplace(i, disk, outcomes[i].journal ? journals[i] : nullptr);
  }
  note_peers(absent, heads);
  return outcomes;
}

// A disk cannot record block deletions if it is missing or has no journal. This function marks such
// disks as stale in the other disks' journals.
void Disks::note_peers(const std::set<std::string>& known,
                       const std::vector<std::optional<JournalTable>>& heads) {
  JournalTable peers;
  for (const std::string& key : known) peers[key] = journal_text(kStale);
  for (const auto& disk : disks_) {
    if (heads[disk->number()]) peers[peer_key(disk->file().id())] = journal_text(kCurrent);
  }
  for (const auto& disk : disks_) {
    for (const auto& [key, value] : peers) {
      if (key != peer_key(disk->file().id())) disk->note(key, value);
    }
  }
}

}  // namespace kvstore
