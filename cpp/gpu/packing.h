// The Packing class lays out GPU blocks in a host staging buffer when the gather/scatter kernel is
// not used. The data is arranged as in GPU memory, but without gaps, so each contiguous GPU range
// needs only one DMA copy.
//
// For example, a KV page with interleaved heads and tokens takes a single DMA copy. The CPU
// converts the layout later, when it copies the block out of the staging buffer and checksums it.
// Threads: only one thread may use an object at a time.
#pragma once

#include <cstdint>
#include <deque>
#include <memory>
#include <span>
#include <vector>

#include "gpu/device_stream.h"
#include "memory/block_memory.h"

namespace kvstore {

class Packing {
 public:
  // REQUIRES: `host` has room for all blocks, and `blocks` outlives this object.
  Packing(std::span<const BlockMemory> blocks, uint8_t* host);

  // Returns a strided view of each block in the staging buffer, with the same logical byte order as
  // on the GPU.
  const std::vector<BlockMemory>& on_host() const { return on_host_; }
  // Appends the DMA copies that move the start of a block between the GPU and the staging buffer.
  // `bytes` is the length to copy.
  void add_copies(size_t block, uint64_t bytes, std::vector<DeviceCopy>* copies) const;

 private:
  // A Piece is one contiguous copy. `device` is an offset from the block's origin on the GPU, and
  // `host` is an offset from the block's start in the staging buffer.
  struct Piece {
    uint64_t device;
    uint64_t host;
    uint64_t bytes;
  };
  struct Layout {  // Blocks with the same sizes and strides share one Layout.
    std::vector<Piece> pieces;
    std::shared_ptr<const BlockMemory::Runs> runs;
  };
  static Layout make_layout(const BlockMemory::Runs& runs);
  static void lay_out_run(const StridedRun& run, uint64_t host, Layout* layout,
                          BlockMemory::Runs* runs);
  static void add_pieces(Piece piece, std::span<const StridedRun::Dim> dims,
                         std::span<const uint64_t> steps, std::vector<Piece>* pieces);

  std::span<const BlockMemory> blocks_;
  std::vector<BlockMemory> on_host_;
  std::vector<uint8_t*> starts_;  // starts_[i] is where block i starts in the staging buffer.
  std::vector<const Layout*> layout_of_;  // layout_of_[i] is null if block i is contiguous.
  std::deque<Layout> layouts_;
};

}  // namespace kvstore
