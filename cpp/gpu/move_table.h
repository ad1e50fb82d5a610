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
  // `flat` is the address of the block's byte 0 in the DRAM pool or staging buffer.
  uintptr_t flat;
};

// This struct describes a block that is stored in evenly spaced pieces. `width` is the size of a
// piece in bytes, or 0 if the block is contiguous.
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
  // Writes this table to `host`, and returns the kernel's launch argument. The kernel will read the
  // table at the address `device`, so the caller must make it available there.
  kernel::Launch write(uint8_t* host, uint64_t device, bool to_gpu) const;

 private:
  struct ShapeExtent {
    uint64_t end_byte;
    // `offsets` is the bitwise OR of all lengths, strides and base addresses. Its lowest set bit
    // gives their common alignment.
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
