#include "transfer/copy_blocks.h"

#include <algorithm>
#include <array>
#include <atomic>
#include <cstring>
#include <span>
#include <utility>

#include "gpu/gpu_call.h"
#include "values/crc32c.h"

namespace kvstore {
namespace {

// A large block is split among the copy threads in chunks of about kUnitBytes.
constexpr uint64_t kUnitBytes = uint64_t{1} << 20;
constexpr uint64_t kBatchBytes = uint64_t{64} << 10;
// A copy smaller than kParallelBytesMin runs on the calling thread. Waking a worker would cost more
// time than it saves.
constexpr uint64_t kParallelBytesMin = uint64_t{512} << 10;
// kFaultAroundBytes is how much memory Linux maps by default on one read page fault
// ("fault-around").
constexpr size_t kFaultAroundBytes = size_t{64} << 10;

// Some strided reads copy whole blocks into a scratch buffer. kScratchBytes is its minimum size.
constexpr uint64_t kScratchBytes = uint64_t{4} << 20;

// A Unit is one task for a copy thread: bytes [first, end) of a block. In a strided read, it covers
// `count` such ranges, `stride` bytes apart.
struct Unit {
  size_t item;
  uint64_t first;
  uint64_t end;
  uint64_t offset;  // `offset` is where the task's data starts in the caller's buffer.
  uint64_t count = 1;
  uint64_t stride = 0;
  bool done = false;
};

// Splits a block's byte range into tasks of about kUnitBytes for the copy threads. The bytes that
// one checksum covers always stay in the same task.
void add_units(size_t item, ByteRange range, uint64_t length, uint64_t part_bytes,
               std::vector<Unit>* units) {
  const uint64_t ranges = range.num_ranges(length);
  if (ranges == 0) return;
  const uint64_t bytes = range.end(length) - range.first;
  const uint64_t step = std::max<uint64_t>(1, kUnitBytes / part_bytes) * part_bytes;
  // A strided read may select many short slices of the block, so put several in each task.
  const uint64_t together = std::max<uint64_t>(1, step / std::max<uint64_t>(1, bytes));
  for (uint64_t k = 0; k < ranges; k += together) {
    const uint64_t first = range.nth(k).first;
    for (uint64_t at = 0; at < bytes; at += step) {
      units->push_back({item, first + at, first + std::min(bytes, at + step), k * bytes + at,
                        std::min(together, ranges - k), range.stride});
    }
  }
}

enum class Direction { kWrite, kRead };

// This function pre-faults memory for a write by reading it. A write fault maps only one page,
// while a read fault also maps the surrounding pages, and makes them writable.
void prefault_by_reading(std::span<const uint8_t> memory) {
  for (size_t at = 0; at < memory.size(); at += kFaultAroundBytes)
    static_cast<void>(*static_cast<const volatile uint8_t*>(&memory[at]));
}

// Prefetches the start of each page, and leaves the rest to the CPU's own prefetcher. This makes
// loading a paged KV cache over 10% faster. The range may safely include invalid addresses.
[[gnu::always_inline]] inline void prefetch_page_starts(const uint8_t* memory, size_t bytes) {
  for (size_t page = 0; page < bytes; page += 4096) {
    for (size_t line = 0; line < 1536; line += 64) __builtin_prefetch(memory + page + line, 0, 2);
  }
}

// This class copies data directly between the node's memory and the caller's buffer.
template <Direction direction>
class Pieces {
 public:
  Pieces(const BlockMemory& memory, uint64_t offset) : theirs_(memory, offset) {}

  uint32_t copy(uint32_t crc, std::span<uint8_t> ours) {
    while (!ours.empty()) {
      const std::span<uint8_t> theirs = theirs_.next(ours.size());
      crc = direction == Direction::kWrite
                ? copy_crc32c(crc, ours.data(), theirs.data(), theirs.size())
                : copy_crc32c(crc, theirs.data(), ours.data(), theirs.size());
      ours = ours.subspan(theirs.size());
    }
    return crc;
  }
  void finish() {}

 private:
  MemoryCursor theirs_;
};

// This class copies a block through a small staging buffer. It is used for blocks with many tiny
// fragments, such as interleaved attention heads. The fragments can then be read in address order,
// which is 1.4 times as fast as copying one head at a time.
template <Direction direction>
class StagedCopy {
 public:
  StagedCopy(const BlockMemory& memory, uint64_t offset, uint64_t bytes)
      : theirs_(memory, offset), left_(bytes) {}

