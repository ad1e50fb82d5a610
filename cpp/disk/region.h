// DiskRegion tracks the blocks in one region of a disk, and the gaps between them. A region is the
// unit in which the SSD tier writes and reuses space. This file does no I/O.
// Threads: callers must hold the disk's mutex (regions.h).
#pragma once

#include <memory>
#include <optional>
#include <set>
#include <string>
#include <vector>

#include "disk/disk_queue.h"
#include "disk/region_table.h"

namespace kvstore {

// DiskPlace is the in-memory record of a block on disk. Its string key is stored separately, in
// DiskRegion::tails.
struct DiskPlace {
  // This enum tracks a block's progress towards eviction. In every state except kGone, the block
  // can still be read, and an access cancels the eviction.
  enum class Fate : uint8_t {
    kGone,
    kRetained,  // The block has not been chosen for eviction.
    kVictim,    // The block has been chosen for eviction, but stays until its space is needed.
    kLeaving    // The block's eviction is being written to the journal.
  };
  bool live() const { return fate != Fate::kGone; }
  uint32_t disk_bytes() const { return static_cast<uint32_t>(disk_aligned(length)); }

  BlockKey key;
  const std::string* space = nullptr;
  Stamp used = 0;
  // `generation` is the value that DiskRegion::generation had when this block was added.
  uint64_t generation = 0;
  uint64_t part_bytes = 0;
  uint32_t version = 0, length = 0, offset = 0;
  uint32_t tail = 0, text_bytes = 0;
  ChecksumSummary checksums{};
  // `split` is 0 for a whole block. For a fragment, it is the block's number in SplitBlocks.
  uint32_t split = 0;
  // `heap_index` is the block's index in its LRU heap (reuse_order.h). The index is valid only
  // while `fate` is kRetained.
  uint32_t heap_index = 0;
  uint8_t replicas = 1;
  bool kept : 1 = false;
  bool touched : 1 = false;  // `touched` is true if the block has been accessed since it was added.
  Fate fate = Fate::kGone;
  EvictionClass eviction_class = EvictionClass::kUnclassified;
};

struct DiskRegion {
  enum class State : uint8_t {
    kReady,    // The region's gaps are available for new blocks.
    kFilling,  // New blocks are being collected in the region's write buffer.
    kWriting,
    kKept,  // All of the region's blocks are on disk.
    kLost,  // Writing the region to disk has failed.
    // Blocks are being evicted from the region. Their space can be reused once the journal has
    // recorded the eviction.
    kLeaving
  };
  struct Range {
    uint32_t bytes = 0, offset = 0;
    auto operator<=>(const Range&) const = default;
  };
  using Gaps = std::set<Range>;  // Gaps are sorted by size, smallest first.
  struct Write {
    uint32_t bytes = 0, offset = 0;
    uint64_t in_buffer = 0;  // The bytes start at this offset of the write buffer.
  };

  // Returns how many bytes of the gaps can be filled with whole blocks of `block_bytes`.
  static uint64_t usable_bytes(const Gaps& gaps, uint64_t block_bytes);

  uint64_t bytes_of(DiskPlace::Fate fate) const;
  // Returns the region's free ranges. If `without_victims` is true, blocks that await eviction are
  // treated as free space.
  Gaps find_gaps(uint64_t region_bytes, bool without_victims) const;
  // Drops the string keys of erased blocks, and allocates what `count` calls of reserve() need.
  void prepare(size_t count);
  // Reserves space in the smallest gap that fits, and returns the new block's index in `places`.
  // A fragment names its offset in the write buffer.
  std::optional<uint32_t> reserve(uint64_t bytes, std::optional<uint64_t> in_buffer = {});
  // May throw bad_alloc if the block has a string key.
  void add(uint32_t position, const BlockRecord& record);
  bool is_written(const DiskPlace& place) const { return place.generation <= written_generation; }
  bool is_buffered(const DiskPlace& place) const {
    return memory != nullptr && (!is_written(place) || packed_for != 0);
  }
  bool loses(const DiskPlace& place) const {
    return place.fate == DiskPlace::Fate::kLeaving ||
           (state == State::kLost && place.live() && is_buffered(place));
  }
  BlockRecord record(const DiskPlace& place) const;
  RegionTable table() const;  // Lists the blocks that a restart should restore.

  State state = State::kReady;
  uint64_t generation = 0;  // `generation` increases each time the region is reused for new blocks.
  // `written_generation` is the value that `generation` had at the region's last successful write.
  uint64_t written_generation = 0;
  uint64_t damaged_in = 0;  // A block last failed its checksum in this spell of damage.
  uint32_t live = 0;        // `live` counts the region's readable blocks.
  std::vector<DiskPlace> places;
  // `tails` holds the string keys of all blocks in the region. A separate allocation
  // per block would be much slower, because malloc would grow the heap in 4 KiB steps.
  std::string tails;
  // A region can be protected from eviction for a while. The protection ends when
  // DisksCommon::last_generation reaches `protected_until`.
  uint64_t protected_until = 0;
  // If true, some block's metadata (such as its last-access time) has changed since it was saved in
  // the journal.
  bool metadata_changed = false;
  // If true, a block's eviction was cancelled after the block had been removed from the journal.
  // The block must be added back to the journal.
  bool has_spared = false;

  // An eviction must be saved in the journal before any block is erased. `forgotten_by` is the
  // number of the journal transaction to wait for.
  uint64_t forgotten_by = 0;
  // While the region waits to be reused, `room_bytes` estimates its space for new blocks.
  uint64_t room_bytes = 0;
  // A region is compacted when its gaps are all too small for a new block. During compaction,
  // `packed_for` is the new block's size. Otherwise it is 0.
  uint64_t packed_for = 0;

  // `memory` is the write buffer. It has the same layout as the region on disk, unless it holds a
  // split block. It exists only in the states kFilling, kWriting and kLost.
  std::shared_ptr<DiskMemory> memory;
  uint64_t buffer_bytes = 0;  // This much of the buffer is the region's own.
  Gaps gaps;
  // `unwritten` lists the byte ranges of the write buffer that still have to be written to disk.
  std::vector<Write> unwritten;
  // The search for an unused element of `places` starts at this index.
  uint32_t next_position = 0;
  // `open` counts the blocks that are reserved but not yet committed or aborted.
  uint32_t open = 0;
};

}  // namespace kvstore
