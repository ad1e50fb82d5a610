// The Regions class manages one disk of the SSD tier (disks.h). The disk's file is divided into
// regions of equal size. When the disk is full, some blocks are evicted from a region, and new
// blocks fill the gaps (reuse_order.h). A large block may lie in several gaps (split_blocks.h).
//
// Each region of the file cycles through these states:
//   1. Ready: its free space can take new blocks.
//   2. Filling: new blocks are collected in a write buffer.
//   3. Writing: the buffer is being written.
//   4. Kept: all of its blocks are on disk.
//   5. Leaving: some of its blocks are being evicted to make room.
//
// To add a block, call reserve(), copy the bytes, and call commit() or abort(). A committed block
// is readable, from the write buffer or the disk, until erase().
//
// Each disk lists its blocks in a key-value journal (kvstore/journal.py), so that a restart can
// restore them.
//
// A deleted or evicted block must not reappear after a crash. Deletions and evictions therefore
// wait until the journal has saved them. Adding a block waits only if it needs an eviction.
//
// Threads: the class is thread-safe. Its mutex is taken after the node's locks, and is never held
// during disk I/O.
// Ownership: the object owns the file, the write buffers, and one record per block.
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
#include "disk/split_blocks.h"
#include "values/types.h"

namespace kvstore {

// A journal write counts as hung after kJournalTimeout. Callers then stop waiting, and the disk
// goes offline until the write completes.
inline constexpr Nanos kJournalTimeout = 8'000 * kMillisecond;

// Background eviction frees space before writes need it. kFreeAhead is roughly how much space it
// keeps free on each disk, measured in regions.
inline constexpr size_t kFreeAhead = 2;
// A "write stream" is a group of blocks that are stored together on disk. Tenants without an SSD
// quota share stream 0. Tenants with a quota are spread over the other streams.
inline constexpr uint32_t kStreamsMax = 16;

// A DiskRef identifies a block on the SSD tier, and stays valid until the block is erased.
struct DiskRef {
  // `generation` distinguishes this block from later blocks that reuse its position in the region.
  uint64_t generation = 0;
  uint32_t region = UINT32_MAX;
  uint32_t position : 24 = 0;
  uint32_t disk : 8 = 0;
  bool operator==(const DiskRef&) const = default;
};

struct DiskFound {
  // A split block has this offset. Regions::fragments_of() says where its bytes are.
  static constexpr uint32_t kSplit = UINT32_MAX;
  bool is_split() const { return offset == kSplit; }

  DiskRef ref;
  uint32_t offset = 0;
  BlockRecord record;
  EvictionClass eviction_class = EvictionClass::kUnclassified;
};

// A JournalChange sets the journal entry `key` to `value`. A `value` of nullopt means "delete all
// entries whose keys start with `key`".
struct JournalChange {
  std::string key;
  std::optional<std::string> value;
};

struct DiskUsage {
  uint64_t capacity_bytes = 0;
  uint64_t bytes = 0;  // `bytes` is the total size of the stored blocks.
  uint64_t blocks = 0;
  uint64_t admitted_bytes = 0;  // The counters from here to `errors` are totals since startup.
  uint64_t written_bytes = 0;
  uint64_t read_bytes = 0;
  // `passed_over` counts the blocks that were dropped because the disks were too busy.
  uint64_t passed_over = 0;
  // `refused` counts the blocks that the tier has rejected. The cause can be the block's size, the
  // admission policy, or the SSD write budget.
  uint64_t refused = 0;
  uint64_t errors = 0;
  uint64_t open_s = 0;  // `open_s` is the SSD tier's uptime in seconds.
  uint64_t disks = 0;
  // `disks_off` counts the disks that have failed or were missing at startup.
  uint64_t disks_off = 0;
  bool on = false;  // `on` is true if at least one disk is online.
};

// DisksCommon holds the state that all disks of the SSD tier share.
struct DisksCommon {
  explicit DisksCommon(size_t num_disks)
      : memories(std::make_shared<DiskMemoryPool>(num_disks * 4 * kRegionBytesMax)) {}
  void want_work();
  void wait_for_work(Nanos until);
  void follow(const PlanTerms& terms);
  std::optional<PlanTerms> plan_is_active();

