// Gets more from one node's SSD tier than its DRAM holds, and copies blocks while later ones are read.
//
//   1. The first request takes the blocks that are in DRAM. If much is on the SSD, the node defers
//      those blocks: it only marks them as used. It also defers those for which it has no DRAM.
//   2. A few threads ask for the deferred blocks in order, some MiB at a time. While one of them
//      copies, the disks read for the others. Each releases its blocks before it asks again.
//
// Threads: any.
#pragma once

#include <map>

#include "memory/copier.h"
#include "transfer/transport.h"

namespace kvstore {

// Only a request whose limits have `ssd_bytes_max` gets this status for a block.
inline constexpr Status kDeferred = Status::kOutOfSpace;

// A user's get, which may reach each node in many chunks. A node that defers blocks touches all its
// keys twice. The first touch keeps promotions from pushing later chunks off the SSD. The second
// one makes the chain's head younger than its tail again, so that the tail is evicted first.
class WholeGet {
 public:
  using Touch = std::function<void(KeySpan, const CallLimits&)>;
  explicit WholeGet(KeySpan keys) : keys_(keys) {}
  void begin_steps(const Endpoint& node, const Touch& touch, size_t num_asked,
                   const CallLimits& limits);
  void end(const CallLimits& limits);

 private:
  const KeySpan keys_;
  std::mutex mutex_;
  std::map<const Endpoint*, Touch> nodes_;  // guarded by mutex_
};

// The node of a get.
struct SteppedNode {
  std::function<GetOutcome(KeySpan, const Memories&, const CallLimits&)> get;
  std::function<WholeGet::Touch()> make_touch;  // Its result is used until the whole get ends.
  Copier& copier;
  Endpoint& endpoint;
};

// A block that the SSD does not give in three quarters of the time is a miss.
GetOutcome get_in_steps(const SteppedNode& node, KeySpan keys, const Memories& blocks,
                        const CallLimits& limits);

}  // namespace kvstore
