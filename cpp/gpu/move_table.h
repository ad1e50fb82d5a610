// MoveTable builds the input arrays of the gather/scatter kernel from a list of byte ranges to
// copy. The table's size is O(blocks + layers), not O(blocks * layers).
// Threads: only one thread may use a table at a time.
#pragma once

#include <cstdint>
#include <span>
#include <unordered_map>
#include <vector>

#include "gpu/gather_scatter.h"
#include "memory/block_memory.h"

namespace kvstore {

// A BlockSpan is a byte range of a GPU block, plus the block's address in the DRAM pool or staging
// buffer.
struct BlockSpan {
  const BlockMemory* block;
  uint64_t first;
  uint64_t bytes;
  // `flat` is where the block starts in the DRAM pool or staging buffer, even if the range to copy
  // starts in the middle of the block.
  uintptr_t flat;
};

// FlatStride describes a buffer in which a block is stored as pieces of `width` bytes that start
// `stride` bytes apart. A width of 0 means that the block is contiguous.
struct FlatStride {
  uint64_t width = 0;
  uint64_t stride = 0;
  uint64_t offset(uint64_t byte) const {
    return width == 0 ? byte : byte / width * stride + byte % width;
  }
};

class MoveTable {
 public:
  static bool takes(const BlockSpan& span) { return span.block->bytes() < kernel::kBytesMax; }
  // REQUIRES: every span has at least one byte, and its block is smaller than kernel::kBytesMax.
  MoveTable(std::span<const BlockSpan> spans, FlatStride flat);

  uint64_t bytes() const;
  // Writes the kernel's input arrays to `host`, and returns its launch argument. Before the launch,
  // the caller must make the arrays available at the GPU address `device`.
  kernel::Launch write(uint8_t* host, uint64_t device, bool to_gpu) const;

 private:
  struct ShapeExtent {
    uint64_t end_byte;
    // The kernel's loads and stores must be aligned. `offsets` is the bitwise OR of all lengths,
    // strides and base addresses, so its lowest set bit is the alignment that they all share.
    uint64_t offsets;
  };
  struct Shapes {
    size_t first, end;
  };
  Shapes shapes_of(const BlockMemory& block);
  void add_run(const StridedRun& run, size_t first_shape);
  void add_bases(uint64_t base, std::span<const StridedRun::Dim> outer);

  const FlatStride flat_;
  std::vector<kernel::Move> moves_;
  std::vector<kernel::Shape> shapes_;
  // extents_[i] holds the end offset and the alignment of shapes_[i].
  std::vector<ShapeExtent> extents_;
  std::vector<kernel::u64> bases_;
  std::unordered_map<const BlockMemory::Runs*, Shapes> known_;
  uint32_t num_tiles_ = 0;
};

}  // namespace kvstore
