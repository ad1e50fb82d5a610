// Scrubber verifies the checksums of blocks in DRAM, and drops corrupt blocks. It runs at a
// reader's request, and also in the background, to find bad memory before a client needs it.
// Threads: any, but only one at a time may call scrub().
#pragma once

#include "node/table.h"

namespace kvstore {

class Scrubber {
 public:
  Scrubber(Segment& segment, const Stripes& stripes, BlockTable& table)
      : segment_(segment), stripes_(stripes), table_(table) {}
  bool check(const Found& leased);  // Returns whether the block is intact, and drops it if not.
  // Verifies the next blocks, up to the given limits. It takes no leases, so it never delays
  // eviction.
  void scrub(uint64_t bytes_max, uint32_t blocks_max);

 private:
  bool intact(const Found& block) const;
  // Verifies the next block and returns its length. Returns nullopt at the end of the current
  // stripe (1/64 of the block table).
  std::optional<uint64_t> scrub_next();

  Segment& segment_;
  const Stripes& stripes_;
  BlockTable& table_;
  uint32_t next_stripe_ = 0, next_id_ = 0;
};

}  // namespace kvstore
