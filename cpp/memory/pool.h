// Slots in a segment: who has which memory. Knows sizes and frames, nothing of keys.
//
// Life of a frame:
//   1. add_frames(): populated, free.
//   2. *cut* into equal cells: for one class of small blocks, each in a cell; or for large blocks,
//      each in as many cells as it needs, wherever they are.
//   3. When none of its cells is in use it is idle; it keeps its slots for the next blocks of their
//      size until another size needs the room. Then it is broken back into a free frame.
// Life of a slot: take() → granted → commit() → committed → free(), or granted → free(). A freed
//   slot keeps its shape on the free list of its size. Generations only grow: odd while granted or
//   free, even while committed.
//
// Threads: every method takes the pool's mutex, which is the innermost lock. Owns no memory but its
//   tables.
// Invariant: each cell of each cut frame belongs to one slot, or to none yet (audit()). Large
//   blocks cannot fragment the pool: any free cells will do, side by side where there are such.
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

// Size classes of small blocks by cells per frame: {8..15} x 2^k from 16 on, eight per power of
// two, so that many sizes share few classes and a cell wastes at most a ninth. Above 128 KiB a
// block has a list of cells of 8 KiB: a class would waste up to half.
using SizeClass = uint8_t;
inline constexpr SizeClass kNumClasses = 89;
inline constexpr SizeClass kLargeClass = kNumClasses;

uint32_t cells_per_frame(SizeClass size_class);
uint64_t cell_bytes(SizeClass size_class);

// What a block of some length needs.
struct Shape {
  SizeClass size_class = kLargeClass;
  uint32_t cells = 1;
  auto operator<=>(const Shape&) const = default;
};
Shape shape_of(uint64_t bytes);
Shape shape_in(SizeClass size_class, uint64_t bytes);  // of a block in a slot of that class
uint64_t shape_bytes(const Shape& shape);
// How many slots of a shape empty frames hold, and how many frames so many slots need.
uint64_t slots_in(uint64_t frames, const Shape& shape);
uint64_t frames_for(uint64_t slots, const Shape& shape);

// Which table entry a committed slot belongs to: a stripe's number, and kEntryBits of an id in it.
using EntryRef = uint32_t;
inline constexpr EntryRef kNoEntry = UINT32_MAX;
inline constexpr unsigned kEntryBits = 24;
inline constexpr uint32_t kEntryMask = (1U << kEntryBits) - 1;

struct PoolUsage {
  uint64_t capacity_bytes = 0;  // populated frames
  uint64_t free_bytes = 0;      // free frames and free slots
  uint64_t taken_bytes = 0;     // granted and committed slots, by their shape
  uint32_t free_frames = 0;
  uint32_t largest_free_run = 0;  // frames
  uint64_t slots = 0;             // granted or committed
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
  // A slot for `bytes`, out of free memory of any shape; empty if that does not suffice. Where many
  // classes have begun a frame each, a further one borrows large cells for its first blocks.
  std::optional<Taken> take(uint64_t bytes);
  // Takes a slot for each length until one finds no room. `use` runs under the pool's lock.
  void take_each(std::span<const uint64_t> lengths, const std::function<void(size_t, Taken)>& use);
  std::optional<Taken> take_in(SizeClass size_class, uint64_t bytes);
  // REQUIRES: granted. Fills in the header, makes the generation even, and returns the slot's class.
  SizeClass commit(SlotId slot, const BlockKey& key, uint64_t length, uint32_t content_id,
                   EntryRef entry);
  // Granted or committed → free.
  void free(SlotId slot);

  // REQUIRES: granted or committed until this returns.
  Extents extents(SlotId slot, uint64_t length) const;
  // Slots of `shape` that take() could hand out without any eviction, counted up to `most`.
  uint64_t free_slots(const Shape& shape, uint64_t most) const;

