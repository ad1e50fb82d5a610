// These functions find the nodes to which a pin, a touch or a prefetch must go.
//
// The master's index names most of them. But it lacks what this client has put on a node that cannot
// reach that master, so the client asks such nodes itself. Any thread may call the functions.
#pragma once

#include <map>

#include "cluster_client/cluster_map.h"

namespace kvstore {

// The keys that were not found are listed under no members.
using KeysByHolders = std::map<ClusterMap::Members, std::vector<BlockKey>>;

// Asks the master, and the nodes that seem unable to report this client's puts to it. Those get only
// the time of a prefix match. A background prefetch asks none of them.
KeysByHolders find_holders(ClusterMap& map, KeyOperation operation, KeySpan keys,
                           const Deadline& wait);
// Asks every node to which this client has put a block, since it may report only to another master.
KeysByHolders find_own_puts(ClusterMap& map, KeySpan keys);

}  // namespace kvstore
