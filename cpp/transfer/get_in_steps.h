// Gets more from one node's SSD tier than its DRAM holds, and copies blocks while later ones are read.
//
//   1. The first request takes the blocks that are in DRAM. If much is on the SSD, the node defers
//      those blocks: it only marks them as used. It also defers those for which it has no DRAM.
//   2. A few threads ask for the deferred blocks in order, some MiB at a time. While one of them
//      copies, the disks read for the others. Each releases its blocks before it asks again.
//   3. That has made the chain's tail younger than its head, so the whole chain is touched.
//
// Threads: any.
#pragma once

#include "memory/copier.h"
#include "transfer/transport.h"

namespace kvstore {

// Only a request whose limits have `ssd_bytes_max` gets this status for a block.
inline constexpr Status kDeferred = Status::kOutOfSpace;

// The node of a get.
struct SteppedNode {
  std::function<GetOutcome(KeySpan, const Memories&, const CallLimits&)> get;
  std::function<void(KeySpan, const CallLimits&)> touch;
  Copier& copier;
  Endpoint& endpoint;
};

// A block that the SSD does not give in three quarters of the time is a miss.
GetOutcome get_in_steps(const SteppedNode& node, KeySpan keys, const Memories& blocks,
                        const CallLimits& limits);

}  // namespace kvstore
