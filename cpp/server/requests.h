// What a node answers to one request of a session (docs/wire.md): a function of message and table,
// without sockets.
#pragma once

#include <cstdint>
#include <memory>
#include <span>

#include "node/transport_local.h"
#include "server/service.h"
#include "wire/ucx.h"

namespace kvstore {

class Exposure;  // requests_ucx.cc
class Reader;

struct RequestContext {
  std::shared_ptr<LocalTransport> store;     // acts for the client
  bool maps_memory = false;                  // the client copies by itself
  uint64_t leases_max = uint64_t{1} << 20;   // blocks it may ask for and not release
  std::shared_ptr<Reader> reader = nullptr;  // reads over UCX, once it has asked for that
  bool trusted = false;  // It has the cluster's token, so a socket may refer to the pool's pages.
};

Outcome serve(const RequestContext& context, const wire::FrameHeader& header,
              std::span<const uint8_t> body, Nanos now);

// For clients that read the memory over UCX; null, with why. Its ports know no token. A card locks
// all of the memory, which takes a while.
std::shared_ptr<Exposure> expose(std::shared_ptr<Node> node, std::string* error);
Fabrics nics_of(const Exposure& exposure);  // It is empty if the node has no NIC.

OpenService serve_node(const std::shared_ptr<Node>& node,
                       std::shared_ptr<Exposure> exposure = nullptr);

}  // namespace kvstore
