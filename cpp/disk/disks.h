// The SSD tier: disks (regions.h) that are written in turn, a region each, and that fail alone.
//
// Every disk has its own file, queue and journal. A removal cannot reach a disk that is missing or
// whose journal fails, so the others' journals then call that disk stale, and a start empties it.
//
// Threads: any. mutex_ comes before a disk's own. node/tier_index.h finds a block by its key.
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
  std::vector<std::string> folders;  // one a device
  uint64_t bytes = 0;                // of each
  bool io_uring = true;              // where there is one
  bool journal = false;              // somebody keeps them, and answers journaled()
  Admission::Options admission{};
  uint64_t batch = 0;  // of this moment; with it, the order of use outlives a restart
};

class Disks {
 public:
  // Null with a reason, if no disk works or a folder is somebody else's. `queue` is for the first
  // disk; without one it is the best that the system has. If all devices have failed, `dead` says why.
  static std::unique_ptr<Disks> open(const DiskOptions& options, std::string* error,
                                     std::unique_ptr<DiskQueue> queue = nullptr,
                                     std::vector<std::string>* dead = nullptr);
  size_t size() const { return disks_.size(); }  // of those that could be opened
  Regions& disk(size_t number) const { return *disks_.at(number); }
  Regions& of(DiskRef ref) const { return *disks_[ref.disk]; }
  const std::vector<std::string>& missing() const { return missing_; }  // why, for each other one

  // ---- write
  // None: too large, beyond the budget, or all disks are off; with `later`, there will be room when
  // one has caught up. Blocks of one stream share regions; stream 0 is the common one.
  std::optional<Regions::Room> reserve(uint64_t length, uint32_t stream, bool* later);
  bool admits(uint64_t name, bool reused);
  bool admits_all() const { return admission_->admits_all(); }
  bool has_budget() const { return admission_->has_budget(); }
  uint64_t free_bytes() const;  // that it takes before it loses blocks
  Stamp next_victim() const;    // the last use of the oldest block that is no victim yet
  bool behind() const;          // who asks for room is told `later`
  // It grows when behind() may have ended.
  uint64_t catch_ups() const { return common_->catch_ups.load(); }
  uint64_t bytes_to_save() const;  // A save of more would evict blocks that it has written.
  void finish(Nanos deadline);     // what is filling is written as it is, and all of it journaled
  void passed_over() { ++passed_over_; }  // a block that went without

  // ---- read
  bool on() const;                                                // any disk
  uint64_t switches() const { return common_->switches.load(); }  // how often one went off or on
  void read(std::span<const DiskFound> wanted, const TierReader& reader);  // many at once

  // ---- the journals (disks_journal.cc)
  // The namespace has this version, or a newer one: older blocks are gone.
  void note_version(const std::string& digest, const std::atomic<uint32_t>& version);
  void note(const std::string& key, const std::string& value);  // in every journal
  // Until no restart can bring back what went so far. False at the deadline, and at once while the
  // only journal hangs.
  bool wait_journaled(Nanos deadline);
  enum class Restored : uint8_t {
    kKept,     // the journal goes on
    kMoved,    // from the one journal of a set of files; what this folder had is void
    kRefused,  // the journal is not this file's, or older than it
    kStale,    // the disk has missed removals
    kLeftOut
  };
  struct Restoring {
    Restored outcome = Restored::kLeftOut;
    std::optional<size_t> journal{};  // the disk whose journal has this one's regions, if any
    uint64_t step = 0;                // as of Regions::begin_restore()
  };
  // Decides by the journals' lines that belong to no region which disks keep their blocks. A disk
  // without a journal is left out for good. Regions::restore() and end_restore() follow.
  std::vector<Restoring> begin_restore(const std::vector<std::optional<JournalTable>>& heads,
                                       const Regions::Space& space);
  // A disk without a journal has no history, and restores no block either.
  const std::map<size_t, DiskRuns>& runs() const { return runs_; }  // by disk
  std::map<size_t, DiskRuns>& runs() { return runs_; }

  // ---- the rest
  std::optional<Regions::Leaving> leaving(const Regions::Spaces& over_quota, Stamp in_use_since);
  // Returns false if the region needs no packing, or that has failed. Else it becomes ready by itself.
  bool pack(const Regions::Leaving& leaving, Nanos deadline);
  void hold_back();  // Off until go_on(): what is there may have been cleared elsewhere.
  void go_on();
  void close();  // for good: another store may have the folders
  void follow(const PlanTerms& terms) { common_->follow(terms); }
  void end_plans() { common_->plans_ended.store(true); }
  // Until there may be something to do for leaving(), or a disk went on or off, or the time is over.
  void wait_for_work(Nanos until) { common_->wait_for_work(until); }
  void want_work() { common_->want_work(); }
  void wake();
  void look_after();  // A disk that does not answer goes off; one that does goes on again.
  DiskUsage usage() const;
  std::string name() const { return disks_[0]->name(); }  // of the way to the disks
  uint64_t region_bytes() const { return disks_[0]->file().region_bytes(); }
  std::string audit(uint64_t known) const;  // blocks by the table

 private:
  Disks() = default;
  std::optional<Regions::Room> find_room(uint64_t length, uint32_t stream, bool* later);
  bool fits(uint64_t bytes);
  bool wait_for_journals(Nanos deadline);
  bool void_all();
  bool any_other_on(const Regions& disk) const;
  void report_to_others(const Regions& disk, bool stale);  // REQUIRES: mutex_
  void keep_stale_marks();
  void note_peers(const std::set<std::string>& known,
                  const std::vector<std::optional<JournalTable>>& heads);

  const std::shared_ptr<DisksCommon> common_ = std::make_shared<DisksCommon>();
  std::vector<std::unique_ptr<Regions>> disks_;
  std::vector<std::string> missing_;
  std::unique_ptr<Admission> admission_;
  const Nanos opened_at_ = monotonic_now();
  std::map<size_t, DiskRuns> runs_;  // It is constant after begin_restore().
  bool unjournaled_ = false;         // No disk has a journal. It is constant after begin_restore().
  std::atomic<uint64_t> passed_over_{0};
  std::atomic<uint64_t> num_refused_{0};
  std::atomic<bool> reported_too_large_{false};

  mutable std::mutex mutex_;
  // Guarded by mutex_.
  std::array<size_t, kStreamsMax> filling_{};  // the disk of each stream
  std::vector<bool> stale_;                    // by disk: the others say so
  bool voided_ = false;
};

}  // namespace kvstore