  uint32_t copy(uint32_t crc, std::span<uint8_t> ours) {
    while (!ours.empty()) {
      if (at_ == end_) turn();
      const size_t bytes = std::min(ours.size(), end_ - at_);
      uint8_t* const between = &buffer_[at_];
      if constexpr (direction == Direction::kWrite) {
        crc = copy_crc32c(crc, ours.data(), between, bytes);
      } else {
        // Compute the checksum from our private copy, because the shared memory could change
        // between two reads.
        std::memcpy(between, ours.data(), bytes);
        prefetch_page_starts(ours.data() + buffer_.size(), bytes);
        crc = crc32c(crc, between, bytes);
      }
      at_ += bytes;
      ours = ours.subspan(bytes);
    }
    return crc;
  }
  void finish() {
    if (direction == Direction::kRead) theirs_.scatter(buffer_.data(), at_);
  }

 private:
  void turn() {
    finish();
    end_ = std::min<uint64_t>(left_, buffer_.size());
    left_ -= end_;
    at_ = 0;
    if (direction == Direction::kWrite) theirs_.gather(buffer_.data(), end_);
  }

  MemoryCursor theirs_;
  uint64_t left_;  // `left_` counts the bytes that remain after the current chunk.
  size_t at_ = 0;
  size_t end_ = 0;
  alignas(64) std::array<uint8_t, size_t{32} << 10> buffer_;
};

// Runs one copy task, and passes the checksums of the copied data to the `per_part` callback.
// REQUIRES: it runs inside run_in_batches(), which fences the copies.
template <Direction direction, class PerPart>
void copy_unit(uint8_t* base, std::span<const Extent> extents, const BlockMemory& memory,
               uint64_t memory_offset, const Unit& unit, uint64_t part_bytes, PerPart&& per_part) {
  const auto copy = [&](auto&& caller) {
    uint32_t crc = 0;
    for (uint64_t k = 0; k < unit.count; ++k) {
      for_each_piece(base, extents, unit.first + k * unit.stride, unit.end + k * unit.stride,
                     part_bytes, [&](uint64_t part, std::span<uint8_t> ours, bool ends_part) {
                       if (direction == Direction::kWrite) prefault_by_reading(ours);
                       crc = caller.copy(crc, ours);
                       if (ends_part) per_part(part, std::exchange(crc, 0));
                     });
    }
    caller.finish();
  };
  if (memory.in_small_pieces()) {
    copy(StagedCopy<direction>(memory, memory_offset, unit.count * (unit.end - unit.first)));
  } else {
    copy(Pieces<direction>(memory, memory_offset));
  }
}

// Splits a byte range into parts of `part_bytes`, and passes each part's checksum to `per_part`.
// For speed, it works on three parts at a time.
template <class PerPart>
void checksum_unit(uint8_t* base, std::span<const Extent> extents, const Unit& unit,
                   uint64_t part_bytes, PerPart&& per_part) {
  std::array<const uint8_t*, 3> waiting{};
  std::array<uint64_t, 3> numbers{};
  size_t count = 0;
  uint32_t crc = 0;
  const auto take = [&](uint64_t part, std::span<uint8_t> piece, bool ends_part) {
    if (piece.size() < part_bytes) {
      crc = crc32c(crc, piece.data(), piece.size());
      if (ends_part) per_part(part, std::exchange(crc, 0));
      return;
    }
    waiting[count] = piece.data();
    numbers[count] = part;
    if (++count < waiting.size()) return;
    const auto checksums = crc32c_of_three(waiting, part_bytes);
    for (; count > 0; --count) per_part(numbers[count - 1], checksums[count - 1]);
  };
  for (uint64_t k = 0; k < unit.count; ++k) {
    for_each_piece(base, extents, unit.first + k * unit.stride, unit.end + k * unit.stride,
                   part_bytes, take);
  }
  for (size_t i = 0; i < count; ++i) per_part(numbers[i], crc32c(0, waiting[i], part_bytes));
}

bool is_short(std::span<const Unit> units) {
  uint64_t bytes = 0;
  for (const Unit& unit : units) bytes += unit.count * (unit.end - unit.first);
  return bytes < kParallelBytesMin;
}

// Runs copy tasks on the thread pool, in batches of about kBatchBytes. Without batching, a 4 KiB
// block would cost 50% more to copy.
void run_in_batches(Copier& copier, std::span<Unit> units, uint64_t bytes,
                    const std::function<void(std::span<Unit>)>& work) {
  const size_t step =
      std::max<uint64_t>(1, kBatchBytes * units.size() / std::max<uint64_t>(1, bytes));
  copier.run((units.size() + step - 1) / step, bytes < kParallelBytesMin, [&](size_t number) {
    work(units.subspan(number * step, std::min(step, units.size() - number * step)));
    fence_copies();
  });
}

}  // namespace

void checksum_slots(uint8_t* segment, Copier& copier, uint64_t part_bytes, GrantBatch& grants,
                    std::span<const size_t> some, ByteRange range) {
  std::vector<Unit> units;
  for (const size_t i : some) add_units(i, range, grants.items[i].length, part_bytes, &units);
  copier.run(units.size(), is_short(units), [&](size_t number) {
    GrantBatch::Item& item = grants.items[units[number].item];
    checksum_unit(segment, item.taken.extents, units[number], part_bytes,
                  [&](uint64_t part, uint32_t crc) { item.parts[part] = crc; });
  });
}

std::vector<size_t> find_corrupt(uint8_t* segment, Copier& copier,
                                 std::span<const std::optional<Found>> items,
                                 std::span<const size_t> some, ByteRange range) {
  std::vector<Unit> units;
  for (const size_t i : some) {
    const Found& found = *items[i];
    const bool cuts = range.cuts_parts(found.length, found.part_bytes);
    add_units(i, cuts ? ByteRange{} : range, found.length, found.part_bytes, &units);
  }
  copier.run(units.size(), is_short(units), [&](size_t number) {
    Unit& unit = units[number];
    const Found& found = *items[unit.item];
    bool intact = true;
    checksum_unit(segment, found.extents, unit, found.part_bytes,
                  [&](uint64_t part, uint32_t crc) { intact &= found.parts[part] == crc; });
    unit.done = intact;
  });
  std::vector<size_t> corrupt;
  for (const Unit& unit : units) {
    if (!unit.done && (corrupt.empty() || corrupt.back() != unit.item))
      corrupt.push_back(unit.item);
  }
  return corrupt;
}

Status write_blocks(uint8_t* segment, Copier& copier, uint64_t part_bytes, GrantBatch& grants,
                    const Memories& blocks, ByteRange range, const CallLimits& limits,
                    uint64_t at) {
  std::vector<Unit> units;
  uint64_t bytes = 0;
  for (size_t i = 0; i < grants.items.size(); ++i) {
    if (grants.statuses[i] != Status::kOk) continue;
    add_units(i, range, grants.items[i].length, part_bytes, &units);
    bytes += range.size(grants.items[i].length);
  }
  std::atomic<Status> ended{Status::kOk};
  const auto write_units = [&](std::span<Unit> batch) {
    if (ended.load(std::memory_order_relaxed) != Status::kOk) return;
    if (const Status early = early_end(limits); early != Status::kOk) {
      ended.store(early);
      return;
    }
    // Loading KV blocks is more urgent than saving them. If a load is waiting, postpone this batch.
    if (limits.must_yield()) return;
    for (const Unit& unit : batch.subspan(1))
      __builtin_prefetch(segment + grants.items[unit.item].taken.extents.front().offset);
    for (Unit& unit : batch) {
      GrantBatch::Item& item = grants.items[unit.item];
      copy_unit<Direction::kWrite>(segment, item.taken.extents, blocks[unit.item], at + unit.offset,
                                   unit, part_bytes,
                                   [&](uint64_t part, uint32_t crc) { item.parts[part] = crc; });
      unit.done = true;
    }
  };
  while (!units.empty() && ended.load() == Status::kOk) {
    limits.yield_to_loads();
    run_in_batches(copier, units, bytes, write_units);
    std::erase_if(units, [](const Unit& unit) { return unit.done; });
  }
  return ended.load();
}

GetOutcome read_blocks(uint8_t* segment, Copier& copier, const LeaseBatch& leases, size_t first,
                       const Memories& blocks, ByteRange range, const CallLimits& limits,
                       uint64_t at, const std::vector<bool>& done) {
  GetOutcome outcome = GetOutcome::all(blocks.size(), Status::kMiss);
  std::vector<Unit> units;
  uint64_t bytes = 0;
  for (size_t i = 0; i < blocks.size(); ++i) {
    const std::optional<Found>& found = leases.items[first + i];
    if (!found) continue;  // The block was not found, so its status stays kMiss.
    outcome.statuses[i] = Status::kOk;
    outcome.bytes[i] = range.size(found->length);
    if (at + outcome.bytes[i] > blocks[i].bytes() && !outcome.too_small)
      outcome.too_small = {i, at + outcome.bytes[i]};
    // Skip the blocks that the caller has already copied.
    if (i < done.size() && done[i]) continue;
    add_units(i, range, found->length, found->part_bytes, &units);
    bytes += outcome.bytes[i];
  }
  if (outcome.too_small) return outcome;
  std::vector<std::atomic<Status>> failed(blocks.size());
  for (auto& status : failed) status.store(Status::kOk, std::memory_order_relaxed);
  run_in_batches(copier, units, bytes, [&](std::span<Unit> batch) {
    if (const Status early = early_end(limits); early != Status::kOk) {
      for (const Unit& unit : batch) failed[unit.item].store(early, std::memory_order_relaxed);
      return;
    }
    for (const Unit& unit : batch) {
      const Found& found = *leases.items[first + unit.item];
      copy_unit<Direction::kRead>(segment, found.extents, blocks[unit.item], at + unit.offset, unit,
                                  found.part_bytes, [&](uint64_t part, uint32_t crc) {
                                    if (found.parts[part] != crc)
                                      failed[unit.item].store(Status::kCorrupt);
                                  });
    }
  });
  for (size_t i = 0; i < blocks.size(); ++i) {
    const Status status = failed[i].load(std::memory_order_relaxed);
    if (status == Status::kOk) continue;
    zero(blocks[i]);
    outcome.fail(i, status);
  }
  return outcome;
}

std::optional<std::pair<size_t, uint64_t>> find_too_small(const LeaseBatch& leases, size_t first,
                                                          const Memories& blocks, ByteRange range) {
  for (size_t i = 0; i < blocks.size(); ++i) {
    const std::optional<Found>& found = leases.items[first + i];
    if (found && range.first < found->length && range.size(found->length) > blocks[i].bytes())
      return std::pair(i, range.size(found->length));
  }
  return std::nullopt;
}

GetOutcome read_range(const LeaseBatch& leases, const Memories& blocks, ByteRange range,
                      bool strides, const ReadLeased& read) {
  const auto cut = [&](const std::optional<Found>& found) {
    return found && range.cuts_parts(found->length, found->part_bytes);
  };
  if (range.stride == 0 || gpu_of(blocks) != nullptr ||
      (strides && std::ranges::none_of(leases.items, cut)))
    return read(0, blocks, range);
  // This strided range cannot be read and verified directly. Read whole blocks into a scratch
  // buffer, and copy the requested slices from there.
  GetOutcome outcome = GetOutcome::all(blocks.size(), Status::kMiss);
  outcome.too_small = find_too_small(leases, 0, blocks, range);
  if (outcome.too_small) return outcome;
  std::vector<uint64_t> lengths;
  lengths.reserve(leases.items.size());
  for (const auto& found : leases.items) lengths.push_back(found ? found->length : 0);
  const uint64_t room = std::max(kScratchBytes, lengths.empty() ? 0 : std::ranges::max(lengths));
  const auto scratch = std::make_unique_for_overwrite<uint8_t[]>(room);
  for (size_t first = 0, end = 0; first < blocks.size(); first = end) {
    end = chunk_end(lengths, first, kScratchBytes);
    std::vector<BlockMemory> whole;
    auto next = reinterpret_cast<uintptr_t>(scratch.get());
    for (size_t i = first; i < end; next += lengths[i++]) whole.emplace_back(next, lengths[i]);
    outcome.merge(first, read(first, whole, {}));
    for (size_t i = first; i < end; ++i) {
      if (outcome.statuses[i] != Status::kOk) continue;
      const auto* const block = reinterpret_cast<const uint8_t*>(whole[i - first].origin());
      MemoryCursor target(blocks[i], 0);
      for (uint64_t k = 0; k < range.num_ranges(lengths[i]); ++k)
        target.scatter(block + range.nth(k).first, range.bytes);
      outcome.bytes[i] = range.size(lengths[i]);
    }
  }
  return outcome;
}

}  // namespace kvstore
