// A stepped get reads blocks from a node's SSD tier a few at a time. It can therefore read more
// than the node's DRAM holds, and it overlaps copying with disk reads.
//
// A get first asks the node for all its blocks. If many of them are on SSD, the node returns only
// those in DRAM, and marks the rest as recently used. A block also stays on SSD if the node has no
// free DRAM for it.
//
// Several lanes of the window fetch the blocks that are on SSD, a few MiB per request. This keeps
// the disks busy while a lane is copying. Each lane releases its leases between requests.
//
// Threads: any thread may start a get.
#pragma once

#include <map>
#include <set>

#include "transfer/slices.h"

namespace kvstore {

// In the reply to a get, kOutOfSpace means "the block is still on SSD, so ask again". kDeferred is
// a clearer name for that case. It occurs only if the request sets CallLimits::ssd_bytes_max.
inline constexpr Status kDeferred = Status::kOutOfSpace;

// A node orders the blocks of one request so that it evicts a prompt from its end. WholeGet restores
// that order at each node that a get has asked in several requests.
class WholeGet {
 public:
  // Unless `waits` is true, a Touch may return before the node has applied it.
  using Touch = std::function<void(KeySpan, const CallLimits&, bool waits)>;
  explicit WholeGet(KeySpan keys) : keys_(keys) {}
  void touch_at_end(const Endpoint& node, const Touch& touch);
  // Loading blocks from SSD evicts others, which the same get may still need. This method protects
  // them by marking all the requested blocks as recently used.
  void begin_steps(const Endpoint& node, const Touch& touch, size_t num_asked,
                   const CallLimits& limits);
  void end(const CallLimits& limits);

 private:
  const KeySpan keys_;
  std::mutex mutex_;  // This mutex guards the members below.
  std::map<const Endpoint*, Touch> nodes_;
  std::set<const Endpoint*> stepping_;
};

// SteppedNode gives get_in_steps() access to the node that it reads from.
struct SteppedNode {
  std::function<Slicing(const Memories&, const CallLimits&)> slices;
  std::function<GetOutcome(KeySpan, const Memories&, const CallLimits&)> get_slice;
  // make_touch returns a callback that marks blocks as recently used on this node. The callback
  // must stay valid until WholeGet::end(), which runs after get_in_steps() returns.
  std::function<WholeGet::Touch()> make_touch;
  Window& window;
  Endpoint& endpoint;
};

// Reads blocks from one node, and fetches those on SSD in small batches. No new batch starts in the
// last quarter of the timeout. The blocks that were not fetched are reported as misses.
GetOutcome get_in_steps(const SteppedNode& node, KeySpan keys, const Memories& blocks,
                        const CallLimits& limits);

}  // namespace kvstore
