// One disk of the SSD tier (disks.h): blocks in regions of a file. A region is
// reused around the blocks that stay, which reuse_order.h chooses.
//
// Life of a region:
//   ready → filling: new blocks for its gaps are gathered in memory → writing → kept: on the disk
//         → leaving: the journal forgets its victims, then they go → ready
// Life of a block in it: reserve() → its bytes are copied there → commit() or abort(); then read(),
//   from memory or disk, until erase().
//
// What a restart needs goes to the journal (kvstore/journal.py) as changes of a table of keys and
// values. Nothing waits for it while regions are ready, but who removes.
//
// Threads: any; one mutex, the innermost lock, and never held while the disk works.
// Owns: the file, the memory of what is not on the disk yet, and one record a block.
#pragma once

#include <array>
#include <atomic>
#include <condition_variable>
#include <deque>
#include <functional>
#include <map>
#include <memory>
#include <mutex>
#include <optional>
#include <set>
#include <span>
#include <string>
#include <utility>
#include <vector>

#include "disk/disk_file.h"
#include "disk/disk_queue.h"
#include "disk/journal_keys.h"
#include "disk/reuse_order.h"
#include "values/types.h"

namespace kvstore {

// After so long a transaction counts as hung: nobody waits, and the disk is off until it ends.
inline constexpr Nanos kJournalTimeout = 8'000 * kMillisecond;

inline constexpr size_t kFreeAhead =
    2;  // Up to so many regions' bytes are freed before they are needed.
inline constexpr uint32_t kStreamsMax = 16;  // Each fills a region of its own.

// Where a block is, for as long as it is there.
struct DiskRef {
  uint64_t generation =
      0;  // of the region when the block came; it tells the blocks of a position apart
  uint32_t region = UINT32_MAX;
  uint32_t position : 24 = 0;
  uint32_t disk : 8 = 0;
  bool operator==(const DiskRef&) const = default;
};

struct DiskFound {
  DiskRef ref;
  uint32_t offset = 0;
  BlockRecord record;
  EvictionClass eviction_class = EvictionClass::kUnclassified;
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
  uint64_t open_s = 0;  // since the start
  uint64_t disks = 0;
  uint64_t disks_off = 0;  // failed, or missing since the start
  bool on = false;         // any disk
};

// What the disks of a tier share.
struct DisksCommon {
  void want_work();
  void wait_for_work(Nanos until);
  void follow(const PlanTerms& terms);
  std::optional<PlanTerms> plan_is_active();

  const std::shared_ptr<DiskMemories> memories =
      std::make_shared<DiskMemories>(uint64_t{256} << 20);
  StampClock clock;  // It is constant after the start.
  std::atomic<uint64_t> lives{0};
  std::atomic<uint64_t> switches{0};
  std::atomic<uint64_t> catch_ups{0};
  std::mutex mutex;  // inside a disk's own
  std::condition_variable work;
  bool work_wanted = false;  // guarded by mutex
  PlanTerms plan;            // guarded by mutex
  std::atomic<bool> plans_ended{false};
};

class Regions {
 public:
  Regions(uint32_t number, std::string folder, std::unique_ptr<DiskFile> file,
          std::unique_ptr<DiskQueue> queue, std::shared_ptr<DisksCommon> common, bool journal);
  ~Regions();
  Regions(const Regions&) = delete;
  Regions& operator=(const Regions&) = delete;
  uint32_t number() const { return number_; }
  const std::string& folder() const { return folder_; }
  const DiskFile& file() const { return *file_; }

  // ---- write
  struct Room {
    DiskRef ref;
    std::span<uint8_t> memory;
    std::shared_ptr<DiskMemory> owner;
  };
  // None: the disk is off, or a region would have to begin and may not; with `later`, there will be
  // room when the disk has caught up. REQUIRES: the block fits into a region.
  std::optional<Room> reserve(uint64_t length, uint32_t stream, bool may_begin, bool* later);
  // Without memory for its record it aborts, and returns false.
  bool commit(DiskRef ref, const BlockRecord& record);
  void abort(DiskRef ref);
  uint64_t free_bytes() const;        // that it takes before it loses blocks; 0 while it is off
  bool behind() const;                // who asks for room is told `later`
  void end_filling();                 // those regions are written as they are
  void wait_written(Nanos deadline);  // and journaled

