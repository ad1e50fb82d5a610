// Packing decides where the bytes of GPU blocks go in a host staging buffer. It is used when the
// gather/scatter kernel is unavailable, so all data must move by DMA.
//
// The staging buffer keeps the bytes in the same order as GPU memory, but without the gaps. Each
// contiguous GPU range then needs only one DMA copy, even if it interleaves heads and tokens.
//
// The CPU converts between the GPU's layout and the stored layout. It does so while it copies a
// block into or out of the staging buffer and computes the checksum.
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
  // A Piece is one contiguous range of a block. `device` is its offset from the block's GPU
  // address. `host` is its offset from the block's address in the staging buffer.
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
