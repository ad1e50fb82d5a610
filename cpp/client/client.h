// The client of a node or a cluster in other processes. This is the folder's entry point.
//   node_client.h     the calls of a store as messages to one node, and the seam to the data paths
//   path_*.cc         how blocks move: over shared memory, TCP or UCX
//   node_session.h    the session with one server: handshake, connections, health and paths
//   connect.cc        which of the two clients an address gets
//   cluster_client.h  replication and failover over the nodes of cluster_map.h
//   all_nodes.h       removals and upserts, which must reach every member
//   admin.h           the client of the tools
//   any_memory.h      puts and gets of any memory, the GPU's included
//   transfers.h       calls in the background
#pragma once

#include "client/node_session.h"
#include "client/transport_choice.h"

namespace kvstore {

// Returns the client of whoever answers at the address, a node or a master; null after a failure.
std::unique_ptr<TransportChoice> connect(ClientOptions options, unsigned copy_threads,
                                         Failure* failure);

}  // namespace kvstore