  const std::shared_ptr<DiskMemoryPool> memories;
  // `clock` converts last-access times to wall-clock time. It does not change after startup.
  StampClock clock;
  std::atomic<uint64_t> last_generation{0};
  std::atomic<uint64_t> switches{0}, failures{0};
  std::atomic<uint64_t> catch_ups{0};
  std::mutex mutex;  // This mutex may be locked while a disk's mutex is held, but not the reverse.
  std::condition_variable work;
  bool work_wanted = false;  // `mutex` guards work_wanted and plan.
  PlanTerms plan;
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
  const SplitRule& rule() const { return rule_; }

  // ---- write
  struct Room {
    DiskRef ref;
    std::span<uint8_t> memory;
    std::shared_ptr<DiskMemory> owner;
  };
  // Reach says where reserve() may look for space. Each value includes the earlier ones.
  enum class Reach : uint8_t { kOpenBuffers, kReadyRegions, kEvictions };
  // Reserves space for a block in a write buffer. On failure, it returns nullopt, and `*later` says
  // whether to retry.
  // REQUIRES: the block is no larger than rule().block_max().
  std::optional<Room> reserve(uint64_t length, uint32_t stream, Reach reach, bool* later);
  bool evicts_for_split() const;  // Returns whether the disk is making room for a waiting block.
  // Makes a reserved block readable. If memory runs out, it aborts the block and returns false.
  bool commit(DiskRef ref, BlockRecord record);
  void abort(DiskRef ref);
  // Returns how much the disk can still store without evicting, or 0 while it is offline.
  uint64_t free_bytes() const;
  // Returns whether the disk is backlogged: it has run out of write buffers, or is waiting for
  // eviction to free space.
  bool behind() const;
  void end_filling();  // Starts writing all partly filled regions.
  void seal();         // Makes every later reserve() fail.
  // Waits until all started writes are done and journaled, or until the deadline has passed and the
  // disk has stalled.
  void wait_written(Nanos deadline);

  // ---- read
  bool on() const { return on_.load(std::memory_order_relaxed); }
  void hold_back();
  void go_on();
  void close();
  // Permanently disables a disk that has no journal. If `keep_lock` is true, this process keeps its
  // lock on the disk's file, so that it can still call void_blocks().
  void leave_out(bool keep_lock);
  bool void_blocks();  // Invalidates the file header, so that the next start empties the disk.
  bool holds(DiskRef ref, const BlockKey& key, const std::string* space, uint32_t version) const;
  // Returns a block's metadata. If `space` is not null, the block must be in that namespace.
  std::optional<DiskFound> find(DiskRef ref, const std::string* space) const;
  // Returns the places and lengths of a block's fragments in order, or nothing if it is gone.
  std::vector<DiskFound> fragments_of(DiskRef ref) const;
  // Updates the block's last-access time and replication factor, and returns the old values.
  // Neither value ever decreases.
  RecordUse touch(DiskRef ref, Stamp used, uint8_t replicas);
  void classify(DiskRef ref, EvictionClass eviction_class);
  // Protects the block's whole region from eviction for a while, on a best-effort basis.
  void protect(DiskRef ref);
  // Sets whether the node should pin this block again after a restart. Call
  // journal_changed_metadata() afterwards to save the change. A pin cancels a pending eviction.
  void set_kept(DiskRef ref, bool kept);
  // A Source says where to read a whole block or a fragment from. It is empty if that is unreadable.
  struct Source {
    // If the block is still in a write buffer, `memory` points to that buffer.
    std::shared_ptr<DiskMemory> memory;
    // If the block is on disk, `offset` says where the block's region starts in the file.
    std::optional<uint64_t> offset;
    uint64_t in_buffer = 0;  // The block starts at this offset of `memory`.
  };
  Source source_of(const DiskFound& block) const;
  using Requests = std::vector<DiskRequest>;
  void start(Requests requests);
  void count_read(uint64_t bytes, int error);
  void count_checksum(DiskRef ref, bool is_right);

