// The SSD tier: blocks in regions of files, which are written in order and reused whole.
//
// Life of a region:
//   free → filling: blocks are added to it in memory → writing → kept: on the disk
//        → leaving: the journal forgets it, then its blocks go → free
// Life of a block in it: reserve() → its bytes are copied there → commit() or abort(); then read(),
//   from memory or disk, until erase().
//
// What a restart needs goes to the journal (kvstore/journal.py) as changes of a table of keys and
// values. Nothing waits for it while regions are free, but who removes.
//
// Threads: any; one mutex, the innermost lock, and never held while a disk works. Who finds a block
//   by its key is the table (node/demote.cc), under the stripe's lock.
// Owns: the files, the memory of what is not on the disk yet, and one record a block.
#pragma once

#include <atomic>
#include <condition_variable>
#include <deque>
#include <functional>
#include <map>
#include <memory>
#include <mutex>
#include <optional>
#include <span>
#include <string>
#include <utility>
#include <vector>

#include "disk/disk_files.h"
#include "disk/disk_queue.h"
#include "disk/region_table.h"
#include "values/types.h"

namespace kvstore {

// After so long a transaction counts as hung: nobody waits, and the tier is off until it ends.
inline constexpr Nanos kJournalPatience = 8'000 * kMillisecond;

struct DiskOptions {
  std::vector<std::string> folders;  // one a device
  uint64_t bytes = 0;                // of each
  bool io_uring = true;              // where there is one
  bool journal = false;              // somebody keeps it, and answers journaled()
};

// Where a block is, for as long as it is there.
struct DiskRef {
  uint64_t life = 0;  // of the region; after it, another block stands there
  uint32_t region = UINT32_MAX;
  uint32_t position = 0;
  bool operator==(const DiskRef&) const = default;
};

struct DiskFound {
  DiskRef ref;
  uint32_t offset = 0;
  DiskRecord record;
};

// A line of the journal's table; without a value all that begin with the key go.
struct JournalChange {
  std::string key;
  std::optional<std::string> value;
};

struct DiskUsage {
  uint64_t capacity_bytes = 0;
  uint64_t bytes = 0;  // of the blocks that can be read
  uint64_t blocks = 0;
  uint64_t admitted_bytes = 0;  // since the start, as all that follow
  uint64_t written_bytes = 0;
  uint64_t read_bytes = 0;
  uint64_t passed_over = 0;  // blocks let go unwritten: the disk was behind
  uint64_t refused = 0;      // blocks not admitted, or larger than a region
  uint64_t errors = 0;
  bool on = true;
};

class Regions {
 public:
  // Null with a reason. Without a queue the best that the system has.
  static std::unique_ptr<Regions> open(const DiskOptions& options, std::string* error,
                                       std::unique_ptr<DiskQueue> queue = nullptr);
  ~Regions();
  Regions(const Regions&) = delete;
  Regions& operator=(const Regions&) = delete;

  // ---- write
  struct Room {
    DiskRef ref;
    std::span<uint8_t> memory;
    std::shared_ptr<DiskMemory> owner;
  };
  // None: too large, or the tier is off; with `later`, there will be room when the disk has caught
  // up.
  std::optional<Room> reserve(uint64_t length, bool* later);
  void commit(DiskRef ref, DiskRecord record, bool again = false);  // it was here already
  void abort(DiskRef ref);
  // For a block that was never used in memory. True while regions are free, or if the same name
  // was refused before.
  bool admits(uint64_t name);
  uint64_t free_bytes() const;                              // that it admits without asking
  bool behind() const;                                      // who asks for room is told `later`
  uint64_t catch_ups() const { return catch_ups_.load(); }  // grows when behind() may have ended
  uint64_t lives() const;                                   // regions begun so far
  // Saving memory reuses old regions, and blocks whose copies lay there must be saved too. Returns
  // the life of the youngest region reused. Takes what Blocks::bytes_by_life() returns.
  uint64_t life_at_risk(std::map<uint64_t, uint64_t> bytes_by_life) const;
  void finish(Nanos deadline);  // what is filling is written as it is, and all of it journaled
  void passed_over();           // a block that went without

