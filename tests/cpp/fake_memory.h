// Tracks the memory that the fake GPU can access, and runs the gather/scatter kernel on it.
#pragma once

#include <algorithm>
#include <cstddef>
#include <cstdint>
#include <cstring>
#include <map>
#include <numeric>
#include <random>
#include <vector>

#include "../../cpp/gpu/gather_scatter.h"

namespace fake {

namespace kernel = kvstore::kernel;

using u8 = uint8_t;
using u16 = uint16_t;
using u32 = uint32_t;
using u64 = uint64_t;
template <class Word, size_t kCount>
struct alignas(sizeof(Word) * kCount) Words {
  Word at[kCount];
};
#include "ptx_thread.inc"

enum class Kind { kDevice, kAllocatedHost, kRegisteredHost };

struct Region {
  uint64_t first = 0;
  uint64_t end = 0;
  uint8_t* contents = nullptr;
  Kind kind = Kind::kDevice;
  bool has(uint64_t address, uint64_t bytes) const {
    return address >= first && address + bytes <= end;
  }
};

struct MemoryMap {
  // Returns null unless one region has all of these bytes.
  const Region* find(uint64_t address, uint64_t bytes) const {
    const auto at = regions.upper_bound(address);
    return at != regions.end() && at->second.has(address, bytes) ? &at->second : nullptr;
  }
  bool add(const Region& region) {
    const auto next = regions.upper_bound(region.first);
    if (next != regions.end() && next->second.first < region.end) return false;
    regions[region.end] = region;
    return true;
  }
  std::map<uint64_t, Region> regions;  // Regions are keyed by their end address.
};

struct Range {
  uint64_t first;
  uint64_t end;
  bool written;
  bool meets(const Range& other) const {
    return first < other.end && other.first < end && (written || other.written);
  }
};

// Executes one kernel launch. An unmapped or misaligned access is skipped, and sets `illegal`.
class KernelRun {
 public:
  KernelRun(MemoryMap map, const kernel::Launch& launch) : map_(std::move(map)), launch_(launch) {}

  bool illegal = false;
  bool wrong_stride = false;  // Tests set this to inject an indexing bug.

  // Runs each GPU thread to completion, in shuffled order.
  void run(uint32_t threads, uint32_t seed) {
    std::vector<uint32_t> order(threads);
    std::iota(order.begin(), order.end(), 0);
    std::shuffle(order.begin(), order.end(), std::mt19937(seed));
    constexpr uint32_t kBlock = kernel::kBlockThreads;
    for (size_t i = 0; i < order.size() && !illegal; ++i)
      ptx_thread(order[i] / kBlock, order[i] % kBlock, kBlock, threads / kBlock, *this);
  }

  // Returns the memory that the launch accesses. The contiguous side of a copy counts as one range.
  std::vector<Range> ranges(bool strided_too) {
    std::vector<Range> all;
    for (uint32_t number = 0; number < launch_.num_moves && !illegal; ++number) {
      const auto move = table<kernel::Move>(launch_.moves, number);
      const auto shape = table<kernel::Shape>(launch_.shapes, move.shape);
      all.push_back({kernel::flat_address(launch_, move, move.first_byte),
                     kernel::flat_address(launch_, move, move.end_byte - 1) + 1,
                     launch_.to_gpu == 0});
      const uint32_t piece = shape.piece_bytes.value;
      for (uint32_t at = move.first_byte; strided_too && !illegal && at < move.end_byte;) {
        const uint32_t bytes =
            std::min(move.end_byte - at, piece - (at - shape.first_byte) % piece);
        const uint64_t address = kernel::strided_address(launch_, move, shape, at, *this);
        all.push_back({address, address + bytes, launch_.to_gpu != 0});
        at += bytes;
      }
    }
    return all;
  }

  // Returns the payload bytes that move to or from flat memory of this kind.
  uint64_t bytes_of(Kind kind) {
    uint64_t bytes = 0;
    for (uint32_t number = 0; number < launch_.num_moves && !illegal; ++number) {
      const auto move = table<kernel::Move>(launch_.moves, number);
      const Region* const region =
          map_.find(kernel::flat_address(launch_, move, move.first_byte), 1);
      if (region != nullptr && region->kind == kind) bytes += move.end_byte - move.first_byte;
    }
    return bytes;
  }

  // ---- The memory interface that the kernel calls
  template <class T>
  T table(uint64_t address, uint32_t index) {
    return read<T>(address + index * sizeof(T), tables_);
  }
  template <class T>
  T parameter(size_t offset) const {
    T value;
    std::memcpy(&value, reinterpret_cast<const uint8_t*>(&launch_) + offset, sizeof value);
    return value;
  }
  template <class T>
  T field(uint64_t address) {
    const uint64_t strides = launch_.shapes + offsetof(kernel::Shape, strides);
    return read<T>(wrong_stride && address == strides + sizeof(u64) ? strides : address, tables_);
  }
  template <class Word>
  Word load(uint64_t address) {
    return read<Word>(address, sources_);
  }
  template <class Word>
  void store(uint64_t address, Word word) {
    if (uint8_t* const there = reach<Word>(address, targets_))
      std::memcpy(there, &word, sizeof word);
  }

 private:
  template <class T>
  T read(uint64_t address, Region& last) {
    T value{};
    if (const uint8_t* const there = reach<T>(address, last))
      std::memcpy(&value, there, sizeof value);
    return value;
  }
  template <class T>
  uint8_t* reach(uint64_t address, Region& last) {
    const Region* const region =
        last.has(address, sizeof(T)) ? &last : map_.find(address, sizeof(T));
    if (region == nullptr || address % alignof(T) != 0) {
      illegal = true;
      return nullptr;
    }
    if (region != &last) last = *region;
    return last.contents + (address - last.first);
  }

  const MemoryMap map_;
  const kernel::Launch launch_;
  Region tables_, sources_, targets_;
};

}  // namespace fake