  // ---- eviction and removal
  // Erases a block and returns its length, or 0 if it was already gone. The deletion is added to
  // the journal unless `already_journaled` is true.
  int64_t erase(DiskRef ref, bool already_journaled = false);
  // This struct lists the blocks that a region must drop because of an eviction or a write error.
  struct Leaving {
    uint32_t disk = 0;
    uint32_t region = 0;
    std::vector<DiskRef> blocks;
  };
  using Spaces = ReuseOrder::Spaces;
  std::optional<Leaving> leaving(const Spaces& over_quota, Stamp in_use_since);
  // Returns whether the block is still due for eviction. An access cancels a pending eviction.
  bool is_leaving(DiskRef ref) const;
  // Returns the blocks that compaction must move, or nothing if the region needs no compaction.
  std::vector<DiskFound> blocks_to_pack(uint32_t region) const;
  // Starts writing a compacted region to disk. `memory` holds the region's new contents, and
  // `blocks` gives each block's new offset.
  void write_packed(std::span<const DiskFound> blocks, std::shared_ptr<DiskMemory> memory,
                    uint32_t bytes);
  Stamp next_victim() const { return next_victim_.load(std::memory_order_relaxed); }
  // Makes the region available for new blocks. REQUIRES: every block for which is_leaving() is true
  // has been erased.
  void make_ready(uint32_t region);

  // ---- the journal
  // A JournalBatch holds the changes for one journal transaction. A block's data is synced to disk
  // before the block appears in a batch.
  struct JournalBatch {
    uint64_t number = 0;  // Pass this number to journaled() once the changes are durable.
    std::vector<JournalChange> changes;
  };
  // Waits for journal changes, and returns them. Stops waiting at the deadline or after wake().
  JournalBatch next_batch(Nanos until);
  // Returns the pending log messages. If there are none, it blocks until one arrives, the deadline
  // passes, or wake() is called.
  std::vector<std::string> words(Nanos until);
  void say(std::string line);
  void journaled(uint64_t number);
  // Takes the disk offline until journaled() is called, so that removals need not wait for it.
  void journal_failed();
  // Adds an entry to the next journal transaction, and returns that transaction's number. Call
  // wait_journaled() to wait until the entry is durable.
  uint64_t note(std::string key, std::string value);
  uint64_t last_journaled() const;  // Returns the number of the last durable transaction.
  // Queues journal updates for blocks whose metadata has changed, such as their last-access time.
  void journal_changed_metadata();
  void note_version(const std::string& digest, const std::atomic<uint32_t>& version);
  // Waits until pending block deletions are saved in the journal. If `all` is true, it waits for
  // changes of every kind. Returns false on timeout, or if the caller cancels through `given_up`.
  bool wait_journaled(Nanos deadline, bool all = false, const std::function<bool()>& given_up = {});
  // Discards the disk's blocks at startup. A caller that wants to keep the blocks uses
  // begin_restore(), restore() and end_restore() instead.
  void begin_empty(uint64_t last_number, bool new_id);
  // Prepares to restore the disk's blocks. `head` is the disk's metadata from the journal. Returns
  // how many consecutive regions each restore() call should cover, starting from region 0.
  uint64_t begin_restore(const JournalTable& head);
  // This callback opens a namespace, and raises its version to at least `version`. It returns null
  // on failure.
  using Space = std::function<const std::string*(const std::string& digest, uint32_t version)>;
  // This callback adds a restored block to the node's index, or returns false to drop the block.
  using Know = std::function<bool(DiskRef, const BlockRecord&)>;
  // Restores blocks from the journal entries in `lines`. No data moves on disk, even if the region
  // size has changed. Several threads may call restore() at once.
  void restore(const RegionLines& lines, const Space& space, const Know& know);
  // Restores the split blocks, whose fragments may come from different calls of restore().
  void end_restore(const Know& know);

  // ---- maintenance and statistics
  void wake();
  void look_after();  // Takes a hung disk offline, or probes an offline disk to bring it back.
  void add_usage(DiskUsage* all) const;
  std::string name() const;  // Returns the I/O backend's name.
  std::string audit() const;

