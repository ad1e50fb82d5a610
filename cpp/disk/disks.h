// Disks combines the disks of the SSD tier (regions.h). Writes rotate among the disks, one region
// at a time. Each disk has its own file, I/O queue and journal, and fails independently.
//
// A disk is "stale" if it has missed block deletions while offline. If the node restarts before the
// disk catches up, the disk is emptied (disks_journal.cc).
//
// This class identifies a block by its location (DiskRef). For lookups by key, see
// node/tier_index.h.
//
// Threads: the class is thread-safe. mutex_ must be locked before the mutex of any single disk.
#pragma once

#include <functional>
#include <map>
#include <memory>
#include <mutex>
#include <optional>
#include <set>
#include <span>
#include <string>
#include <vector>

#include "disk/admission.h"
#include "disk/disk_runs.h"
#include "disk/regions.h"
#include "values/tier_reader.h"

namespace kvstore {

struct DiskOptions {
  std::vector<std::string> folders;  // Each folder should be on a different disk.
  uint64_t bytes = 0;                // This capacity applies to each disk.
  bool io_uring = true;  // If io_uring is disabled or unavailable, a thread pool does the I/O.
  // `journal` enables journaling. The caller must then write each journal transaction itself, and
  // call Regions::journaled() afterwards.
  bool journal = false;
  Admission::Options admission{};
  // `batch` is the current time on the node's LRU clock (BatchClock). If it is 0, last-access times
  // do not survive a restart.
  uint64_t batch = 0;
};

class Disks {
 public:
  // Opens the disks, and skips any that are unusable. Returns null and sets `error` if no disk is
  // usable or the configuration is wrong (for example, a folder is already in use).
  //
  // If all disks are faulty (not merely full or missing), `*dead` receives their error messages.
  //
  // The optional `queue` replaces the first disk's default I/O queue.
  static std::unique_ptr<Disks> open(const DiskOptions& options, std::string* error,
                                     std::unique_ptr<DiskQueue> queue = nullptr,
                                     std::vector<std::string>* dead = nullptr);
  size_t size() const { return disks_.size(); }  // Returns how many disks were opened successfully.
  Regions& disk(size_t number) const { return *disks_.at(number); }
  Regions& of(DiskRef ref) const { return *disks_[ref.disk]; }
  // Returns an error message for each disk that could not be opened.
  const std::vector<std::string>& missing() const { return missing_; }

  // ---- write
  // Reserves SSD space for a block. Blocks with the same `stream` number are stored together.
  //
  // Returns nullopt if the block cannot be stored, for example because it is too large. If the
  // cause is a temporary write backlog, the call also sets `*later` to suggest a retry.
  std::optional<Regions::Room> reserve(uint64_t length, uint32_t stream, bool* later);
  bool admits(uint64_t name, bool reused);
  bool admits_all() const { return admission_->admits_all(); }
  bool has_budget() const { return admission_->has_budget(); }
  uint64_t free_bytes() const;  // Returns how much the tier can still store without evicting.
  // Estimates the last-access time of the block that LRU would evict from the SSD next.
  Stamp next_victim() const;
  // Returns whether the disks are backlogged, so that reserve() would ask the caller to retry.
  bool behind() const;
  // Returns how many flushes and evictions the disks have finished. A waiting writer can use this
  // count to see whether the disks are making progress.
  uint64_t catch_ups() const { return common_->catch_ups.load(); }
  // At shutdown, the node saves blocks from DRAM to SSD. This function returns how many bytes it
  // can save on each disk before those blocks start to evict each other.
  std::vector<uint64_t> bytes_to_save() const;
  // Estimates how much of that room a block takes, or returns nullopt if the block is too large.
  std::optional<uint64_t> room_for(uint64_t length) const;
  void seal();  // Makes every later reserve() fail.
  // Flushes partly filled regions, and waits until they are written and journaled. It waits beyond
  // the deadline for a disk that keeps completing writes, since their number is small.
  void finish(Nanos deadline);
  // Records that a block was dropped because the disks were too busy to write it.
  void passed_over() { ++passed_over_; }

  // ---- read
  bool on() const;  // Returns whether at least one disk is online.
  // Returns how many times a disk has gone offline or come online.
  uint64_t switches() const { return common_->switches.load(); }
  // Returns how many times a disk has gone offline.
  uint64_t failures() const { return common_->failures.load(); }
  // Reads the blocks concurrently, and passes each result to `reader`.
  void read(std::span<const DiskFound> wanted, const TierReader& reader);

