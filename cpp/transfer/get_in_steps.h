// A stepped get reads blocks from a node's SSD tier a few at a time. It can therefore read more
// than the node's DRAM holds, and it overlaps copying with disk reads.
//
//   1. The first request reads the blocks that are in DRAM. If many blocks are on SSD, the node
//      defers them: it only marks them as used. It also defers blocks for which it has no DRAM.
//   2. A few threads request the deferred blocks in order, a few MiB at a time. While one thread
//      copies, the disks read for the others. Each releases its blocks before its next request.
//
// Threads: any thread may start a get.
#pragma once

#include <map>

#include "memory/copier.h"
#include "transfer/transport.h"

namespace kvstore {

// This status marks a block that is on SSD and must be requested again. Only requests that set
// CallLimits::ssd_bytes_max can receive it.
inline constexpr Status kDeferred = Status::kOutOfSpace;

// WholeGet keeps the eviction order correct when a get from SSD takes several requests. It first
// marks all the blocks as used, so that none is evicted before it is read. It marks them again at
// the end, so that the prompt's suffix is evicted before its prefix.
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
  std::map<const Endpoint*, Touch> nodes_;  // mutex_ guards this map.
};

// SteppedNode gives get_in_steps() access to the node that it reads from.
struct SteppedNode {
  std::function<GetOutcome(KeySpan, const Memories&, const CallLimits&)> get;
  // The callback that make_touch returns must stay valid until the whole get ends.
  std::function<WholeGet::Touch()> make_touch;
  Copier& copier;
  Endpoint& endpoint;
};

// Gets blocks from one node. Blocks still left on SSD after three quarters of the timeout are
// reported as misses.
GetOutcome get_in_steps(const SteppedNode& node, KeySpan keys, const Memories& blocks,
                        const CallLimits& limits);

}  // namespace kvstore
