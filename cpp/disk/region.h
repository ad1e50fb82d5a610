// The records of one region of a disk: its blocks, and the gaps between them. It does no I/O.
// Threads: the mutex of the disk (regions.h) guards all of it.
#pragma once

#include <memory>
#include <optional>
#include <set>
#include <string>
#include <vector>

#include "disk/disk_queue.h"
#include "disk/region_table.h"

namespace kvstore {

// The record of a block. Its checksums and then its text are in the region's `tails`.
struct DiskPlace {
  // A block can be read unless it is gone, and a use makes it retained again.
  enum class Fate : uint8_t {
    kGone,
    kRetained,  // The block stays when its region is reused.
    kVictim,    // The block goes when its region is reused.
    kLeaving    // The region is being reused, and the journal is told to forget the block.
  };
  bool live() const { return fate != Fate::kGone; }
  uint32_t disk_bytes() const { return static_cast<uint32_t>(disk_aligned(length)); }

  BlockKey key;
  const std::string* space = nullptr;
  Stamp used = 0;
  uint64_t generation = 0;  // The region had this life when the block came.
  uint64_t part_bytes = 0;
  uint32_t version = 0, length = 0, offset = 0;
  uint32_t tail = 0, num_parts = 0, text_bytes = 0;
  uint32_t heap_index = 0;  // ReuseOrder finds a retained block by it.
  uint8_t replicas = 1;
  bool kept : 1 = false;
  bool touched : 1 = false;  // The block was used after it came.
  Fate fate = Fate::kGone;
  EvictionClass eviction_class = EvictionClass::kUnclassified;
};

struct DiskRegion {
  enum class State : uint8_t {
    kReady,    // Its gaps may be filled.
    kFilling,  // New blocks are gathered in `memory`.
    kWriting,
    kKept,    // All its blocks are on the disk.
    kLost,    // The new blocks could not be written.
    kLeaving  // Its victims go once the journal has forgotten them.
  };
  struct Range {
    uint32_t bytes = 0, offset = 0;
    auto operator<=>(const Range&) const = default;
  };
  using Gaps = std::set<Range>;  // The smallest gap is the first.

  static size_t tail_bytes(const BlockRecord& record) {
    return record.parts.size() * sizeof(uint32_t) + record.text.size();
  }
  // Returns how many bytes of these gaps blocks of this size can fill.
  static uint64_t usable_bytes(const Gaps& gaps, uint64_t block_bytes);

  uint64_t retained_bytes() const;
  // Returns the gaps that the region has now, or will have once its victims are gone.
  Gaps find_gaps(uint64_t region_bytes, bool without_victims) const;
  void drop_unused_tails();
  // Takes room from the smallest gap that has it, and returns the new block's position.
  std::optional<uint32_t> reserve(uint64_t bytes);
  void add(uint32_t position, const BlockRecord& record);  // It may throw bad_alloc.
  bool is_written(const DiskPlace& place) const { return place.generation <= written_generation; }
  bool is_buffered(const DiskPlace& place) const {
    return memory != nullptr && (!is_written(place) || packed_for != 0);
  }
  bool loses(const DiskPlace& place) const {
    return place.fate == DiskPlace::Fate::kLeaving ||
           (state == State::kLost && place.live() && is_buffered(place));
  }
  BlockRecord record(const DiskPlace& place, bool with_parts) const;
  RegionTable table(bool with_parts) const;  // It has the blocks that a restart is to find.

  State state = State::kReady;
  uint64_t generation = 0;  // Each filling begins a new life.
  uint64_t written_generation =
      0;              // The disk has the blocks up to this life, which the journal names.
  uint32_t live = 0;  // blocks
  std::vector<DiskPlace> places;
  // One allocation for all blocks: a new thread's heap grows by a system call for each 4 KiB.
  std::string tails;
  uint64_t protected_until = 0;  // in lives
  bool uses_changed = false;     // since the journal was told
  bool has_spared = false;       // The journal has forgotten a block that stays after all.

  // These hold while the region is leaving or ready.
  uint64_t forgotten_by = 0;  // The journal's transaction of this number forgets the victims.
  uint64_t room_bytes = 0;    // New blocks will find about this much room.
  uint64_t packed_for = 0;    // A block of this size needs the region packed (regions_packing.cc).

  // These hold while the region is filled and written.
  std::shared_ptr<DiskMemory> memory;  // New blocks have the same offsets here as on the disk.
  Gaps gaps;
  std::vector<Range> unwritten;  // Adjacent blocks share one range.
  uint32_t next_position = 0;    // No earlier position is given to a new block.
  uint32_t open = 0;             // blocks that are reserved, and neither committed nor aborted yet
};

}  // namespace kvstore
