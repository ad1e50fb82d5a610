// What the gather/scatter kernel is told: spans of blocks as its moves, shapes and bases. A table
// grows with the number of blocks plus the number of layers, not with their product.
// Threads: one at a time.
#pragma once

#include <cstdint>
#include <span>
#include <unordered_map>
#include <vector>

#include "gpu/gather_scatter.h"
#include "memory/block_memory.h"

namespace kvstore {

// Some consecutive bytes of a block on the GPU, and their place in flat memory.
struct BlockSpan {
  const BlockMemory* block;
  uint64_t first;
  uint64_t bytes;
  uintptr_t flat;  // where byte 0 of the block would be
};

// The flat memory has `width` bytes of the block every `stride`; without a width it has no gaps.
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
  // REQUIRES: it takes every span, and none is empty.
  MoveTable(std::span<const BlockSpan> spans, FlatStride flat);

  uint64_t bytes() const;
  // Writes the table to `host`, and returns the kernel's argument for a copy of it at `device`.
  kernel::Launch write(uint8_t* host, uint64_t device, bool to_gpu) const;

 private:
  struct ShapeExtent {
    uint64_t end_byte;
    uint64_t offsets;  // all its lengths, strides and bases, ORed: they decide the word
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
  std::vector<ShapeExtent> extents_;  // one for each shape
  std::vector<kernel::u64> bases_;
  std::unordered_map<const BlockMemory::Runs*, Shapes> known_;
  uint32_t num_tiles_ = 0;
};

}  // namespace kvstore
