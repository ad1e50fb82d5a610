// What a master answers on the wire (docs/wire.md): where blocks are, who the members are, and the
// nodes' reports. It has no socket.
#pragma once

#include "master/master.h"
#include "server/service.h"

namespace kvstore {

OpenService serve_master(std::shared_ptr<Master> master);

}  // namespace kvstore