  // ---- read
  bool on() const { return on_.load(std::memory_order_relaxed); }
  uint64_t switches() const { return switches_.load(); }  // how often it went off or on
  // Off until go_on(): what is there may have been cleared elsewhere.
  void hold_back();
  void close();  // for good: another store may have the folders
  void go_on();
  bool holds(DiskRef ref, const BlockKey& key, const std::string* space, uint32_t version) const;
  std::optional<DiskFound> find(DiskRef ref) const;
  void use(DiskRef ref);  // it was asked for: worth writing again
  void note_use(DiskRef ref, uint64_t used, uint8_t replicas);  // It raises the record's two.
  // Many at once: take(i, bytes, bad) is called on this thread as they come, in any order; without
  // bytes where the disk has lost them (`bad`), or they have not come in time. prepare() runs
  // before that, while the disk works already, and says how many of the first are still wanted.
  using TakeBytes = std::function<void(size_t, std::span<const uint8_t>, bool bad)>;
  void read(std::span<const DiskFound> wanted, Nanos deadline, const TakeBytes& take,
            const std::function<bool()>& stopped = {}, const std::function<size_t()>& prepare = {});

  // ---- out
  // `told`: the journal knows by other words.
  void erase(DiskRef ref, bool told = false);
  bool is_of(DiskRef ref, const std::string* space) const;
  // The region whose blocks should go, so that the next ones find room; or one that was not
  // written.
  struct Leaving {
    uint32_t region = 0;
    std::vector<DiskRef> blocks;
    std::vector<DiskRef> used;  // of them, worth writing again
  };
  std::optional<Leaving> leaving();
  void forget(uint32_t region);  // REQUIRES: all its blocks are erased

  // ---- the journal
  // Waits for something to journal, until then; after wake() not at all.
  struct News {
    uint64_t number = 0;  // for journaled(), when the changes are on the disk
    std::vector<JournalChange> changes;
  };
  News news(Nanos until);
  std::vector<std::string> words(Nanos until);  // the same, for what an operator should hear
  void journaled(uint64_t number);
  // The namespace has this version, or a newer one: older blocks are gone.
  void note_version(const std::string& digest, const std::atomic<uint32_t>& version);
  // Until the journal knows of everything that went so far, or of `all` changes. False at the
  // deadline, and at once while the journal hangs.
  bool wait_journaled(Nanos deadline, bool all = false);
  // What the journal's table says is here; false, and nothing, if it is older than the files or not
  // theirs. `space` names a namespace that had this version, or any (0); `know` may refuse a block.
  using Space = std::function<const std::string*(const std::string& digest, uint32_t version)>;
  using Know = std::function<bool(DiskRef, const DiskRecord&)>;
  bool restore(const std::map<std::string, std::string>& table, const Space& space,
               const Know& know);

  // ---- the rest
  // Until there may be something to do for leaving(), or on() has changed, or the time is over.
  void wait_for_work(Nanos until);
  void wake();
  void look_after();  // off, if a disk does not answer; on again, if it does
  DiskUsage usage() const;
  std::string name() const;                             // of the way to the disks
  uint64_t id() const { return files_->id().low | 1; }  // the same after a restart; never 0
  uint64_t region_bytes() const { return files_->region_bytes(); }
  std::string audit(uint64_t known) const;  // blocks by the table

