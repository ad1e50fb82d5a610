// In a warm restart, these methods recreate slots at the locations where the previous process
// stored its blocks (node/warm_restart.h).
#include <algorithm>

#include "memory/pool.h"

namespace kvstore {

Pool::Place Pool::place_of(SlotId slot, uint64_t length) const {
  const std::lock_guard lock(mutex_);
  return {slots_[slot].size_class, length, first_extents(slot, length)};
}

std::optional<SlotId> Pool::adopt(const Place& place) {
  if (place.size_class > kLargeClass || place.length == 0 || place.extents.empty())
    return std::nullopt;
  const std::lock_guard lock(mutex_);
  const auto slot = place.size_class == kLargeClass ? adopt_large(place) : adopt_small(place);
  if (slot) grant(*slot, place.length);
  return slot;
}

bool Pool::open_for(uint64_t frame, SizeClass size_class) const {
  if (frame >= frames_.size() || frames_[frame].kind == FrameKind::kAbsent) return false;
  return frames_[frame].kind == FrameKind::kFree || frames_[frame].size_class == size_class;
}

std::optional<SlotId> Pool::adopt_small(const Place& place) {
  const SizeClass size_class = place.size_class;
  const uint64_t offset = place.extents.front().offset, each = cell_bytes(size_class);
  const uint64_t index = offset % kFrameBytes / each;
  if (place.length > each || offset % kFrameBytes % each != 0 ||
      index >= cells_per_frame(size_class) || !open_for(offset / kFrameBytes, size_class))
    return std::nullopt;
  const auto frame = static_cast<uint32_t>(offset / kFrameBytes);
  if (frames_[frame].kind == FrameKind::kFree) {
    mark_frame_taken(frame);
    cut(frame, size_class);
    carving_[size_class] = frame;
    while (carving_[size_class] == frame) push_free(free_small_[size_class], carve(size_class));
  }
  const SlotId slot = frames_[frame].cells[index];
  if (slots_[slot].state != SlotState::kFree) return std::nullopt;
  unlink_free(free_small_[size_class], slot);
  count_taken(frame, 1, true);
  return slot;
}

std::optional<SlotId> Pool::adopt_large(const Place& place) {
  const uint64_t each = cell_bytes(kLargeClass);
  const uint32_t all = cells_per_frame(kLargeClass);
  LargeSlot large{0, place.extents, shape_of(place.length).size_class};
  const auto every_cell = [&](auto&& accepts) {
    for (const Extent& extent : large.extents) {
      for (uint64_t cell = extent.offset / each; cell * each < extent.offset + extent.bytes;
           ++cell) {
        if (!accepts(cell / all, cell % all)) return false;
      }
    }
    return true;
  };
  for (Extent& extent : large.extents) {
    extent.bytes = (extent.bytes + each - 1) / each * each;
    if (extent.offset % each != 0) return std::nullopt;
  }
  const bool free = every_cell([&](uint64_t frame, uint64_t index) {
    ++large.cells;
    return open_for(frame, kLargeClass) &&
           (frames_[frame].kind == FrameKind::kFree || frames_[frame].cells[index] == kNoSlot);
  });
  if (!free || large.cells != shape_in(kLargeClass, place.length).cells) return std::nullopt;
  const SlotId slot = new_slot();
  every_cell([&](uint64_t number, uint64_t index) {
    const auto frame = static_cast<uint32_t>(number);
    if (frames_[frame].kind == FrameKind::kFree) {
      mark_frame_taken(frame);
      cut(frame, kLargeClass);
    }
    frames_[frame].cells[index] = slot;
    --num_open_cells_;
    if (++frames_[frame].num_owned == all) unlink(open_, frame);
    return true;
  });
  count_taken(large, true);
  num_borrowed_[large.borrower] += large.cells;
  segment_.header(slot).offset = large.extents.front().offset;
  large_[slot] = std::move(large);
  return slot;
}

}  // namespace kvstore
