#include "node/pin_room.h"

#include <algorithm>

namespace kvstore {

void PinRoom::resize(std::span<const uint64_t> lengths, bool may_repack,
                     const AwaitGrowth& await_growth) {
  const std::vector<uint64_t> lacking = free_surplus(lengths);
  if (hold(lacking, std::nullopt, await_growth) || !may_repack) return;
  // A small pool's packing depends on the order of its puts, so the pins may have fitted before.
  free_surplus({});
  hold_tightly(lengths, await_growth);
}

void PinRoom::add(SlotId slot, uint64_t length) {
  const std::lock_guard lock(mutex_);
  by_length_.emplace(length, Pool::Taken{slot, 0, pool_.extents(slot, length)});
  bytes_.fetch_add(length);
}

// Frees the slots that the sorted `lengths` do not need, and returns the lengths that have no slot.
std::vector<uint64_t> PinRoom::free_surplus(std::span<const uint64_t> lengths) {
  const std::lock_guard lock(mutex_);
  std::vector<uint64_t> lacking;
  auto wanted = lengths.begin();
  for (auto held = by_length_.begin(); held != by_length_.end();) {
    while (wanted != lengths.end() && *wanted < held->first) lacking.push_back(*wanted++);
    if (wanted != lengths.end() && *wanted == held->first) {
      ++wanted, ++held;
    } else {
      pool_.free(held->second.slot);
      bytes_.fetch_sub(held->first);
      held = by_length_.erase(held);
    }
  }
  lacking.insert(lacking.end(), wanted, lengths.end());
  return lacking;
}

// Takes slots until one does not fit, and returns whether all have. Without a `size_class`, the pool
// chooses as it does for a put.
bool PinRoom::hold(std::span<const uint64_t> lengths, std::optional<SizeClass> size_class,
                   const AwaitGrowth& await_growth) {
  const auto try_to_hold = [&](uint64_t length) {
    const std::lock_guard lock(mutex_);
    auto slot = size_class ? pool_.take_in(*size_class, length) : pool_.take(length);
    if (!slot) return false;
    const SlotId id = slot->slot;
    try {
      by_length_.emplace(length, std::move(*slot));
    } catch (const std::bad_alloc&) {
      pool_.free(id);
      throw;
    }
    bytes_.fetch_add(length);
    return true;
  };
  for (const uint64_t length : lengths) {
    for (bool may_grow = true; !try_to_hold(length); may_grow = await_growth(length)) {
      if (!may_grow) return false;
    }
  }
  return true;
}

// Packs the sorted `lengths` into as few frames as possible. A small block takes the cells of large
// blocks if those are no larger than its own cell, or if that saves its size a partly filled slab.
void PinRoom::hold_tightly(std::span<const uint64_t> lengths, const AwaitGrowth& await_growth) {
  const auto as_large = [](uint64_t length) { return shape_bytes(shape_in(kLargeClass, length)); };
  while (!lengths.empty()) {
    const SizeClass own = shape_of(lengths.front()).size_class;
    const auto count_while = [&](const auto& holds) {
      return static_cast<size_t>(std::ranges::partition_point(lengths, holds) - lengths.begin());
    };
    const size_t count =
        count_while([&](uint64_t length) { return shape_of(length).size_class == own; });
    const size_t cheaper = std::min(
        count, count_while([&](uint64_t length) { return as_large(length) <= cell_bytes(own); }));
    const size_t in_last_slab = (count - cheaper) % cells_per_frame(own);
    uint64_t bytes = 0;
    for (const uint64_t length : lengths.subspan(cheaper, in_last_slab)) bytes += as_large(length);
    const size_t in_cells = cheaper + (bytes < kFrameBytes ? in_last_slab : 0);
    // The restore loads short blocks first, and slots held for longer ones would be in their way.
    if (!hold(lengths.first(in_cells), kLargeClass, await_growth) ||
        !hold(lengths.subspan(in_cells, count - in_cells), own, await_growth))
      return;
    lengths = lengths.subspan(count);
  }
}

std::optional<Pool::Taken> PinRoom::take(uint64_t length) {
  const std::lock_guard lock(mutex_);
  const auto held = by_length_.find(length);
  if (held == by_length_.end()) return std::nullopt;
  bytes_.fetch_sub(length);
  return std::move(by_length_.extract(held).mapped());
}

uint64_t PinRoom::num_slots() const {
  const std::lock_guard lock(mutex_);
  return by_length_.size();
}

}  // namespace kvstore
