// Pool is the allocator for a node's DRAM. It divides the node's shared memory into 2 MiB frames,
// and makes one allocation (a "slot") per block. It knows block sizes, but cannot look up keys.
//
// A 2 MiB frame is in one of three states:
//   1. Free: it belongs to no size class.
//   2. Cut: it is divided into equal cells, like a slab. A small block takes one cell, and a large
//      block takes many.
//   3. Idle: it is still divided, but empty. Another size class may reclaim it.
//
// take() allocates a slot, commit() marks its block as fully written, and free() puts the slot on
// the free list for its size.
//
// Each allocation has a generation counter, as in a seqlock. An even value means that the memory
// holds a fully written block. At all other times the value is odd.
//
// Threads: the class is thread-safe. Its mutex is the innermost lock.
// Ownership: the pool owns only its tables. The Segment owns the memory.
// Invariants: allocations never overlap, which audit() checks.
#pragma once

#include <array>
#include <cstdint>
#include <functional>
#include <map>
#include <memory>
#include <mutex>
#include <optional>
#include <string>
#include <unordered_map>
#include <utility>
#include <vector>

#include "memory/segment.h"
#include "values/types.h"

namespace kvstore {

using SlotId = uint32_t;
inline constexpr SlotId kNoSlot = UINT32_MAX;
inline constexpr uint32_t kNoFrame = UINT32_MAX;
inline constexpr uint32_t kSlotsPerFrameMax = 32768;

// A block of up to 128 KiB takes one fixed-size cell, as in a slab allocator. Cell sizes are
// multiples of 64 bytes, with eight sizes per power of two. Except for tiny blocks, padding wastes
// at most about 11%.
//
// A block larger than 128 KiB is split into 8 KiB cells, which wastes little memory. The cells can
// be anywhere in the pool, so fragmentation is not a problem.
using SizeClass = uint8_t;
inline constexpr SizeClass kNumClasses = 89;
inline constexpr SizeClass kLargeClass = kNumClasses;

constexpr uint32_t cells_per_frame(SizeClass size_class) {
  if (size_class == kLargeClass) return 256;
  return (8U + size_class % 8U) << (size_class / 8U + 1);
}
uint64_t cell_bytes(SizeClass size_class);

// A Shape is the size of a block's allocation, given as a number of fixed-size cells.
struct Shape {
  SizeClass size_class = kLargeClass;
  uint32_t cells = 1;
  auto operator<=>(const Shape&) const = default;
};
Shape shape_of(uint64_t bytes);
// Returns how many cells of `size_class` are needed to hold `bytes`, as a Shape.
Shape shape_in(SizeClass size_class, uint64_t bytes);
uint64_t shape_bytes(const Shape& shape);
// Returns how many blocks of the given size fit into `frames` * 2 MiB of empty memory.
uint64_t slots_in(uint64_t frames, const Shape& shape);
// Returns how many 2 MiB frames are needed to hold `slots` blocks of the given size.
uint64_t frames_for(uint64_t slots, const Shape& shape);

// An EntryRef identifies an entry in the node's block table, which has 64 partitions. The high bits
// select the partition, and the low kEntryBits bits are the index within it.
using EntryRef = uint32_t;
inline constexpr EntryRef kNoEntry = UINT32_MAX;
inline constexpr unsigned kEntryBits = 24;
inline constexpr uint32_t kEntryMask = (1U << kEntryBits) - 1;

struct PoolUsage {
  uint64_t capacity_bytes = 0;  // `capacity_bytes` excludes memory that is not faulted in yet.
  uint64_t free_bytes = 0;      // `free_bytes` includes the gaps in partly used slabs.
  uint64_t taken_bytes = 0;     // `taken_bytes` is the allocated memory, including padding.
  uint32_t free_frames = 0;
  // `largest_free_run` is the length of the longest contiguous free range, in 2 MiB frames.
  uint32_t largest_free_run = 0;
  // `slots` counts the allocations, including those whose block is still being written.
  uint64_t slots = 0;
};

class Pool {
 public:
  explicit Pool(Segment& segment);
  Pool(const Pool&) = delete;
  Pool& operator=(const Pool&) = delete;

  void add_frames(uint32_t first, uint32_t count);

