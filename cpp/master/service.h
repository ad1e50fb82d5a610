// This Service handles requests to the master: block lookups, membership queries and reports from
// nodes (docs/wire.md). It does no I/O, since the Server owns the sockets.
#pragma once

#include "master/master.h"
#include "server/service.h"

namespace kvstore {

OpenService serve_master(std::shared_ptr<Master> master);

}  // namespace kvstore
