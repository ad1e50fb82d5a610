// This file has the read-only methods of Pool: usage queries and consistency checks.
#include <algorithm>

#include "memory/pool.h"

namespace kvstore {
uint64_t Pool::slot_bytes(SlotId slot) const {
  const SizeClass size_class = slots_[slot].size_class;
  return cell_bytes(size_class) * (size_class == kLargeClass ? large_.at(slot).cells : 1);
}

uint32_t Pool::frame_of(SlotId slot) const {
  return static_cast<uint32_t>(segment_.header(slot).offset / kFrameBytes);
}

Extents Pool::extents(SlotId slot, uint64_t length) const {
  const std::lock_guard lock(mutex_);
  return first_extents(slot, length);
}

// REQUIRES: mutex_ is held.
Extents Pool::first_extents(SlotId slot, uint64_t length) const {
  if (slots_[slot].size_class != kLargeClass) return {{segment_.header(slot).offset, length}};
  Extents extents = large_.at(slot).extents;
  uint64_t left = length;
  for (Extent& extent : extents) {
    extent.bytes = std::min(extent.bytes, left);
    left -= extent.bytes;
  }
  return extents;
}

uint64_t Pool::free_slots(const Shape& shape, uint64_t most) const {
  const std::lock_guard lock(mutex_);
  if (shape.size_class == kLargeClass) return std::min(most, free_cells() / shape.cells);
  const uint64_t cells = cells_per_frame(shape.size_class);
  uint64_t slots = free_small_[shape.size_class].size;
  const uint32_t carving = carving_[shape.size_class];
  if (carving != kNoFrame) slots += cells - frames_[carving].num_owned;
  slots += cells * (uint64_t{num_free_frames_} + idle_.size - num_idle_of_[shape.size_class]);
  return std::min(most, slots);
}

std::vector<Pool::Occupant> Pool::occupants(uint32_t frame) const {
  const std::lock_guard lock(mutex_);
  const Frame& record = frames_[frame];
  std::vector<Occupant> result;
  if (record.kind != FrameKind::kCut || record.num_taken == 0) return result;
  const bool large = record.size_class == kLargeClass;
  const uint32_t end = large ? cells_per_frame(kLargeClass) : record.num_owned;
  for (uint32_t index = 0; index < end; ++index) {
    const SlotId slot = record.cells[index];
    if (slot == kNoSlot || (index > 0 && slot == record.cells[index - 1])) continue;
    const SlotState state = slots_[slot].state;
    if (state != SlotState::kGranted && state != SlotState::kCommitted) continue;
    if (large && std::ranges::count(result, slot, &Occupant::slot) > 0) continue;
    result.push_back({slot, slots_[slot].entry});
  }
  return result;
}

std::vector<uint32_t> Pool::frames_of(SlotId slot) const {
  const std::lock_guard lock(mutex_);
  const auto large = large_.find(slot);
  if (large == large_.end()) return {frame_of(slot)};
  std::vector<uint32_t> frames;
  for (const Extent& extent : large->second.extents) {
    for (uint64_t frame = extent.offset / kFrameBytes;
         frame * kFrameBytes < extent.offset + extent.bytes; ++frame) {
      frames.push_back(static_cast<uint32_t>(frame));
    }
  }
  return frames;
}

uint32_t Pool::free_frames() const {
  const std::lock_guard lock(mutex_);
  return num_free_frames_;
}

uint64_t Pool::capacity_bytes() const {
  const std::lock_guard lock(mutex_);
  return uint64_t{num_populated_} * kFrameBytes;
}

uint64_t Pool::taken_bytes() const {
  const std::lock_guard lock(mutex_);
  return taken_bytes_;
}

PoolUsage Pool::usage() const {
  const std::lock_guard lock(mutex_);
  PoolUsage usage;
  usage.capacity_bytes = uint64_t{num_populated_} * kFrameBytes;
  usage.taken_bytes = taken_bytes_;
  usage.free_bytes = usage.capacity_bytes - taken_bytes_;
  usage.free_frames = num_free_frames_;
  usage.slots = num_taken_;
  uint32_t run = 0;
  for (const Frame& frame : frames_) {
    run = frame.kind == FrameKind::kFree ? run + 1 : 0;
    usage.largest_free_run = std::max(usage.largest_free_run, run);
  }
  return usage;
}

// ---- audit -------------------------------------------------------------------------------------

std::string Pool::audit_frame(uint32_t frame) const {
  const Frame& record = frames_[frame];
  const std::string name = "frame " + std::to_string(frame);
  const bool bit = (free_bits_[frame / 64] >> (frame % 64) & 1) != 0;
  if (bit != (record.kind == FrameKind::kFree)) return name + ": free bit and kind differ";
  if (record.kind != FrameKind::kCut) return {};
  uint32_t owned = 0;
  uint32_t taken = 0;
  for (uint32_t index = 0; index < cells_per_frame(record.size_class); ++index) {
    const SlotId slot = record.cells[index];
    if (slot == kNoSlot) continue;
    ++owned;
    const SlotState state = slots_[slot].state;
    if (state == SlotState::kVacant) return name + ": a cell belongs to a vacant slot";
    if (state != SlotState::kFree) ++taken;
    if (slots_[slot].size_class != record.size_class) return name + ": a cell of another size";
    const uint64_t offset = uint64_t{frame} * kFrameBytes + index * cell_bytes(record.size_class);
    if (record.size_class != kLargeClass && segment_.header(slot).offset != offset)
      return name + ": a cell and its slot disagree on the place";
  }
  if (owned != record.num_owned || owned == 0) return name + ": cells inside slots are miscounted";
  if (taken != record.num_taken) return name + ": taken cells are miscounted";
  return {};
}

std::string Pool::audit_large(SlotId slot, const LargeSlot& large) const {
  const std::string name = "large slot " + std::to_string(slot);
  uint64_t cells = 0;
  for (const Extent& extent : large.extents) {
    for (uint64_t at = extent.offset; at < extent.offset + extent.bytes;
         at += cell_bytes(kLargeClass), ++cells) {
      const Frame& record = frames_[at / kFrameBytes];
      if (record.kind != FrameKind::kCut || record.size_class != kLargeClass ||
          record.cells[at % kFrameBytes / cell_bytes(kLargeClass)] != slot)
        return name + ": a cell belongs to another";
    }
  }
  if (cells != large.cells) return name + ": extents do not add up to its shape";
  if (segment_.header(slot).offset != large.extents.front().offset)
    return name + ": it begins elsewhere";
  return {};
}

std::string Pool::audit() const {
  const std::lock_guard lock(mutex_);
  uint32_t free_frames = 0;
  uint32_t idle_frames = 0;
  uint64_t open_cells = 0;
  for (uint32_t frame = 0; frame < frames_.size(); ++frame) {
    std::string problem = audit_frame(frame);
    if (!problem.empty()) return problem;
    if (frames_[frame].kind == FrameKind::kFree) ++free_frames;
    if (frames_[frame].kind != FrameKind::kCut) continue;
    if (frames_[frame].num_taken == 0) ++idle_frames;
    if (frames_[frame].size_class == kLargeClass)
      open_cells += cells_per_frame(kLargeClass) - frames_[frame].num_owned;
  }
  if (free_frames != num_free_frames_) return "free frames are miscounted";
  if (idle_frames != idle_.size) return "idle frames are miscounted";
  if (open_cells != num_open_cells_) return "open cells are miscounted";
  uint64_t taken_bytes = 0;
  uint64_t taken = 0;
  uint64_t free_slots = 0;
  for (SlotId slot = 0; slot < slots_.size(); ++slot) {
    const SlotState state = slots_[slot].state;
    if (state == SlotState::kVacant) continue;
    const bool even = segment_.header(slot).generation.load(std::memory_order_relaxed) % 2 == 0;
    if (even != (state == SlotState::kCommitted))
      return "slot " + std::to_string(slot) + ": generation and state differ";
    if (state == SlotState::kFree) {
      ++free_slots;
      continue;
    }
    ++taken;
    taken_bytes += slot_bytes(slot);
  }
  if (taken != num_taken_ || taken_bytes != taken_bytes_) return "taken slots are miscounted";
  uint64_t listed = 0;
  for (const FreeList& list : free_small_) listed += list.size;
  uint64_t kept_cells = 0;
  for (const auto& [cells, list] : free_large_) {
    listed += list.size;
    kept_cells += cells * list.size;
  }
  if (listed != free_slots) return "free slots and free lists differ";
  if (kept_cells != num_free_list_cells_) return "cells of free large slots are miscounted";
  for (const auto& [slot, large] : large_) {
    std::string problem = audit_large(slot, large);
    if (!problem.empty()) return problem;
  }
  return {};
}

}  // namespace kvstore