 private:
  using Block = ReuseOrder::Block;
  using Place = DiskPlace;
  using Region = DiskRegion;
  using State = DiskRegion::State;
  // This struct describes how the disk was divided into regions before this restart.
  struct RegionLayout {
    uint64_t region_bytes = 0;
    // `disks_per_journal` is the number of disks that shared one journal, which is normally 1. In
    // kvstore 0.1, all disks shared a journal, and regions were numbered round-robin across the
    // disks.
    uint32_t disks_per_journal = 1;
    // `differs` is true if the region layout has changed since the journal was written.
    bool differs = false;
  };
  // A slow I/O request may complete after the Regions object has been destroyed. The request's
  // callback uses this struct to check whether the object still exists.
  struct Alive {
    std::mutex mutex;
    Regions* regions;
    std::mutex in_flight_mutex;
    // in_flight_mutex guards the members below.
    // `in_flight` maps each pending request to its start time.
    std::map<uint64_t, Nanos> in_flight;
    Nanos answered = 0;  // `answered` is the time of the disk's last completed request.
    uint64_t num_started = 0;
  };
  // This struct tracks the progress of writing one region to disk. mutex_ guards it.
  struct Writing {
    explicit Writing(uint32_t number) : region(number) {}
    uint32_t region;
    size_t next_range = 0;  // `next_range` is an index into DiskRegion::unwritten.
    uint64_t started_bytes = 0, bytes_in_flight = 0;
    int error = 0;
  };

  // REQUIRES: mutex_ is held for all methods from here to note_change(). These methods do no I/O.
  // They append their requests to `out`, and the caller submits the requests after unlocking.
  bool at_buffer_limit() const;  // Returns whether the limit on write buffers has been reached.
  std::optional<Room> take_room(uint32_t number, uint64_t length);
  // Returns the on-disk size of the smallest block that was added recently.
  uint64_t smallest_block() const;
  std::optional<Room> reserve_in_ready(uint32_t stream, uint64_t length, Reach reach);
  Region::Gaps ready_gaps(size_t index, uint64_t block_bytes);
  uint32_t open_region(Region::Gaps gaps, std::shared_ptr<DiskMemory> memory, uint64_t block_bytes);
  void count_buffer(Region& region, uint64_t bytes);
  void release_buffer(Region& region);
  void end_reservation(DiskRef ref, Requests* out);
  void set_aside(uint32_t stream, Requests* out);
  void end_region(uint32_t stream, Requests* out);
  void end_place(uint32_t number, Requests* out);
  void write_out(uint32_t number, Requests* out);
  void write_pieces(const std::shared_ptr<Writing>& writing, Requests* out);
  void written(const Writing& writing);  // Runs when a region's write has completed or failed.
  void keep(uint32_t number, uint64_t block_bytes);
  void set_room(uint32_t number, uint64_t bytes);
  bool has_room_ahead() const;
  std::optional<uint32_t> choose_region(ReuseOrder::Request request);
  void evict_victims(uint32_t number);
  const Place* place(DiskRef ref) const;
  Place& place_at(Block at) { return regions_[at.region].places[at.position]; }
  const Place& place_at(Block at) const { return regions_[at.region].places[at.position]; }
  DiskRef ref_of(Block at) const {
    return {place_at(at).generation, at.region, at.position, number_};
  }
  Block first_fragment(Block at) const;
  uint64_t block_length(const Place& place) const;
  // Calls visit(Block) for each fragment of a live or reserved block, or once for a whole block.
  void for_each_fragment(DiskRef ref, auto&& visit) const {
    const Block given{ref.region, ref.position};
    if (place_at(given).split == 0) return visit(given);
    for (const auto& fragment : splits_.at(place_at(given).split).fragments) visit(fragment.at);
  }
  // The next three methods are defined in regions_split.cc.
  std::optional<Room> reserve_split(uint64_t length, Reach reach);
  uint64_t ready_bytes() const;
  uint64_t room_for_splits() const;
  void turn_off(const std::string& why, int error = 0);
  void turn_on();
  // The following methods are defined in regions_journal.cc. REQUIRES: mutex_ is held.
  void note_region(uint32_t number);
  void journal_metadata(uint32_t number, const RegionTable& table);
  void note_removal(DiskRef ref);
  void delete_region_entries(uint32_t number);
  void begin_leaving(uint32_t number);
  void begin_packing(uint32_t number, uint64_t block_bytes);
  bool journal_hangs() const;
  // Advances the journal's transaction counter to at least `number`.
  void advance_transaction_number(uint64_t number);
  void note_change(std::string key, std::optional<std::string> value, bool going);

  void piece_written(const std::shared_ptr<Writing>& writing, uint64_t bytes, int error);
  void probed(int error);
  // Returns when the disk last made progress on its pending I/O, or kNever if no I/O is pending.
  Nanos silent_since() const;
  void restore_region(uint32_t number, const RegionTable& table);
  void restore_splits(const Know& know);

