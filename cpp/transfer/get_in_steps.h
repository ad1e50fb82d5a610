// A stepped get reads blocks from a node's SSD tier a few at a time. It can therefore read more
// than the node's DRAM holds, and it overlaps copying with disk reads.
//
// A get first asks for all its blocks. The node returns those in DRAM. It also loads those on SSD,
// if they are few and DRAM has room. If they are many, it only marks them as recently used.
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

// kDeferred tells the client to ask again, because the block is still on SSD. A node returns it
// only if the request sets CallLimits::ssd_bytes_max.
inline constexpr Status kDeferred = Status::kOutOfSpace;

// A large get from SSD could evict blocks that it has yet to read. To prevent that, WholeGet first
// marks all of the get's blocks as recently used.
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
