// How blocks on a device stand in host memory on the staged path: bytes that touch are one copy, and the
// copies lie one behind the other, in the device's own order. So a page whose heads and tokens are
// woven into each other crosses as a whole; the host puts it in order while it copies and checks.
// Threads: one at a time.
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
  // `host` has room for all of the blocks. REQUIRES: they outlive this.
  Packing(std::span<const BlockMemory> blocks, uint8_t* host);

  // The same bytes in the same logical order, on the host.
  const std::vector<BlockMemory>& on_host() const { return on_host_; }
  // What lies between the two for the first `bytes` of a block.
  void add_copies(size_t block, uint64_t bytes, std::vector<DeviceCopy>* copies) const;

 private:
  // A piece of touching bytes, relative to the block's origin, and to where the block is packed.
  struct Piece {
    uint64_t device;
    uint64_t host;
    uint64_t bytes;
  };
  struct Layout {  // of all blocks with the same runs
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
  std::vector<uint8_t*> starts_;          // of each block on the host
  std::vector<const Layout*> layout_of_;  // null: it has no other order
  std::deque<Layout> layouts_;
};

}  // namespace kvstore