  const uint32_t number_;
  const std::string folder_;
  const std::shared_ptr<DiskFile> file_;  // Pending I/O requests share ownership of the file.
  const std::shared_ptr<Alive> alive_;
  const std::shared_ptr<DisksCommon> common_;
  const bool journal_;
  const SplitRule rule_{file_->region_bytes(), file_->num_regions()};
  std::atomic<bool> on_{true};
  std::atomic<Stamp> next_victim_{0};
  // `distrust_` rises with each wrong checksum, and falls with each right one. It is written under
  // mutex_, and read without it.
  std::atomic<unsigned> distrust_{0};
  // A *spell* is a period in which distrust_ is above zero. `spell_` numbers these periods, and
  // `regions_in_spell_` counts the regions in which a checksum has failed during the latest one.
  uint64_t spell_ = 0;
  unsigned regions_in_spell_ = 0;
  bool given_up_ = false;
  // `previous_layout_` is the disk's layout before the restart. Only begin_restore() modifies it.
  RegionLayout previous_layout_;

  mutable std::mutex mutex_;
  // mutex_ guards the members below.
  std::vector<Region> regions_;
  ReuseOrder order_{regions_, file_->region_bytes()};
  SplitBlocks splits_;
  std::deque<uint32_t> ready_;
  // `leaving_` is a queue of the regions that have blocks to drop. Regions with write errors come
  // first.
  std::deque<uint32_t> leaving_;
  // `room_bytes_` is the total free space of the regions in ready_ and leaving_.
  uint64_t room_bytes_ = 0;
  // kSetAside is an extra slot in `filling_`. The slot holds a partly filled region that stays open
  // for small blocks, so that its remaining space is not wasted.
  static constexpr uint32_t kSetAside = kStreamsMax;
  // Writes are grouped by tenant into "streams". filling_[i] is the region that stream i is
  // filling.
  std::array<uint32_t, kStreamsMax + 1> filling_;
  // `set_aside_by_` is the index of the stream that owns the region in filling_[kSetAside].
  uint32_t set_aside_by_ = 0;
  // `smallest_` holds the size of the smallest new block in each of the last two regions, newest
  // first. It is used to estimate how much free space is usable.
  std::array<uint64_t, 2> smallest_{UINT64_MAX, UINT64_MAX};
  // `waiting_bytes_` is the size of a block that is waiting for space. The next eviction tries to
  // free a gap that it can use.
  uint64_t waiting_bytes_ = 0;
  uint64_t split_bytes_ = 0;  // This is the size of the latest block that had to be split.
  // While that block waits for evictions, the ready regions need this much room. Otherwise it is 0.
  uint64_t wanted_room_ = 0;
  // This flag is set when the first new block arrives. Eviction does not start before then.
  bool is_in_use_ = false;
  // `is_packing_` is true while a region is being compacted. Only one is compacted at a time,
  // because each needs a buffer.
  bool is_packing_ = false;
  uint64_t buffer_bytes_ = 0;  // This is the sum of the regions' `buffer_bytes`.
  uint32_t num_unused_ = 0;    // `num_unused_` counts the regions that have never been written.
  std::vector<JournalChange> changes_;
  std::vector<std::string> log_messages_;
  // `taken_` is the sequence number of the last journal transaction that next_batch() returned.
  uint64_t taken_ = 0;
  Nanos taken_at_ = 0;
  // `deletion_transaction_` is the number of the journal transaction that wait_journaled() waits
  // for by default.
  // It covers all block deletions so far.
  uint64_t deletion_transaction_ = 0;
  uint64_t journaled_ = 0;
  unsigned failed_reads_ = 0;
  // A block's data must be durable before the journal lists the block. This flag therefore tells
  // next_batch() to sync the data file before the next journal transaction.
  bool needs_data_sync_ = false;
  bool left_out_ = false;
  bool probing_ = false;
  bool journal_fails_ = false;
  bool sealed_ = false;
  bool closed_ = false;
  bool held_back_ = false;
  bool woken_ = false;
  DiskUsage usage_;
  std::condition_variable batch_ready_;
  // `write_done_` is signalled when a region's write or a journal transaction completes.
  std::condition_variable write_done_;

  // The queue is declared last so that it is destroyed first: its threads use the other members.
  const std::unique_ptr<DiskQueue> queue_;
};

}  // namespace kvstore