  // A slot in one frame. Eviction frees a frame by evicting all its occupants.
  struct Occupant {
    SlotId slot;
    EntryRef entry;  // kNoEntry: granted, nobody may evict it
  };
  std::vector<Occupant> occupants(uint32_t frame) const;
  // Where the slot is, or was: it may have been given away since the caller learnt of it.
  std::vector<uint32_t> frames_of(SlotId slot) const;

  // ---- a pool that outlives its process (pool_adoption.cc)
  struct Place {
    SizeClass size_class = kLargeClass;
    uint64_t length = 0;
    Extents extents;
  };
  Place place_of(SlotId slot, uint64_t length) const;  // REQUIRES: granted or committed
  // Grants the slot at this place; nothing if that is no slot's, or is taken.
  // REQUIRES: nothing but adopt() has taken a slot yet.
  std::optional<SlotId> adopt(const Place& place);

  // ---- compaction (pool_compaction.cc)
  // The free memory of each class in frames that have blocks. No other class can use it.
  using Holes = std::array<uint64_t, kLargeClass + 1>;
  Holes holes() const;
  std::vector<uint32_t> frames_with_holes(SizeClass size_class) const;  // a few, the emptiest first
  // Grants all that is free in a frame of that class, so that take_in() gives memory elsewhere.
  std::vector<SlotId> take_holes(uint32_t frame, SizeClass size_class);

  uint32_t num_frames() const { return static_cast<uint32_t>(frames_.size()); }
  uint32_t free_frames() const;  // whole ones
  uint64_t taken_bytes() const;
  uint64_t capacity_bytes() const;
  PoolUsage usage() const;
  // Walks everything; a description of the first contradiction, or empty.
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
    uint32_t num_owned = 0;           // cells inside slots; of small ones the first so many
    uint32_t num_taken = 0;           // cells inside granted or committed slots
    std::unique_ptr<SlotId[]> cells;  // the slot each belongs to, or kNoSlot
    Neighbours idle;
    Neighbours open;
  };
  // Frames, each on it at most once; `links` is its place in them.
  struct FrameList {
    Neighbours Frame::*links;
    uint32_t head = UINT32_MAX;
    uint32_t size = 0;
  };
  struct Slot {
    SlotId previous = kNoSlot;  // free list
    SlotId next = kNoSlot;
    EntryRef entry = kNoEntry;
    SlotState state = SlotState::kVacant;
    SizeClass size_class = kLargeClass;
  };
  static_assert(sizeof(Slot) == 16);
  struct LargeSlot {
    uint32_t cells = 0;
    Extents extents;                   // neighbours joined
    SizeClass borrower = kLargeClass;  // the class of the block that has it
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

  bool borrows(SizeClass size_class) const;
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
  uint32_t give_run(uint32_t frame, uint32_t most, SlotId slot, LargeSlot* large);
  uint64_t free_cells() const;
  void break_frame(uint32_t frame);
  void break_large(SlotId slot);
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
  // Guarded by mutex_ from here on.
  std::vector<Frame> frames_;
  std::vector<uint64_t> free_bits_;  // one bit a free frame
  uint32_t num_free_frames_ = 0;
  uint32_t num_populated_ = 0;
  size_t free_hint_ = 0;          // word to start looking in
  FrameList idle_{&Frame::idle};  // cut frames with no cell taken
  uint32_t num_idle_of_[kNumClasses + 1] = {};
  FrameList open_{&Frame::open};  // cut for large slots, with cells that belong to none
  uint64_t num_open_cells_ = 0;
  uint64_t num_kept_cells_ = 0;  // in free large slots
  std::vector<Slot> slots_;
  std::vector<SlotId> vacant_slots_;
  FreeList free_small_[kNumClasses];
  uint32_t carving_[kNumClasses];            // the frame of each class with uncarved cells, if any
  std::map<uint32_t, FreeList> free_large_;  // by cells
  std::unordered_map<SlotId, LargeSlot> large_;
  uint64_t num_borrowed_[kLargeClass + 1] = {};  // large cells, by the class of their block
  uint64_t taken_bytes_ = 0;
  uint64_t num_taken_ = 0;
};

}  // namespace kvstore
