// Finds the nodes to which a pin, a touch or a prefetch must go.
//
// The master's index names most of them. But it lacks what this client has just put on a node that
// cannot reach that master, so such nodes are asked too. Any thread may call the function.
#pragma once

#include <map>

#include "cluster_client/cluster_map.h"

namespace kvstore {

// Keys that no node holds are listed under no members.
using KeysByHolders = std::map<ClusterMap::Members, std::vector<BlockKey>>;
KeysByHolders find_holders(ClusterMap& map, KeyOperation operation, KeySpan keys,
                           const Deadline& wait);

}  // namespace kvstore