  // ---- read
  bool on() const { return on_.load(std::memory_order_relaxed); }
  void hold_back();
  void go_on();
  void close();
  // Nobody keeps its journal, so it is off from the start. void_blocks() needs the folder's lock.
  void leave_out(bool keep_lock);
  bool void_blocks();  // The next start finds none.
  bool holds(DiskRef ref, const BlockKey& key, const std::string* space, uint32_t version) const;
  // A null `space` stands for any. The checksums are most of a record, and a scan needs none.
  std::optional<DiskFound> find(DiskRef ref, const std::string* space,
                                bool with_parts = true) const;
  RecordUse touch(DiskRef ref, Stamp used, uint8_t replicas);  // It raises the record's two values.
  void classify(DiskRef ref, EvictionClass eviction_class);
  void protect(DiskRef ref);  // Its region is reused last, until a few others have been written.
  void set_kept(DiskRef ref, bool kept);  // note_changed_uses() takes it to the journal.
  // The buffer of a block that is not written yet, or else where its region begins in the file.
  // With neither, the block is gone, or has moved since it was found.
  struct Source {
    std::shared_ptr<DiskMemory> memory;
    std::optional<uint64_t> offset;
  };
  Source source_of(const DiskFound& block) const;
  using Requests = std::vector<DiskRequest>;
  void start(Requests requests);
  void count_read(uint64_t bytes, int error);

  // ---- out
  // Returns the block's length, or 0. `told`: the journal knows by other words.
  int64_t erase(DiskRef ref, bool reported = false);
  // The blocks that should leave a region: its victims, or those that could not be written.
  struct Leaving {
    uint32_t disk = 0;
    uint32_t region = 0;
    std::vector<DiskRef> blocks;
  };
  using Spaces = ReuseOrder::Spaces;
  std::optional<Leaving> leaving(const Spaces& over_quota, Stamp in_use_since);
  bool is_leaving(DiskRef ref) const;  // It is false for a victim that has been used meanwhile.
  std::vector<DiskFound> blocks_to_pack(uint32_t region) const;  // none, unless it needs packing
  // The blocks have their new offsets, which are those in `memory`. The region is ready afterwards.
  void write_packed(std::span<const DiskFound> blocks, std::shared_ptr<DiskMemory> memory,
                    uint32_t bytes);
  Stamp next_victim() const { return next_victim_.load(std::memory_order_relaxed); }
  void make_ready(uint32_t region);  // REQUIRES: the blocks that are still leaving are erased.

  // ---- the journal
  // Waits for something to journal, until then; after wake() not at all. The regions that the
  // changes name are durable.
  struct JournalBatch {
    uint64_t number = 0;  // for journaled(), when the changes are on the disk
    std::vector<JournalChange> changes;
  };
  JournalBatch next_batch(Nanos until);
  std::vector<std::string> words(Nanos until);  // the same, for what an operator should hear
  void say(std::string line);
  void journaled(uint64_t number);
  // Returns the number of the transaction that will have the line, which wait_journaled() waits for.
  uint64_t note(std::string key, std::string value);
  uint64_t last_journaled() const;  // the number of the last transaction that is durable
  void
  note_changed_uses();  // of all regions whose blocks were used or pinned since they were noted
  void note_version(const std::string& digest, const std::atomic<uint32_t>& version);
  // Until the journal knows of everything that went so far, or of `all` changes. False at the
  // deadline, when it is given up, and at once while the journal hangs.
  bool wait_journaled(Nanos deadline, bool all = false, const std::function<bool()>& given_up = {});
  // A start calls begin_empty(), or the three after it. Blocks stay where they are, also if the
  // regions' size has changed.
  void begin_empty(uint64_t last_number, bool new_id);
  // `head` has the journal's lines that belong to no region. Returns the step: restore() must get
  // the journal's regions [n * step, (n + 1) * step) in one call.
  uint64_t begin_restore(const JournalTable& head);
  // `space` names a namespace that had this version, or any (0); `know` may refuse a block.
  // Several threads may call it at once.
  using Space = std::function<const std::string*(const std::string& digest, uint32_t version)>;
  using Know = std::function<bool(DiskRef, const BlockRecord&)>;
  void restore(const RegionLines& lines, const Space& space, const Know& know);
  void end_restore();

  // ---- the rest
  void wake();
  void look_after();  // off, if the disk does not answer; on again, if it does
  void add_usage(DiskUsage* all) const;
  std::string name() const;  // of the way to the disk
  std::string audit() const;

