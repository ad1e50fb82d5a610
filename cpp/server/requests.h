// What a node answers to one request of a session (docs/wire.md): a function of message and table,
// without sockets.
#pragma once

#include <cstdint>
#include <memory>
#include <span>

#include "node/transport_local.h"
#include "server/exposure.h"
#include "server/service.h"

namespace kvstore {

class Reader;  // requests_ucx.cc

struct RequestContext {
  std::shared_ptr<LocalTransport> store;     // acts for the client
  bool maps_memory = false;                  // the client copies by itself
  uint64_t leases_max = uint64_t{1} << 20;   // blocks it may ask for and not release
  std::shared_ptr<Reader> reader = nullptr;  // reads over UCX, once it has asked for that
  bool trusted = false;  // It has the cluster's token, so a socket may refer to the pool's pages.
};

Outcome serve(const RequestContext& context, const wire::FrameHeader& header,
              std::span<const uint8_t> body, Nanos now);

OpenService serve_node(const std::shared_ptr<Node>& node,
                       std::shared_ptr<Exposure> exposure = nullptr);

}  // namespace kvstore
