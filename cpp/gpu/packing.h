// This class lays out GPU blocks in a host staging buffer. It is used when the gather/scatter
// kernel is unavailable and all data must move by DMA.
//
// The staging buffer keeps a block's bytes in the same order as on the GPU. Each contiguous GPU
// range then needs only one DMA copy.
//
// The store may order a block's bytes differently from the GPU. The CPU reorders them as it copies
// the block into or out of the staging buffer.
//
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

  // Returns the address and strides of each block in the staging buffer. The CPU uses them to read
  // or write the block like any other block in host memory.
  const std::vector<BlockMemory>& on_host() const { return on_host_; }
  // Appends the DMA copies that move one block between the GPU and the staging buffer. If `bytes`
  // is less than the block's size, the end of the block is left out.
  void add_copies(size_t block, uint64_t bytes, std::vector<DeviceCopy>* copies) const;

 private:
  // A Piece is one contiguous range of a block. `device` and `host` are its offsets within the
  // block, on the GPU and in the staging buffer respectively.
  struct Piece {
    uint64_t device;
    uint64_t host;
    uint64_t bytes;
  };
  struct Layout {  // Consecutive blocks from the same tensors share one Layout.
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
