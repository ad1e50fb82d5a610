#include "memory/pool.h"

#include <algorithm>
#include <array>
#include <bit>
#include <cassert>
#include <cstdio>
#include <cstdlib>
#include <new>

namespace kvstore {
namespace {

// Aborts if a pool invariant is broken, because continuing could give the same memory to two
// owners.
void require_in_pool(bool holds, const char* rule) {
  if (holds) return;
  fprintf(stderr, "kvstore: pool invariant broken: %s\n", rule);
  abort();
}

// Splits the memory ranges at 2 MiB frame boundaries, and calls the `use` callback for each part.
template <class Use>
void for_each_run(const Extents& extents, Use&& use) {
  for (const Extent& extent : extents) {
    for (uint64_t at = extent.offset, end = at + extent.bytes; at < end;) {
      const uint64_t stop = std::min(end, (at / kFrameBytes + 1) * kFrameBytes);
      use(static_cast<uint32_t>(at / kFrameBytes),
          static_cast<uint32_t>(at % kFrameBytes / cell_bytes(kLargeClass)),
          static_cast<uint32_t>((stop - at) / cell_bytes(kLargeClass)));
      at = stop;
    }
  }
}

// A put looks up dozens of cell sizes for each block, and a division for each would be slow.
constexpr auto kCellBytes = [] {
  std::array<uint32_t, kLargeClass + 1> bytes{};
  for (SizeClass each = 0; each <= kLargeClass; ++each)
    bytes[each] = kFrameBytes / cells_per_frame(each) / kSlotAlign * kSlotAlign;
  return bytes;
}();

}  // namespace

uint64_t cell_bytes(SizeClass size_class) { return kCellBytes[size_class]; }

Shape shape_in(SizeClass size_class, uint64_t bytes) {
  if (size_class != kLargeClass) return {size_class, 1};
  const uint64_t each = cell_bytes(kLargeClass);
  return {kLargeClass, static_cast<uint32_t>((bytes + each - 1) / each)};
}

Shape shape_of(uint64_t bytes) {
  if (bytes > cell_bytes(0)) return shape_in(kLargeClass, bytes);
  // This binary search finds the smallest cell size that fits the block. Cell sizes decrease as the
  // class number increases.
  SizeClass best = 0;
  SizeClass high = kNumClasses;
  while (best + 1 < high) {
    const SizeClass middle = static_cast<SizeClass>((best + high) / 2);
    (cell_bytes(middle) >= bytes ? best : high) = middle;
  }
  return {best, 1};
}

uint64_t shape_bytes(const Shape& shape) { return shape.cells * cell_bytes(shape.size_class); }

uint64_t slots_in(uint64_t frames, const Shape& shape) {
  return frames * cells_per_frame(shape.size_class) / shape.cells;
}

uint64_t frames_for(uint64_t slots, const Shape& shape) {
  const uint64_t cells = cells_per_frame(shape.size_class);
  return (slots * shape.cells + cells - 1) / cells;
}

Pool::Pool(Segment& segment) : segment_(segment), frames_(segment.num_frames()) {
  free_bits_.resize((frames_.size() + 63) / 64);
  std::fill(std::begin(carving_), std::end(carving_), kNoFrame);
}

void Pool::add_frames(uint32_t first, uint32_t count) {
  const std::lock_guard lock(mutex_);
  for (uint32_t frame = first; frame < first + count; ++frame) {
    require_in_pool(frames_[frame].kind == FrameKind::kAbsent, "a frame is added once");
    mark_frame_free(frame);
  }
  num_populated_ += count;
}

// ---- slot ids and free lists -------------------------------------------------------------------

SlotId Pool::new_slot() {
  SlotId slot;
  if (!vacant_slots_.empty()) {
    slot = vacant_slots_.back();
    vacant_slots_.pop_back();
  } else {
    require_in_pool(slots_.size() < segment_.slots_max(), "headers suffice for the smallest slots");
    slot = static_cast<SlotId>(slots_.size());
    vacant_slots_.reserve(std::bit_ceil(slots_.size() + 1));  // So drop_slot() never allocates.
    slots_.emplace_back();
    segment_.header(slot).generation.store(1, std::memory_order_relaxed);
  }
  slots_[slot] = Slot{};
  slots_[slot].state = SlotState::kFree;
  return slot;
}

void Pool::drop_slot(SlotId slot) {
  slots_[slot].state = SlotState::kVacant;
  vacant_slots_.push_back(slot);
}

void Pool::push_free(FreeList& list, SlotId slot) {
  slots_[slot].previous = kNoSlot;
  slots_[slot].next = list.head;
  if (list.head != kNoSlot) slots_[list.head].previous = slot;
  list.head = slot;
  ++list.size;
}

void Pool::unlink_free(FreeList& list, SlotId slot) {
  const Slot& record = slots_[slot];
  if (record.previous != kNoSlot) slots_[record.previous].next = record.next;
  if (record.next != kNoSlot) slots_[record.next].previous = record.previous;
  if (list.head == slot) list.head = record.next;
  --list.size;
}

SlotId Pool::pop_free(FreeList& list) {
  const SlotId slot = list.head;
  unlink_free(list, slot);
  return slot;
}

// ---- frames ------------------------------------------------------------------------------------

void Pool::mark_frame_free(uint32_t frame) {
  frames_[frame] = Frame{};
  frames_[frame].kind = FrameKind::kFree;
  free_bits_[frame / 64] |= uint64_t{1} << (frame % 64);
  free_hint_ = std::min(free_hint_, size_t{frame / 64});
  ++num_free_frames_;
}

void Pool::mark_frame_taken(uint32_t frame) {
  free_bits_[frame / 64] &= ~(uint64_t{1} << (frame % 64));
  --num_free_frames_;
}

// Allocates a 2 MiB frame. It prefers a free frame, but can take an empty one from another size
// class.
// REQUIRES: the requesting size class is out of space.
std::optional<uint32_t> Pool::take_frame() {
  if (num_free_frames_ == 0) {
    if (idle_.size == 0) return std::nullopt;
    reclaim_frame(idle_.head);
  }
  while (free_bits_[free_hint_] == 0) ++free_hint_;
  const uint32_t frame = static_cast<uint32_t>(
      free_hint_ * 64 + static_cast<size_t>(std::countr_zero(free_bits_[free_hint_])));
  free_bits_[free_hint_] &= free_bits_[free_hint_] - 1;
  --num_free_frames_;
  return frame;
}

void Pool::cut(uint32_t frame, SizeClass size_class) {
  const uint32_t cells = cells_per_frame(size_class);
  Frame& record = frames_[frame];
  record.cells = std::make_unique<SlotId[]>(cells);
  record.kind = FrameKind::kCut;
  record.size_class = size_class;
  std::fill_n(record.cells.get(), cells, kNoSlot);
  link(idle_, frame);
  ++num_idle_of_[size_class];
  if (size_class != kLargeClass) return;
  link(open_, frame);
  num_open_cells_ += cells;
}

// Takes `count` free 2 MiB frames, consecutive ones if possible.
// REQUIRES: num_free_frames_ >= count.
std::vector<uint32_t> Pool::collect_frames(uint32_t count) {
  std::vector<uint32_t> found;
  found.reserve(count);
  for (uint32_t frame = static_cast<uint32_t>(free_hint_ * 64);
       frame < frames_.size() && found.size() < count; ++frame) {
    if (frame % 64 == 0 && free_bits_[frame / 64] == 0) {
      found.clear();
      frame += 63;
    } else if (frames_[frame].kind == FrameKind::kFree) {
      found.push_back(frame);
    } else {
      found.clear();
    }
  }
  // No contiguous free range is long enough, so take free 2 MiB frames from anywhere in the pool.
  if (found.size() < count) {
    found.clear();
    for (uint32_t frame = 0; found.size() < count; ++frame) {
      if (frames_[frame].kind == FrameKind::kFree) found.push_back(frame);
    }
  }
  for (const uint32_t frame : found) mark_frame_taken(frame);
  return found;
}

void Pool::link(FrameList& list, uint32_t frame) {
  frames_[frame].*list.links = {kNoFrame, list.head};
  if (list.head != kNoFrame) (frames_[list.head].*list.links).previous = frame;
  list.head = frame;
  ++list.size;
}

void Pool::unlink(FrameList& list, uint32_t frame) {
  const Neighbours& links = frames_[frame].*list.links;
  if (links.previous != kNoFrame) (frames_[links.previous].*list.links).next = links.next;
  if (links.next != kNoFrame) (frames_[links.next].*list.links).previous = links.previous;
  if (list.head == frame) list.head = links.next;
  --list.size;
}

void Pool::count_taken(uint32_t frame, uint32_t cells, bool taken) {
  Frame& record = frames_[frame];
  if (taken) {
    if (record.num_taken == 0) {
      unlink(idle_, frame);
      --num_idle_of_[record.size_class];
    }
    record.num_taken += cells;
  } else {
    require_in_pool(record.num_taken >= cells, "a cell is freed once");
    record.num_taken -= cells;
    if (record.num_taken > 0) return;
    link(idle_, frame);
    ++num_idle_of_[record.size_class];
  }
}

void Pool::count_taken(const LargeSlot& large, bool taken) {
  for_each_run(large.extents,
               [&](uint32_t frame, uint32_t, uint32_t cells) { count_taken(frame, cells, taken); });
}

// Takes an empty 2 MiB frame away from its size class, so that any class can use it.
void Pool::reclaim_frame(uint32_t frame) {
  Frame& record = frames_[frame];
  if (record.size_class == kLargeClass) {
    // The blocks in this 2 MiB frame are gone, but their allocations were kept for reuse. Release
    // those allocations now. Releasing the last one frees the frame, which ends the loop.
    while (frames_[frame].kind == FrameKind::kCut) {
      const SlotId* const cells = record.cells.get();
      destroy_large_slot(*std::find_if(cells, cells + cells_per_frame(kLargeClass),
                                       [](SlotId slot) { return slot != kNoSlot; }));
    }
    return;
  }
  // A frame of small blocks is filled from the front, so the loop can stop at `num_owned`.
  for (uint32_t index = 0; index < record.num_owned; ++index) {
    unlink_free(free_small_[record.size_class], record.cells[index]);
    drop_slot(record.cells[index]);
  }
  if (carving_[record.size_class] == frame) carving_[record.size_class] = kNoFrame;
  unlink(idle_, frame);
  --num_idle_of_[record.size_class];
  mark_frame_free(frame);
}

// ---- large slots -------------------------------------------------------------------------------

// Returns how many 8 KiB cells can be allocated to large blocks without evicting anything.
uint64_t Pool::free_cells() const {
  const uint64_t frames = uint64_t{num_free_frames_} + idle_.size - num_idle_of_[kLargeClass];
  return frames * cells_per_frame(kLargeClass) + num_open_cells_ + num_free_list_cells_;
}

// Allocates up to `most` adjacent 8 KiB cells in `frame`, and returns how many it got. It uses the
// first gap that is big enough, or else the longest gap.
uint32_t Pool::allocate_adjacent_cells(uint32_t frame, uint32_t most, SlotId slot,
                                       LargeSlot* large) {
  Frame& record = frames_[frame];
  const uint32_t end = cells_per_frame(kLargeClass);
  uint32_t best = 0, best_cells = 0;
  for (uint32_t index = 0, run = 0; index < end && best_cells < most; ++index) {
    run = record.cells[index] == kNoSlot ? run + 1 : 0;
    if (run <= best_cells) continue;
    best_cells = run;
    best = index + 1 - run;
  }
  const uint64_t offset = uint64_t{frame} * kFrameBytes + best * cell_bytes(kLargeClass);
  const uint64_t bytes = best_cells * cell_bytes(kLargeClass);
  Extents& extents = large->extents;
  if (!extents.empty() && extents.back().offset + extents.back().bytes == offset) {
    extents.back().bytes += bytes;
  } else {
    extents.push_back({offset, bytes});
  }
  std::fill_n(record.cells.get() + best, best_cells, slot);
  record.num_owned += best_cells;
  num_open_cells_ -= best_cells;
  if (record.num_owned == end) unlink(open_, frame);
  return best_cells;
}

// Releases the memory of an unused large allocation, so that blocks of other sizes can use it.
void Pool::destroy_large_slot(SlotId slot) {
  // After a failed allocation, a slot is on no free list, and it may have no memory yet.
  if (slots_[slot].state != SlotState::kVacant) unlist_large(slot);
  const auto known = large_.extract(slot);
  const LargeSlot large = known ? std::move(known.mapped()) : LargeSlot();
  const uint32_t all = cells_per_frame(kLargeClass);
  for_each_run(large.extents, [&](uint32_t frame, uint32_t first, uint32_t cells) {
    Frame& record = frames_[frame];
    std::fill_n(record.cells.get() + first, cells, kNoSlot);
    if (record.num_owned == all) link(open_, frame);
    record.num_owned -= cells;
    num_open_cells_ += cells;
    if (record.num_owned > 0) return;
    num_open_cells_ -= all;
    unlink(open_, frame);
    unlink(idle_, frame);
    --num_idle_of_[kLargeClass];
    mark_frame_free(frame);
  });
  drop_slot(slot);
}

void Pool::unlist_large(SlotId slot) {
  const uint32_t cells = large_.at(slot).cells;
  const auto list = free_large_.find(cells);
  unlink_free(list->second, slot);
  if (list->second.size == 0) free_large_.erase(list);
  num_free_list_cells_ -= cells;
}

// ---- take, commit, free ------------------------------------------------------------------------

// Each size class fills one 2 MiB frame at a time. This function allocates the next cell in that
// frame.
SlotId Pool::carve(SizeClass size_class) {
  uint32_t& frame = carving_[size_class];
  Frame& record = frames_[frame];
  const SlotId slot = new_slot();
  slots_[slot].size_class = size_class;
  segment_.header(slot).offset =
      uint64_t{frame} * kFrameBytes + record.num_owned * cell_bytes(size_class);
  record.cells[record.num_owned++] = slot;
  if (record.num_owned == cells_per_frame(size_class)) frame = kNoFrame;
  return slot;
}

std::optional<SlotId> Pool::take_small(SizeClass size_class) {
  FreeList& list = free_small_[size_class];
  if (list.size == 0 && carving_[size_class] == kNoFrame) {
    const auto fresh = take_frame();
    if (!fresh) return std::nullopt;
    try {
      drop_slot(new_slot());  // The frame's first cell then gets its slot without an allocation.
      cut(*fresh, size_class);
    } catch (const std::bad_alloc&) {
      mark_frame_free(*fresh);
      throw;
    }
    carving_[size_class] = *fresh;
  }
  const SlotId slot = list.size > 0 ? pop_free(list) : carve(size_class);
  count_taken(frame_of(slot), 1, true);
  return slot;
}

std::optional<SlotId> Pool::take_large(uint32_t cells) {
  if (const auto list = free_large_.find(cells); list != free_large_.end()) {
    const SlotId slot = list->second.head;
    unlist_large(slot);
    count_taken(large_.at(slot), true);
    return slot;
  }
  if (free_cells() < cells) return std::nullopt;
  const uint32_t all = cells_per_frame(kLargeClass);
  while (uint64_t{num_free_frames_} * all + num_open_cells_ < cells) {
    if (idle_.size > 0) {
      reclaim_frame(idle_.head);
    } else {
      destroy_large_slot(free_large_.begin()->second.head);
    }
  }
  const SlotId slot = new_slot();
  slots_[slot].size_class = kLargeClass;
  std::vector<uint32_t> fresh;
  try {
    LargeSlot& made = large_[slot];
    uint32_t left = made.cells = cells;
    fresh = collect_frames(std::min(cells / all, num_free_frames_));
    for (const uint32_t frame : fresh) {
      cut(frame, kLargeClass);
      left -= allocate_adjacent_cells(frame, all, slot, &made);
    }
    while (left > 0) {
      if (open_.size == 0) cut((fresh = collect_frames(1)).front(), kLargeClass);
      left -= allocate_adjacent_cells(open_.head, left, slot, &made);
    }
  } catch (const std::bad_alloc&) {
    for (const uint32_t frame : fresh) {
      if (frames_[frame].num_owned > 0) continue;
      if (frames_[frame].kind == FrameKind::kCut) {
        num_open_cells_ -= all;
        unlink(open_, frame);
        unlink(idle_, frame);
        --num_idle_of_[kLargeClass];
      }
      mark_frame_free(frame);
    }
    slots_[slot].state = SlotState::kVacant;
    destroy_large_slot(slot);
    throw;
  }
  const LargeSlot& large = large_.at(slot);
  count_taken(large, true);
  segment_.header(slot).offset = large.extents.front().offset;
  return slot;
}

// Returns true if a small block should be stored in the memory meant for large blocks. This avoids
// spending a whole 2 MiB slab on a rare block size.
bool Pool::should_use_large_cells(SizeClass size_class) const {
  constexpr size_t kPartialFramesDivisor = 4, kPartialFramesMin = 3;
  if (size_class == kLargeClass || free_small_[size_class].size > 0 ||
      carving_[size_class] != kNoFrame ||
      2 * num_borrowed_[size_class] >= cells_per_frame(kLargeClass))
    return false;
  const size_t begun = kNumClasses - static_cast<size_t>(std::ranges::count(carving_, kNoFrame));
  return begun >= std::max(kPartialFramesMin, frames_.size() / kPartialFramesDivisor);
}

std::optional<SlotId> Pool::take_slot(const Shape& shape, SizeClass own) {
  if (shape.size_class != kLargeClass) return take_small(shape.size_class);
  const auto slot = take_large(shape.cells);
  if (!slot) return std::nullopt;
  large_.at(*slot).borrower = own;
  num_borrowed_[own] += shape.cells;
  return slot;
}

Pool::Taken Pool::grant(SlotId slot, uint64_t bytes) {
  Extents extents;
  try {
    extents = first_extents(slot, bytes);
  } catch (const std::bad_alloc&) {  // Only a large slot has more extents than fit inline.
    const LargeSlot& large = large_.at(slot);
    num_borrowed_[large.borrower] -= large.cells;
    count_taken(large, false);
    slots_[slot].state = SlotState::kVacant;
    destroy_large_slot(slot);
    throw;
  }
  slots_[slot].state = SlotState::kGranted;
  slots_[slot].entry = kNoEntry;
  taken_bytes_ += slot_bytes(slot);
  ++num_taken_;
  // A new generation invalidates old references to this memory. The number must stay odd until the
  // block is fully written, so add 2.
  const uint64_t generation = segment_.header(slot).generation.load(std::memory_order_relaxed) + 2;
  segment_.header(slot).generation.store(generation, std::memory_order_release);
  return Taken{slot, generation, std::move(extents)};
}

std::optional<Pool::Taken> Pool::take(uint64_t bytes) {
  const std::lock_guard lock(mutex_);
  return take_locked(bytes);
}

void Pool::take_each(std::span<const uint64_t> lengths,
                     const std::function<void(size_t, Taken)>& use) {
  // Unlock the pool after every kSlotsPerLock allocations, so that other threads get a turn.
  constexpr size_t kSlotsPerLock = 256;
  for (size_t i = 0; i < lengths.size();) {
    const std::lock_guard lock(mutex_);
    for (const size_t end = std::min(lengths.size(), i + kSlotsPerLock); i < end; ++i) {
      auto taken = take_locked(lengths[i]);
      if (!taken) return;
      use(i, *std::move(taken));
    }
  }
}

std::optional<Pool::Taken> Pool::take_locked(uint64_t bytes) {
  const Shape shape = shape_of(bytes);
  const SizeClass own = shape.size_class;
  auto slot =
      should_use_large_cells(own) ? take_slot(shape_in(kLargeClass, bytes), own) : std::nullopt;
  if (!slot) slot = take_slot(shape, own);
  return slot ? std::optional(grant(*slot, bytes)) : std::nullopt;
}

std::optional<Pool::Taken> Pool::take_in(SizeClass size_class, uint64_t bytes) {
  const std::lock_guard lock(mutex_);
  const auto slot = take_slot(shape_in(size_class, bytes), shape_of(bytes).size_class);
  return slot ? std::optional(grant(*slot, bytes)) : std::nullopt;
}

SizeClass Pool::commit(SlotId slot, const BlockKey& key, uint64_t length, uint32_t content_id,
                       EntryRef entry) {
  const std::lock_guard lock(mutex_);
  require_in_pool(slots_[slot].state == SlotState::kGranted, "only a granted slot is committed");
  slots_[slot].state = SlotState::kCommitted;
  slots_[slot].entry = entry;
  SlotHeader& header = segment_.header(slot);
  header.length = length;
  header.key = key;
  header.content_id = content_id;
  const auto large = large_.find(slot);
  header.num_extents =
      large == large_.end() ? 1 : static_cast<uint32_t>(large->second.extents.size());
  const uint64_t generation = header.generation.load(std::memory_order_relaxed) + 1;
  header.generation.store(generation, std::memory_order_release);
  return slots_[slot].size_class;
}

void Pool::free(SlotId slot) {
  const std::lock_guard lock(mutex_);
  Slot& record = slots_[slot];
  require_in_pool(record.state == SlotState::kGranted || record.state == SlotState::kCommitted,
                  "a slot is freed once");
  std::atomic<uint64_t>& generation = segment_.header(slot).generation;
  const uint64_t now = generation.load(std::memory_order_relaxed);
  generation.store(now + (now % 2 == 0 ? 1 : 2), std::memory_order_release);
  record.state = SlotState::kFree;
  record.entry = kNoEntry;
  taken_bytes_ -= slot_bytes(slot);
  --num_taken_;
  if (record.size_class != kLargeClass) {
    push_free(free_small_[record.size_class], slot);
    count_taken(frame_of(slot), 1, false);
    return;
  }
  const LargeSlot& large = large_.at(slot);
  num_borrowed_[large.borrower] -= large.cells;
  count_taken(large, false);
  try {
    push_free(free_large_[large.cells], slot);
    num_free_list_cells_ += large.cells;
  } catch (const std::bad_alloc&) {  // The slot cannot be kept for reuse, so its cells go back.
    record.state = SlotState::kVacant;
    destroy_large_slot(slot);
  }
}

}  // namespace kvstore
