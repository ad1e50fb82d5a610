// BlockMemory describes where a block's bytes are in the caller's memory, as a list of strided
// runs. Run addresses are integer offsets from the block's origin, so all blocks of one tensor can
// share one list.
//
// Ownership: a description neither copies nor owns the memory, so its creator must keep that alive.
// Threads: any thread may read a finished BlockMemory. A MemoryCursor belongs to one thread.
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

inline constexpr size_t kArrayDimsMax = 64;  // Python's buffer protocol has the same limit.

// A StridedRun is a multi-dimensional array of contiguous pieces, each `piece_bytes` long. The last
// dimension varies fastest. make_run() merges dimensions where it can, so a contiguous array
// becomes a single piece with no dimensions.
struct StridedRun {
  struct Dim {
    uint64_t count;  // The count is always at least 2.
    int64_t stride;  // The stride is in bytes, and may be zero or negative.
  };
  uintptr_t base = 0;        // `base` is the offset of the first piece from the block's origin.
  uint64_t piece_bytes = 0;  // An empty run has a piece size of 0 and no dimensions.
  std::vector<Dim> dims;

  uint64_t bytes() const;
};

// Makes a run from an array's shape and byte strides, as Python's buffer protocol gives them. Empty
// `strides` mean C order.
// REQUIRES: there are at most kArrayDimsMax dimensions, and the array's size and address span fit
// into int64_t.
StridedRun make_run(uintptr_t base, uint64_t item_bytes, std::span<const int64_t> shape,
                    std::span<const int64_t> strides);

// Appends `run` to `runs`. An empty run is dropped, and adjacent contiguous runs are merged.
void append_run(std::vector<StridedRun>* runs, StridedRun run);

// BlockMemory lists the runs of one block in the block's byte order. A contiguous block, which is
// the common case, needs only an address and a length. Strided blocks of one tensor share their
// runs.
class BlockMemory {
 public:
  using Runs = std::vector<StridedRun>;

  BlockMemory() = default;
  BlockMemory(uintptr_t origin, uint64_t bytes) : origin_(origin), bytes_(bytes) {}
  BlockMemory(uintptr_t origin, std::shared_ptr<const Runs> runs);

  uint64_t bytes() const { return bytes_; }
  // Returns the address that the runs are relative to, or the start of a contiguous block.
  uintptr_t origin() const { return origin_; }
  const Runs* runs() const { return runs_.get(); }
  // Returns whether the pieces are too small to copy efficiently one by one. Such a block should be
  // copied with MemoryCursor::gather() or scatter().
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
  std::shared_ptr<const Runs> runs_;  // The pointer is null for a contiguous block.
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
  // gather() copies the block's next `bytes` into the contiguous buffer `ours`, and scatter()
  // copies them from it. Both stop at the end of the block.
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
  uintptr_t piece_ = 0;  // `piece_` is the address of the current piece.
  uint64_t used_ = 0;    // This many bytes of the current piece have been consumed.
  uint64_t piece_bytes_ = 0;
  // index_[d] is the current piece's index in dimension d of the current run.
  std::array<uint64_t, kArrayDimsMax> index_;
};

// Returns whether any two blocks share a byte, or a block overlaps itself. Such memory is rejected
// as a copy destination.
//
// Runs with disjoint address ranges cost only a sort; otherwise the cost grows with the number of
// interleaved pieces. The result is exact, with one exception: a layout whose dimensions do not
// nest, and which splits into more than a million runs, is assumed to overlap.
bool any_overlap(std::span<const BlockMemory> blocks);
// Returns whether `a` and `b` share a byte. Overlaps within `a` or within `b` are ignored.
bool any_overlap(std::span<const BlockMemory> a, std::span<const BlockMemory> b);

void zero(const BlockMemory& memory);

}  // namespace kvstore