  struct Taken {
    SlotId slot = kNoSlot;
    uint64_t generation = 0;
    Extents extents;
  };
  // Allocates a slot for `bytes`, or returns nullopt if there is not enough free memory.
  std::optional<Taken> take(uint64_t bytes);
  // Allocates a slot for each length, and stops at the first failure. Each slot is passed to the
  // `use` callback, which runs under the pool's lock.
  void take_each(std::span<const uint64_t> lengths, const std::function<void(size_t, Taken)>& use);
  std::optional<Taken> take_in(SizeClass size_class, uint64_t bytes);
  // Marks the block in `slot` as fully written, and fills in its header. Returns its size class.
  // REQUIRES: the slot is allocated, and not committed yet.
  SizeClass commit(SlotId slot, const BlockKey& key, uint64_t length, uint32_t content_id,
                   EntryRef entry);
  // REQUIRES: the slot is allocated. It need not be committed.
  void free(SlotId slot);

  // Returns the memory ranges that hold the first `length` bytes of the block in `slot`.
  // REQUIRES: the slot stays allocated during the call.
  Extents extents(SlotId slot, uint64_t length) const;
  // Returns how many more blocks of the given size fit without eviction, up to `most`.
  uint64_t free_slots(const Shape& shape, uint64_t most) const;

  // An Occupant is a block that must be evicted to free a given 2 MiB frame.
  struct Occupant {
    SlotId slot;
    // `entry` is kNoEntry while the block is being written. Such a block cannot be evicted.
    EntryRef entry;
  };
  std::vector<Occupant> occupants(uint32_t frame) const;
  // Returns the 2 MiB frames that hold the block in `slot`. The result is only a hint, because
  // another thread may have freed the block in the meantime.
  std::vector<uint32_t> frames_of(SlotId slot) const;

  // ---- warm restart (pool_adoption.cc)
  struct Place {
    SizeClass size_class = kLargeClass;
    uint64_t length = 0;
    Extents extents;
  };
  // Returns the slot's location, which the next process passes to adopt() in a warm restart.
  // REQUIRES: the slot is allocated.
  Place place_of(SlotId slot, uint64_t length) const;
  // Takes over a block that the previous process left in memory before a warm restart. Returns its
  // slot, or nullopt if `place` is invalid or already in use.
  // REQUIRES: all slots so far were allocated by adopt().
  std::optional<SlotId> adopt(const Place& place);

  // ---- compaction (pool_compaction.cc)
  // This array holds the number of free bytes in each size class's partly used slabs. No other size
  // class can use those bytes.
  using Holes = std::array<uint64_t, kLargeClass + 1>;
  Holes holes() const;
  // Returns candidates for compaction: a few partly used 2 MiB frames, emptiest first.
  std::vector<uint32_t> frames_with_holes(SizeClass size_class) const;
  // Keeps new blocks out of a 2 MiB frame during compaction. It fills the frame's free space with
  // dummy allocations, and returns them.
  std::vector<SlotId> take_holes(uint32_t frame, SizeClass size_class);

  uint32_t num_frames() const { return static_cast<uint32_t>(frames_.size()); }
  uint32_t free_frames() const;  // Returns how many 2 MiB frames belong to no size class.
  uint64_t taken_bytes() const;
  uint64_t capacity_bytes() const;
  PoolUsage usage() const;
  // Checks all invariants. Describes the first violation, or returns an empty string.
  std::string audit() const;

 private:
  enum class FrameKind : uint8_t { kAbsent, kFree, kCut };
  enum class SlotState : uint8_t { kVacant, kFree, kGranted, kCommitted };
  struct Neighbours {
    uint32_t previous = UINT32_MAX;
    uint32_t next = UINT32_MAX;
  };
  struct Frame {
    FrameKind kind = FrameKind::kAbsent;
    SizeClass size_class = kLargeClass;
    // `num_taken` is the number of cells in use in this frame. `num_owned` is that number plus the
    // cells on a free list.
    uint32_t num_owned = 0;
    uint32_t num_taken = 0;
    // A 2 MiB frame is divided into equal cells. cells[i] is the allocation that owns cell i, or
    // kNoSlot.
    std::unique_ptr<SlotId[]> cells;
    Neighbours idle;
    Neighbours open;
  };
  // FrameList is an intrusive doubly linked list of frames. `links` says which field of Frame
  // stores the previous and next frame.
  struct FrameList {
    Neighbours Frame::* links;
    uint32_t head = UINT32_MAX;
    uint32_t size = 0;
  };
  struct Slot {
    SlotId previous = kNoSlot;  // `previous` and `next` link the slot into a free list.
    SlotId next = kNoSlot;
    EntryRef entry = kNoEntry;
    SlotState state = SlotState::kVacant;
    SizeClass size_class = kLargeClass;
  };
  static_assert(sizeof(Slot) == 16);
  struct LargeSlot {
    uint32_t cells = 0;
    Extents extents;  // `extents` lists the block's memory ranges. Adjacent ranges are merged.
    // A small block is sometimes stored in memory meant for large blocks. `borrower` is the size
    // class that the block would normally use.
    SizeClass borrower = kLargeClass;
  };
  struct FreeList {
    SlotId head = kNoSlot;
    uint64_t size = 0;
  };
  SlotId new_slot();
  void drop_slot(SlotId slot);
  void push_free(FreeList& list, SlotId slot);
  void unlink_free(FreeList& list, SlotId slot);
  SlotId pop_free(FreeList& list);

