// The client of a node or a cluster in other processes. This is the folder's entry point.
//   node_client.h     the calls of a store as messages to one node, and the seam to the data paths
//   path_*.cc         how blocks move: over shared memory, TCP or UCX
//   node_session.h    the handshake, pooled connections (link.h) and reconnects (keeper.h)
//   connect.cc        which of the two clients an address gets
//   cluster_client.h  replication and failover over the nodes of cluster_map.h
//   any_memory.h      puts and gets of any memory, the GPU's included
//   transfers.h       calls in the background
#pragma once

#include "client/node_session.h"
#include "transfer/transport.h"

namespace kvstore {

// Returns the client of whoever answers at the address, a node or a master. Returns null, with
// `failed` (kRefused, or another reason) and a message for the user.
std::unique_ptr<Transport> connect(ClientOptions options, unsigned copy_threads, Io* failed,
                                   std::string* error);

}  // namespace kvstore
