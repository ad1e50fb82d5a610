// Several ranks may need the same remote blocks, for example all ranks of an MLA model. They then
// pass the blocks through the node of their own host, so that each crosses the network only once:
//   1. Every rank leases the blocks at the remote node. So each gets the same answers and checksums
//      as if it read alone, and a removed block is a miss.
//   2. The local node gives each block to the first rank that asks (node/shared_copies.h).
//   3. That rank receives the block straight into the local node's shared memory.
//   4. All ranks copy the block from there, and check it against their own leases.
//
// Threads: any thread may call get_shared().
#pragma once

#include "node_client/node_client.h"

namespace kvstore {

// Gets one slice from the node of `far`, through the node of `near`. The callback `get_alone` reads
// the blocks for which that fails, for example because `near` is full or a rank has stalled.
GetOutcome get_shared(NodeClient& far, NodeClient& near, KeySpan keys, const Memories& blocks,
                      ByteRange range, const CallLimits& limits,
                      const std::function<GetOutcome(KeySpan, const Memories&)>& get_alone);

}  // namespace kvstore
