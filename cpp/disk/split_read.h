// SplitRead turns a read of blocks, some of which are split (split_blocks.h), into a read of their
// fragments. It reports a split block once all of its fragments have arrived.
// Threads: one. The arguments must outlive the object.
#pragma once

#include "disk/disks.h"

namespace kvstore {

class SplitRead {
 public:
  SplitRead(const Disks& disks, DiskMemoryPool& memories, std::span<const DiskFound> blocks,
            const TierReader& reader);
  // Read these fragments with this reader, and then call end(). A whole block is one fragment.
  std::span<const DiskFound> fragments() const { return fragments_; }
  TierReader fragment_reader();
  // Reports the blocks that were begun but not completed as missed.
  void end();

 private:
  using Result = TierReader::Result;
  struct Origin {
    size_t block = 0;
    uint64_t start = 0;  // This is the fragment's offset within the block.
  };
  struct Gathering {
    TierReader::Target target;
    uint64_t missing_bytes = 0;
    Result result = Result::kInTarget;
  };
  std::optional<TierReader::Target> prepare(size_t fragment);
  void take(size_t fragment, Result result, std::span<const uint8_t> bytes);

  DiskMemoryPool& memories_;
  const std::span<const DiskFound> blocks_;
  const TierReader& reader_;
  std::vector<DiskFound> fragments_;
  std::vector<Origin> origins_;            // origins_[i] describes fragments_[i].
  std::map<size_t, Gathering> gathering_;  // These are the split blocks that are being read.
};

}  // namespace kvstore
