// These Pool methods support compaction, which empties a 2 MiB frame of memory by moving its blocks
// elsewhere (node/compactor.h).
#include <algorithm>

#include "memory/pool.h"

namespace kvstore {

Pool::Holes Pool::holes() const {
  const std::lock_guard lock(mutex_);
  Holes holes{};
  for (SizeClass size_class = 0; size_class <= kLargeClass; ++size_class) {
    const uint64_t each = cells_per_frame(size_class);
    uint64_t cells = num_open_cells_ + num_free_list_cells_;
    if (size_class != kLargeClass) {
      const uint32_t carving = carving_[size_class];
      cells = free_small_[size_class].size +
              (carving == kNoFrame ? 0 : each - frames_[carving].num_owned);
    }
    if (cells > 0)
      holes[size_class] = cells * kFrameBytes / each - num_idle_of_[size_class] * kFrameBytes;
  }
  return holes;
}

// Returns a few partly filled 2 MiB frames, emptiest first. The search is not exhaustive, because
// scanning a large pool would be too slow.
std::vector<uint32_t> Pool::frames_with_holes(SizeClass size_class) const {
  constexpr size_t kFramesMax = 16, kSlotsMax = 1024;
  const std::lock_guard lock(mutex_);
  std::vector<uint32_t> found;
  const auto add = [&](uint32_t frame) {
    if (frame != kNoFrame && frames_[frame].num_taken > 0 && std::ranges::count(found, frame) == 0)
      found.push_back(frame);
  };
  const auto add_list = [&](const FreeList& list) {
    SlotId slot = list.head;
    for (size_t seen = 0; slot != kNoSlot && seen < kSlotsMax && found.size() < kFramesMax;
         ++seen) {
      add(frame_of(slot));
      slot = slots_[slot].next;
    }
  };
  if (size_class == kLargeClass) {
    for (const auto& [cells, list] : free_large_) add_list(list);
    for (uint32_t frame = open_.head; frame != kNoFrame && found.size() < 2 * kFramesMax;
         frame = frames_[frame].open.next)
      add(frame);
  } else {
    add(carving_[size_class]);
    add_list(free_small_[size_class]);
  }
  std::ranges::sort(found, {}, [&](uint32_t frame) { return frames_[frame].num_taken; });
  return found;
}

std::vector<SlotId> Pool::take_holes(uint32_t frame, SizeClass size_class) {
  const uint32_t cells = cells_per_frame(size_class);
  std::vector<SlotId> taken;
  taken.reserve(cells);
  const std::lock_guard lock(mutex_);
  Frame& record = frames_[frame];
  if (record.kind != FrameKind::kCut || record.size_class != size_class || record.num_taken == 0)
    return taken;
  // Compaction must move blocks into partly filled 2 MiB frames, or it gains nothing. So take the
  // slots of empty frames off the free lists.
  while (idle_.size > 0) reclaim_frame(idle_.head);
  if (size_class == kLargeClass) {
    while (!free_large_.empty()) destroy_large_slot(free_large_.begin()->second.head);
    if (record.num_owned == cells) return taken;
    const SlotId slot = taken.emplace_back(new_slot());
    LargeSlot& large = large_[slot];
    while (record.num_owned < cells)
      large.cells += allocate_adjacent_cells(frame, cells, slot, &large);
    num_borrowed_[kLargeClass] += large.cells;
    count_taken(large, true);
    segment_.header(slot).offset = large.extents.front().offset;
    grant(slot, 0);
    return taken;
  }
  while (carving_[size_class] == frame) push_free(free_small_[size_class], carve(size_class));
  for (uint32_t index = 0; index < cells; ++index) {
    const SlotId slot = record.cells[index];
    if (slots_[slot].state != SlotState::kFree) continue;
    unlink_free(free_small_[size_class], slot);
    count_taken(frame, 1, true);
    taken.push_back(grant(slot, 0).slot);
  }
  return taken;
}

}  // namespace kvstore
