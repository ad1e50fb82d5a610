// A stepped get reads blocks from a node's SSD tier a few at a time. It can therefore read more
// than the node's DRAM holds, and it overlaps copying with disk reads.
//
// The first request of a get asks for all the blocks. If many of them are on SSD, the node returns
// only those in DRAM, and marks the rest as recently used. The node also skips an SSD block when it
// has no free DRAM for it.
//
// A few threads then request the remaining SSD blocks in order, a few MiB at a time. While one
// thread copies, the disks read for the others. Each thread releases its leases before its next
// request.
//
// Threads: any thread may start a get.
#pragma once

#include <map>

#include "memory/copier.h"
#include "transfer/transport.h"

namespace kvstore {

// kDeferred means that the node has the block on SSD but has not loaded it, so the client must ask
// again. Only requests that set CallLimits::ssd_bytes_max can receive this status.
inline constexpr Status kDeferred = Status::kOutOfSpace;

// A large get from SSD takes several requests, and the early ones could evict blocks that the later
// ones need. WholeGet therefore marks all the blocks as recently used at the start. When the get is
// done, end() restores their eviction order.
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
  // must stay valid after get_in_steps() returns, because WholeGet::end() calls it.
  std::function<WholeGet::Touch()> make_touch;
  Copier& copier;
  Endpoint& endpoint;
};

// Reads blocks from one node, and fetches those on SSD in small batches. No new batch starts in the
// last quarter of the timeout. The blocks that were not fetched are reported as misses.
GetOutcome get_in_steps(const SteppedNode& node, KeySpan keys, const Memories& blocks,
                        const CallLimits& limits);

}  // namespace kvstore