 private:
  using Place = DiskPlace;
  using Region = DiskRegion;
  using State = DiskRegion::State;
  // How the journal that a start reads has cut the file.
  struct Cut {
    uint64_t region_bytes = 0;
    uint32_t in_turn = 1;  // files that took its regions in turn
    bool differs = false;  // from today's
  };
  // Who outlives the tier, a disk that hangs, finds out by this.
  struct Alive {
    std::mutex mutex;
    Regions* regions;
    std::mutex in_flight_mutex;
    // Guarded by in_flight_mutex.
    std::map<uint64_t, Nanos> in_flight;  // since when
    Nanos answered = 0;                   // when the disk did so last
    uint64_t num_started = 0;
  };
  // A region on its way to the disk. Guarded by mutex_.
  struct Writing {
    explicit Writing(uint32_t number) : region(number) {}
    uint32_t region;
    size_t next_range = 0;  // of the region's unwritten ones
    uint64_t started_bytes = 0, bytes_in_flight = 0;
    int error = 0;
  };

  // REQUIRES (all with `out`, and place()): mutex_ held. What is put there is started without it.
  bool writes_enough() const;  // A further region would take too much memory.
  std::optional<Room> take_room(uint32_t number, uint64_t length);
  uint64_t smallest_block() const;  // that has come lately, in bytes on the disk
  bool begin_region(uint32_t stream, uint64_t block_bytes);
  void set_aside(uint32_t stream, Requests* out);
  void end_region(uint32_t stream, Requests* out);
  void end_place(uint32_t number, Requests* out);
  void write_out(uint32_t number, Requests* out);
  void write_pieces(const std::shared_ptr<Writing>& writing, Requests* out);
  void written(const Writing& writing);  // all of it
  void keep(uint32_t number, uint64_t block_bytes);
  void set_room(uint32_t number, uint64_t bytes);
  bool has_room_ahead() const;
  const Place* place(DiskRef ref) const;
  void turn_off(const std::string& why, int error = 0);
  void turn_on();
  // regions_journal.cc; these too.
  void note_region(uint32_t number);
  void note_uses(uint32_t number, const RegionTable& table);
  void note_removal(DiskRef ref);
  void note_absence(uint32_t number);
  void begin_leaving(uint32_t number);
  bool journal_hangs() const;
  void count_from(uint64_t number);  // the next batch gets a higher one
  void note_change(std::string key, std::optional<std::string> value, bool going);

  void piece_written(const std::shared_ptr<Writing>& writing, uint64_t bytes, int error);
  void probed(int error);
  Nanos silent_since() const;  // kNever: the disk owes no answer
  void restore_region(uint32_t number, const RegionTable& table);

  const uint32_t number_;
  const std::string folder_;
  const std::shared_ptr<DiskFile> file_;  // and of what is in flight
  const std::shared_ptr<Alive> alive_;
  const std::shared_ptr<DisksCommon> common_;
  const bool journal_;
  std::atomic<bool> on_{true};
  std::atomic<Stamp> next_victim_{0};
  Cut restored_cut_;  // It is constant after begin_restore().

  mutable std::mutex mutex_;
  // Guarded by mutex_.
  std::vector<Region> regions_;
  ReuseOrder order_{regions_, file_->region_bytes()};
  std::deque<uint32_t> ready_;
  std::deque<uint32_t> leaving_;  // The lost regions come first, then the leaving ones in order.
  uint64_t room_bytes_ = 0;       // of the regions in these two lists
  // Each stream has a region. The last one has gaps that were too short for its stream's next block.
  static constexpr uint32_t kSetAside = kStreamsMax;
  std::array<uint32_t, kStreamsMax + 1> filling_;
  uint32_t set_aside_by_ = 0;  // the stream
  // These are the sizes of the smallest block since the last region began, and during the one before.
  std::array<uint64_t, 2> smallest_{UINT64_MAX, UINT64_MAX};
  uint64_t waiting_bytes_ = 0;  // A block of this size has found no gap.
  bool is_in_use_ = false;      // A start evicts nothing before the first block asks for room.
  bool is_packing_ = false;     // One region at a time is packed, since it takes a buffer.
  uint32_t num_in_memory_ = 0;
  uint32_t num_unused_ = 0;  // never held anything
  std::vector<JournalChange> changes_;
  std::vector<std::string> words_;
  uint64_t taken_ = 0;  // number of the last batch given to the journal
  Nanos taken_at_ = 0;
  uint64_t going_ = 0;  // of the last one, given or to come, that makes something go
  uint64_t journaled_ = 0;
  unsigned failed_reads_ = 0;
  bool names_region_ = false;  // one of changes_ does
  bool left_out_ = false;
  bool probing_ = false;
  bool closed_ = false;
  bool held_back_ = false;
  bool woken_ = false;
  DiskUsage usage_;
  std::condition_variable batch_ready_;
  std::condition_variable reported_;  // the journal is further

  const std::unique_ptr<DiskQueue> queue_;  // last: its threads use the rest
};

}  // namespace kvstore
