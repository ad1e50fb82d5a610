// Checks blocks in DRAM against their checksums, and drops the bad ones. It does so when a reader
// asks, and in the background, so that bad memory is found before somebody needs it.
// Threads: any, but scrub() on one at a time.
#pragma once

#include "node/table.h"

namespace kvstore {

class Scrubber {
 public:
  Scrubber(Segment& segment, const Stripes& stripes, BlockTable& table)
      : segment_(segment), stripes_(stripes), table_(table) {}
  bool check(const Found& leased);  // Returns whether the block is good.
  // Checks the next blocks up to either bound. It takes no lease, so eviction never waits for it.
  void scrub(uint64_t bytes_max, uint32_t blocks_max);

 private:
  bool intact(const Found& block) const;
  std::optional<uint64_t> scrub_next();  // Returns the bytes, or nothing at the end of a stripe.

  Segment& segment_;
  const Stripes& stripes_;
  BlockTable& table_;
  uint32_t next_stripe_ = 0, next_id_ = 0;
};

}  // namespace kvstore