  bool should_use_large_cells(SizeClass size_class) const;
  std::optional<SlotId> take_slot(const Shape& shape, SizeClass own);
  Taken grant(SlotId slot, uint64_t bytes);
  bool open_for(uint64_t frame, SizeClass size_class) const;
  std::optional<SlotId> adopt_small(const Place& place);
  std::optional<SlotId> adopt_large(const Place& place);
  SlotId carve(SizeClass size_class);
  std::optional<Taken> take_locked(uint64_t bytes);
  std::optional<SlotId> take_small(SizeClass size_class);
  std::optional<SlotId> take_large(uint32_t cells);
  std::vector<uint32_t> collect_frames(uint32_t count);
  std::optional<uint32_t> take_frame();
  void mark_frame_free(uint32_t frame);
  void mark_frame_taken(uint32_t frame);
  void cut(uint32_t frame, SizeClass size_class);
  uint32_t allocate_adjacent_cells(uint32_t frame, uint32_t most, SlotId slot, LargeSlot* large);
  uint64_t free_cells() const;
  void reclaim_frame(uint32_t frame);
  void destroy_large_slot(SlotId slot);
  void unlist_large(SlotId slot);
  void count_taken(uint32_t frame, uint32_t cells, bool taken);
  void count_taken(const LargeSlot& large, bool taken);
  void link(FrameList& list, uint32_t frame);
  void unlink(FrameList& list, uint32_t frame);
  uint32_t frame_of(SlotId slot) const;
  uint64_t slot_bytes(SlotId slot) const;
  Extents first_extents(SlotId slot, uint64_t length) const;
  std::string audit_frame(uint32_t frame) const;
  std::string audit_large(SlotId slot, const LargeSlot& large) const;

  Segment& segment_;
  mutable std::mutex mutex_;
  // mutex_ guards the members below.
  std::vector<Frame> frames_;
  std::vector<uint64_t> free_bits_;  // This bitmap has a set bit for each free 2 MiB frame.
  uint32_t num_free_frames_ = 0;
  uint32_t num_populated_ = 0;
  size_t free_hint_ = 0;  // The search for free memory starts at free_bits_[free_hint_].
  // `idle_` lists the 2 MiB frames that are empty, but still assigned to a size class.
  FrameList idle_{&Frame::idle};
  uint32_t num_idle_of_[kNumClasses + 1] = {};
  // These 2 MiB frames hold large blocks, and have space left.
  FrameList open_{&Frame::open};
  uint64_t num_open_cells_ = 0;
  // When a large block is freed, its allocation is kept for reuse. `num_free_list_cells_` is the
  // total size of those allocations, in units of 8 KiB.
  uint64_t num_free_list_cells_ = 0;
  std::vector<Slot> slots_;
  std::vector<SlotId> vacant_slots_;
  FreeList free_small_[kNumClasses];
  // carving_[c] is the 2 MiB frame that size class c is currently filling, or kNoFrame.
  uint32_t carving_[kNumClasses];
  // Large blocks have one free list per size. The map's key is the size in units of 8 KiB.
  std::map<uint32_t, FreeList> free_large_;
  std::unordered_map<SlotId, LargeSlot> large_;
  // A small block is sometimes stored in memory meant for large blocks. num_borrowed_[c] is how
  // much of that memory size class c uses, in units of 8 KiB.
  uint64_t num_borrowed_[kLargeClass + 1] = {};
  uint64_t taken_bytes_ = 0;
  uint64_t num_taken_ = 0;
};

}  // namespace kvstore
