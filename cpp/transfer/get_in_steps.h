// A stepped get reads blocks from a node's SSD tier a few at a time. It can therefore read more
// than the node's DRAM holds, and it overlaps copying with disk reads.
//
// A get first asks the node for all its blocks. If many of them are on SSD, the node returns only
// those in DRAM, and marks the rest as recently used. A block also stays on SSD if the node has no
// free DRAM for it.
//
// Several threads fetch the blocks that are on SSD, a few MiB per request. This keeps the disks
// busy while a thread is copying. Each thread releases its leases between requests.
//
// Threads: any thread may start a get.
#pragma once

#include <map>

#include "memory/copier.h"
#include "transfer/transport.h"

namespace kvstore {

// In the reply to a get, kOutOfSpace means "the block is still on SSD, so ask again". kDeferred is
// a clearer name for that case. It occurs only if the request sets CallLimits::ssd_bytes_max.
inline constexpr Status kDeferred = Status::kOutOfSpace;

// Loading blocks from SSD evicts other blocks, which the same get may still need. This class
// protects them by marking all the requested blocks as recently used.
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
  // make_touch returns a callback that marks blocks as recently used on this node. The callback
  // must stay valid until WholeGet::end(), which runs after get_in_steps() returns.
  std::function<WholeGet::Touch()> make_touch;
  Copier& copier;
  Endpoint& endpoint;
};

// Reads blocks from one node, and fetches those on SSD in small batches. No new batch starts in the
// last quarter of the timeout. The blocks that were not fetched are reported as misses.
GetOutcome get_in_steps(const SteppedNode& node, KeySpan keys, const Memories& blocks,
                        const CallLimits& limits);

}  // namespace kvstore
