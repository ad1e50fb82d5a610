// MoveTable builds the input arrays of the gather/scatter kernel from a list of block ranges. Its
// size grows with the number of blocks plus the number of layers, not with their product.
// Threads: only one thread may use a table at a time.
#pragma once

#include <cstdint>
#include <span>
#include <unordered_map>
#include <vector>

#include "gpu/gather_scatter.h"
#include "memory/block_memory.h"

namespace kvstore {

// A BlockSpan pairs a byte range of a block on the GPU with its location in flat memory.
struct BlockSpan {
  const BlockMemory* block;
  uint64_t first;
  uint64_t bytes;
  uintptr_t flat;  // Byte 0 of the block corresponds to this address, even if `first` is not 0.
};

// FlatStride describes flat memory that holds `width` bytes of the block every `stride` bytes. A
// width of 0 means that the block is contiguous.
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
  // REQUIRES: takes() is true for every span, and no span is empty.
  MoveTable(std::span<const BlockSpan> spans, FlatStride flat);

  uint64_t bytes() const;
  // Writes the table to `host`, and returns the kernel's argument. The caller must make the table
  // available at the GPU address `device`.
  kernel::Launch write(uint8_t* host, uint64_t device, bool to_gpu) const;

 private:
  struct ShapeExtent {
    uint64_t end_byte;
    // `offsets` is the bitwise OR of the shape's lengths, strides and bases. Its lowest set bit
    // limits the kernel's access size.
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
  std::vector<ShapeExtent> extents_;  // extents_[i] belongs to shapes_[i].
  std::vector<kernel::u64> bases_;
  std::unordered_map<const BlockMemory::Runs*, Shapes> known_;
  uint32_t num_tiles_ = 0;
};

}  // namespace kvstore