 private:
  enum class State : uint8_t {
    kFree,
    kFilling,
    kWriting,
    kKept,
    kLost,  // could not be written; still in memory
    kLeaving
  };
  struct Place {
    DiskRecord record;
    uint32_t offset = 0;
    bool live = false;
    bool used = false;
  };
  struct Region {
    State state = State::kFree;
    uint64_t life = 0;  // counted up at each beginning; the oldest is reused first
    uint64_t taken = 0;
    uint32_t open = 0;  // reserved, and neither committed nor aborted yet
    uint32_t live = 0;
    uint64_t forgotten_by = 0;           // the journal's number; then its blocks go
    std::shared_ptr<DiskMemory> memory;  // until it is on the disk
    std::vector<Place> places;
  };
  // Who outlives the tier, a disk that hangs, finds out by this.
  struct Alive {
    std::mutex mutex;
    Regions* regions;
    std::mutex in_flight_mutex;
    // Guarded by in_flight_mutex.
    struct Waiting {
      int file;
      Nanos since;
    };
    std::map<uint64_t, Waiting> in_flight;
    std::map<int, Nanos> answered;  // by file: when its disk did so last
    uint64_t num_started = 0;
  };
  using Requests = std::vector<DiskRequest>;
  // A region on its way to the disk. Guarded by mutex_.
  struct Writing {
    explicit Writing(uint32_t number) : region(number) {}
    uint32_t region;
    uint64_t started = 0;  // bytes
    unsigned in_flight = 0;
    int error = 0;
  };

  Regions(std::unique_ptr<DiskFiles> files, std::unique_ptr<DiskQueue> queue, bool journal);
  // REQUIRES (all with `out`, and place()): mutex_ held. What is put there is started without it.
  bool begin_region();
  void end_region(Requests* out);
  void end_place(uint32_t number, Requests* out);
  void write_out(uint32_t number, Requests* out);
  void write_piece(const std::shared_ptr<Writing>& writing, Requests* out);
  void written(uint32_t number, int error);  // all of it
  void start(Requests requests);
  const Place* place(DiskRef ref) const;
  void free_region(uint32_t number);
  void turn_off(const std::string& why, int error = 0);
  void turn_on();
  // regions_journal.cc; these too.
  void note_region(uint32_t number);
  void note_removal(DiskRef ref);
  void begin_leaving(uint32_t number);
  bool journal_hangs() const;
  void note_change(std::string key, std::optional<std::string> value, bool going);

  void piece_written(const std::shared_ptr<Writing>& writing, int error);
  bool fits(uint64_t bytes);
  void count_read(uint64_t bytes, int error);
  void probed(int error);
  Nanos silent_since() const;  // the disk that has not answered for longest; kNever: none owes it
  // A block's region if it is in memory; else where it begins on the disk; neither: another life.
  struct Source;
  Source source_of(const DiskFound& found) const;
  void restore_region(uint32_t number, const RegionTable& table);

  const std::shared_ptr<DiskFiles> files_;  // and of what is in flight
  const std::shared_ptr<Alive> alive_;
  const std::shared_ptr<DiskMemories> memories_;
  const bool journal_;
  std::atomic<bool> on_{true};
  std::atomic<uint64_t> switches_{0};
  std::atomic<uint64_t> catch_ups_{0};

  mutable std::mutex mutex_;
  // Guarded by mutex_.
  std::vector<Region> regions_;
  std::deque<uint32_t> free_;
  uint32_t filling_ = UINT32_MAX;
  uint32_t num_in_memory_ = 0;
  uint32_t num_leaving_ = 0;
  uint32_t num_unused_ = 0;  // never held anything
  uint64_t lives_ = 0;
  std::vector<JournalChange> changes_;
  std::vector<std::string> words_;
  uint64_t taken_ = 0;  // number of the last batch given to the journal
  Nanos taken_at_ = 0;
  uint64_t going_ = 0;  // of the last one, given or to come, that makes something go
  uint64_t journaled_ = 0;
  unsigned failed_reads_ = 0;
  std::vector<uint16_t> refused_;  // hashes of refused names; a collision overwrites
  bool told_too_large_ = false;
  bool probing_ = false;
  bool closed_ = false;
  bool held_back_ = false;
  bool work_wanted_ = false;
  bool woken_ = false;
  DiskUsage usage_;
  std::condition_variable work_;
  std::condition_variable news_;
  std::condition_variable told_;  // the journal is further

  const std::unique_ptr<DiskQueue> queue_;  // last: its threads use the rest
};

}  // namespace kvstore
