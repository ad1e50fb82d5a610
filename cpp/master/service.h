// The master's Service handles its wire requests (docs/wire.md): block lookups, membership queries
// and the nodes' reports. It does no I/O, since the Server owns the sockets.
#pragma once

#include "master/master.h"
#include "server/service.h"

namespace kvstore {

OpenService serve_master(std::shared_ptr<Master> master);

}  // namespace kvstore