  // ---- the journals (disks_journal.cc)
  // Saves a namespace's version in every disk's journal. After a restart, blocks with an older
  // version are discarded.
  void note_version(const std::string& digest, const std::atomic<uint32_t>& version);
  void note(const std::string& key, const std::string& value);  // Adds an entry to every journal.
  // Waits until all block deletions so far are durable, so that a restart cannot bring the blocks
  // back. Returns false on timeout, or if the deletions cannot be made durable.
  bool wait_journaled(Nanos deadline);
  enum class Restored : uint8_t {
    kKept,  // The disk keeps its blocks and its journal.
    // The disk keeps its blocks, and gets a journal of its own. This happens on an upgrade from
    // kvstore 0.1, in which all disks shared one journal.
    kMoved,
    kRefused,  // The disk starts empty, because its journal is outdated or belongs to another file.
    // The disk is emptied, because it may have missed block deletions while it was offline.
    kStale,
    kLeftOut
  };
  struct Restoring {
    Restored outcome = Restored::kLeftOut;
    // `journal` is the index of the journal to restore from. It is unset if nothing is restored.
    std::optional<size_t> journal{};
    // The disk is restored in batches of `step` consecutive regions (see Regions::restore()).
    uint64_t step = 0;
  };
  // Decides at startup which disks keep their blocks. heads[i] is the metadata from disk i's
  // journal. A disk without a journal stays offline.
  //
  // After begin_restore(), the caller loads each disk's blocks with Regions::restore(), and then
  // calls Regions::end_restore().
  std::vector<Restoring> begin_restore(const std::vector<std::optional<JournalTable>>& heads,
                                       const Regions::Space& space);
  // Returns, for each disk index, the history of node processes that have used the disk. Disks
  // without a journal are omitted.
  const std::map<size_t, DiskRuns>& runs() const { return runs_; }
  std::map<size_t, DiskRuns>& runs() { return runs_; }

  // ---- maintenance and statistics
  std::optional<Regions::Leaving> leaving(const Regions::Spaces& over_quota, Stamp in_use_since);
  // Compacts a region by reading its blocks and rewriting them back to back. Returns true once the
  // write has started. Returns false on failure, or if there is nothing to do.
  bool pack(const Regions::Leaving& leaving, Nanos deadline);
  // Keeps all disks offline until go_on() is called. This gives a restarted node time to apply the
  // deletions that it missed while it was down.
  void hold_back();
  void go_on();
  // Takes all disks offline for good, so that another kvstore instance can use the folders.
  void close();
  void follow(const PlanTerms& terms) { common_->follow(terms); }
  void end_plans() { common_->plans_ended.store(true); }
  // Sleeps until the disks need background work, such as eviction, or until the deadline passes.
  void wait_for_work(Nanos until) { common_->wait_for_work(until); }
  void want_work() { common_->want_work(); }
  void wake();
  void look_after();  // Takes hung disks offline, and brings recovered disks back online.
  DiskUsage usage() const;
  std::string name() const { return disks_[0]->name(); }  // Returns the I/O backend's name.
  uint64_t region_bytes() const { return disks_[0]->file().region_bytes(); }
  // Describes the first inconsistency found, or returns an empty string. `known` is the number of
  // SSD blocks according to the node's index.
  std::string audit(uint64_t known) const;

 private:
  explicit Disks(size_t num_disks) : common_(std::make_shared<DisksCommon>(num_disks)) {}
  std::optional<Regions::Room> find_room(uint64_t length, uint32_t stream, bool* later);
  bool fits(uint64_t bytes);
  bool wait_for_journals(Nanos deadline);
  bool invalidate_headers();
  bool any_other_on(const Regions& disk) const;
  // Records whether `disk` is stale, which means that it has missed block deletions. A failed disk
  // cannot record that itself, so the entry goes into the other disks' journals.
  // REQUIRES: mutex_ is held.
  void record_staleness(const Regions& disk, bool stale);
  void keep_stale_marks();
  void note_peers(const std::set<std::string>& known,
                  const std::vector<std::optional<JournalTable>>& heads);

  const std::shared_ptr<DisksCommon> common_;
  std::vector<std::unique_ptr<Regions>> disks_;
  std::vector<std::string> missing_;
  std::unique_ptr<Admission> admission_;
  const Nanos opened_at_ = monotonic_now();
  std::map<size_t, DiskRuns> runs_;  // Only begin_restore() adds entries to `runs_`, at startup.
  // `unjournaled_` is true if no disk has a journal. It does not change after startup.
  bool unjournaled_ = false;
  std::atomic<uint64_t> passed_over_{0};
  std::atomic<uint64_t> num_refused_{0};
  // A block may have to wait for one disk while others are idle. This is the sum of catch_ups() and
  // switches() when a block was last told to retry.
  std::atomic<uint64_t> postponed_at_{UINT64_MAX};
  std::atomic<bool> reported_too_large_{false};

  mutable std::mutex mutex_;
  // mutex_ guards the members below.

  // Writes are grouped by tenant into "streams". filling_[i] is the disk that stream i is filling.
  std::array<size_t, kStreamsMax> filling_{};
  std::vector<bool> stale_;  // stale_[i] is true if the other journals mark disk i as stale.
  bool voided_ = false;
};

}  // namespace kvstore
