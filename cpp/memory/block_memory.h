// BlockMemory describes a block's location in the caller's memory as a base address plus a list of
// strided arrays. All blocks of one tensor share that list, and differ only in the base address.
//
// Ownership: a BlockMemory only points to the memory, which the caller must keep alive.
// Threads: any thread may read a fully built BlockMemory. A MemoryCursor belongs to one thread.
#pragma once

#include <array>
#include <cstddef>
#include <cstdint>
#include <memory>
#include <span>
#include <utility>
#include <vector>

#include "memory/piece_matrix.h"

namespace kvstore {

class GpuCall;

// The limit on an array's dimensions is the same as in Python's buffer protocol.
inline constexpr size_t kArrayDimsMax = 64;

// A StridedRun is a NumPy-style strided array, traversed in row-major order. Each element is
// `piece_bytes` long. A contiguous array is treated as one big element.
struct StridedRun {
  struct Dim {
    uint64_t count;  // The count is at least 2, because dimensions of size 1 are dropped.
    int64_t stride;  // The stride is in bytes, and may be zero or negative.
  };
  uintptr_t base = 0;  // The array's first element is at the address BlockMemory::origin() + base.
  uint64_t piece_bytes = 0;  // For an empty array, `piece_bytes` is 0 and there are no dimensions.
  std::vector<Dim> dims;

  uint64_t bytes() const;
};

// Makes a StridedRun from an array's shape and byte strides, as Python's buffer protocol gives
// them. If `strides` is empty, the array is C-contiguous.
// REQUIRES: there are at most kArrayDimsMax dimensions, and the array's size and address span fit
// into int64_t.
StridedRun make_run(uintptr_t base, uint64_t item_bytes, std::span<const int64_t> shape,
                    std::span<const int64_t> strides);

// Appends a strided array to the list, unless it is empty. The array is merged with the previous
// one if together they form one contiguous range.
void append_run(std::vector<StridedRun>* runs, StridedRun run);

// BlockMemory says where one block's bytes are: in a single contiguous range (the common case), or
// in a sequence of strided arrays.
class BlockMemory {
 public:
  using Runs = std::vector<StridedRun>;

  BlockMemory() = default;
  BlockMemory(uintptr_t origin, uint64_t bytes) : origin_(origin), bytes_(bytes) {}
  BlockMemory(uintptr_t origin, std::shared_ptr<const Runs> runs);

  uint64_t bytes() const { return bytes_; }
  // Returns the block's base address. All offsets in runs() are relative to it.
  uintptr_t origin() const { return origin_; }
  const Runs* runs() const { return runs_.get(); }
  // Returns whether the block's contiguous pieces are too small to copy efficiently one by one.
  // Such a block should be copied with MemoryCursor::gather() or scatter().
  bool in_small_pieces() const { return in_small_pieces_; }
  // Returns the smallest half-open address range that contains the whole block.
  std::pair<uintptr_t, uintptr_t> bounds() const;
  BlockMemory moved_by(uintptr_t distance) const {
    BlockMemory moved = *this;
    moved.origin_ += distance;
    return moved;
  }
  // Returns null for host memory. Otherwise the block is in GPU memory, and the CPU must not
  // dereference its addresses.
  GpuCall* gpu() const { return gpu_; }
  void set_gpu(GpuCall* call) { gpu_ = call; }

 private:
  GpuCall* gpu_ = nullptr;
  uintptr_t origin_ = 0;
  uint64_t bytes_ = 0;
  bool in_small_pieces_ = false;
  std::shared_ptr<const Runs> runs_;  // `runs_` is null if the block is contiguous.
};

// MemoryCursor iterates over the contiguous pieces of a block, starting at any byte offset.
// REQUIRES: the BlockMemory outlives the cursor.
class MemoryCursor {
 public:
  MemoryCursor(const BlockMemory& memory, uint64_t offset);
  // Returns the next contiguous piece, cut to `bytes_max`, or an empty span at the end of the
  // block.
  // REQUIRES: bytes_max > 0.
  std::span<uint8_t> next(uint64_t bytes_max);
  // gather() copies data from the cursor's position in the block into a contiguous buffer.
  // scatter() copies in the other direction. Both stop at the end of the block.
  void gather(uint8_t* ours, uint64_t bytes);
  void scatter(const uint8_t* ours, uint64_t bytes);

 private:
  void seek(uint64_t offset);
  bool next_piece();
  template <class Ours, class Copy>
  void copy(Ours* ours, uint64_t bytes, Copy&& copy_matrix);
  PieceMatrix next_matrix(uint64_t bytes_max);

  const BlockMemory::Runs* runs_;
  uintptr_t origin_;
  size_t run_ = 0;
  uintptr_t piece_ = 0;  // `piece_` is the start of the contiguous range that the cursor is in.
  uint64_t used_ = 0;    // `used_` is the cursor's byte offset within the current contiguous range.
  uint64_t piece_bytes_ = 0;
  // index_[d] is the cursor's index along dimension d of the current strided array.
  std::array<uint64_t, kArrayDimsMax> index_;
};

// Returns true if a block overlaps itself or another block. It is not safe to write to such blocks.
//
// A layout with over a million interleaved rows is too costly to check. To be safe, the function
// returns true for such a layout.
bool any_overlap(std::span<const BlockMemory> blocks);
// Returns whether `a` and `b` share a byte. Overlaps within `a` or within `b` are ignored.
bool any_overlap(std::span<const BlockMemory> a, std::span<const BlockMemory> b);

void zero(const BlockMemory& memory);

}  // namespace kvstore
