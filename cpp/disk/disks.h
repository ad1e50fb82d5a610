// Disks combines the disks of the SSD tier (regions.h). Writes rotate among the disks, one region
// at a time. Each disk has its own file, I/O queue and journal, and fails independently.
//
// A disk that is offline cannot record block deletions. It is therefore marked as stale in the
// other disks' journals, and the next startup empties it (disks_journal.cc).
//
// This class addresses blocks by DiskRef; node/tier_index.h finds them by key.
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
  // `batch` is the node's logical time (BatchClock), which is needed to save the LRU order across
  // restarts. If it is 0, the order is not saved.
  uint64_t batch = 0;
};

class Disks {
 public:
  // Opens all disks. Returns null and sets `error` if no disk works or a folder belongs to another
  // process. If all disks are broken, their errors are also listed in `dead`.
  //
  // The optional `queue` replaces the first disk's default I/O queue.
  static std::unique_ptr<Disks> open(const DiskOptions& options, std::string* error,
                                     std::unique_ptr<DiskQueue> queue = nullptr,
                                     std::vector<std::string>* dead = nullptr);
  size_t size() const { return disks_.size(); }  // Counts only the disks that could be opened.
  Regions& disk(size_t number) const { return *disks_.at(number); }
  Regions& of(DiskRef ref) const { return *disks_[ref.disk]; }
  // Returns an error message for each disk that could not be opened.
  const std::vector<std::string>& missing() const { return missing_; }

  // ---- write
  // Reserves SSD space for a block. Blocks with the same `stream` number are stored together.
  //
  // Returns nullopt if the block is too large, the write budget is spent, or no disk is available.
  // Sets `*later` if the disks are only busy, so that a retry may succeed.
  std::optional<Regions::Room> reserve(uint64_t length, uint32_t stream, bool* later);
  bool admits(uint64_t name, bool reused);
  bool admits_all() const { return admission_->admits_all(); }
  bool has_budget() const { return admission_->has_budget(); }
  uint64_t free_bytes() const;  // Returns how much the tier can still store without evicting.
  // Returns the last-access time of the oldest block that has not been chosen for eviction yet.
  Stamp next_victim() const;
  // Returns whether the disks are backlogged, so that reserve() would ask the caller to retry.
  bool behind() const;
  // Returns a counter that increases as the disks work off their write backlog.
  uint64_t catch_ups() const { return common_->catch_ups.load(); }
  // Returns how many bytes of DRAM blocks a shutdown can save to the SSD tier. Writing more would
  // evict blocks that were just saved.
  uint64_t bytes_to_save() const;
  // Flushes partly filled regions, and waits until they are written and journaled.
  void finish(Nanos deadline);
  // Counts a block that was evicted from DRAM without being written, because the disks were busy.
  void passed_over() { ++passed_over_; }

  // ---- read
  bool on() const;  // Returns whether at least one disk is online.
  // Returns how many times a disk has gone offline or come online.
  uint64_t switches() const { return common_->switches.load(); }
  // Reads the blocks concurrently, and passes each result to `reader`.
  void read(std::span<const DiskFound> wanted, const TierReader& reader);

  // ---- the journals (disks_journal.cc)
  // Records a namespace's version in every disk's journal, so that a restart does not restore
  // blocks from before the namespace was cleared.
  void note_version(const std::string& digest, const std::atomic<uint32_t>& version);
  void note(const std::string& key, const std::string& value);  // Adds an entry to every journal.
  // Waits until all block deletions so far are journaled, so that a restart cannot undo them.
  // Returns false on timeout, or if no journal can be written.
  bool wait_journaled(Nanos deadline);
  enum class Restored : uint8_t {
    kKept,  // The disk keeps its blocks and its journal.
    // The disk's blocks are migrated from the single journal that kvstore 0.1 kept for all disks.
    // Any journal in the disk's own folder is discarded.
    kMoved,
    kRefused,  // The disk starts empty, because its journal is outdated or belongs to another file.
    kStale,    // The disk starts empty, because blocks may have been deleted while it was offline.
    kLeftOut
  };
  struct Restoring {
    Restored outcome = Restored::kLeftOut;
    // `journal` says which disk's journal to restore from. It is empty if nothing is restored.
    std::optional<size_t> journal{};
    // `step` is the number of consecutive regions to pass to each Regions::restore() call.
    uint64_t step = 0;
  };
  // Decides at startup which disks keep their blocks. heads[i] is the metadata from disk i's
  // journal. A disk without a journal stays offline.
  //
  // Call Regions::restore() and Regions::end_restore() next.
  std::vector<Restoring> begin_restore(const std::vector<std::optional<JournalTable>>& heads,
                                       const Regions::Space& space);
  // Returns, for each disk index, the history of node processes that have used the disk. Disks
  // without a journal are omitted.
  const std::map<size_t, DiskRuns>& runs() const { return runs_; }
  std::map<size_t, DiskRuns>& runs() { return runs_; }

  // ---- maintenance and statistics
  std::optional<Regions::Leaving> leaving(const Regions::Spaces& over_quota, Stamp in_use_since);
  // Compacts a fragmented region, which becomes ready for new blocks when the write completes.
  // Returns false if the region needs no compaction, or if compaction fails.
  bool pack(const Regions::Leaving& leaving, Nanos deadline);
  // Keeps all disks offline until go_on() is called. This stops a restarted node from serving
  // blocks that clients deleted while it was down.
  void hold_back();
  void go_on();
  // Takes all disks offline for good, so that another kvstore instance can use the folders.
  void close();
  void follow(const PlanTerms& terms) { common_->follow(terms); }
  void end_plans() { common_->plans_ended.store(true); }
  // Waits until there may be blocks to evict, or a disk goes offline or online. `until` is the
  // deadline.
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
  Disks() = default;
  std::optional<Regions::Room> find_room(uint64_t length, uint32_t stream, bool* later);
  bool fits(uint64_t bytes);
  bool wait_for_journals(Nanos deadline);
  bool void_all();
  bool any_other_on(const Regions& disk) const;
  // Marks `disk` as stale or up to date in the other disks' journals. A stale disk has missed some
  // block deletions. REQUIRES: mutex_ is held.
  void report_to_others(const Regions& disk, bool stale);
  void keep_stale_marks();
  void note_peers(const std::set<std::string>& known,
                  const std::vector<std::optional<JournalTable>>& heads);

  const std::shared_ptr<DisksCommon> common_ = std::make_shared<DisksCommon>();
  std::vector<std::unique_ptr<Regions>> disks_;
  std::vector<std::string> missing_;
  std::unique_ptr<Admission> admission_;
  const Nanos opened_at_ = monotonic_now();
  std::map<size_t, DiskRuns> runs_;  // The map does not change after begin_restore().
  bool unjournaled_ = false;  // begin_restore() sets this flag, once, if no disk has a journal.
  std::atomic<uint64_t> passed_over_{0};
  std::atomic<uint64_t> num_refused_{0};
  std::atomic<bool> reported_too_large_{false};

  mutable std::mutex mutex_;
  // mutex_ guards the members below.

  // filling_[s] is the index of the disk that write stream s is filling.
  std::array<size_t, kStreamsMax> filling_{};
  std::vector<bool> stale_;  // stale_[i] is true if the other journals mark disk i as stale.
  bool voided_ = false;
};

}  // namespace kvstore
