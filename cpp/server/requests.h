// These functions handle a client's requests at a node (docs/wire.md). They operate on the block
// table and build the replies, but do no socket I/O.
#pragma once

#include <cstdint>
#include <memory>
#include <span>

#include "node/transport_local.h"
#include "server/exposure.h"
#include "server/service.h"

namespace kvstore {

class Reader;  // Reader is defined in requests_ucx.cc.

struct RequestContext {
  // `store` executes this client's operations on the node's blocks.
  std::shared_ptr<LocalTransport> store;
  bool maps_memory = false;  // If set, the client copies blocks itself through shared memory.
  // A session may lease at most this many blocks at once.
  uint64_t leases_max = uint64_t{1} << 20;
  // `reader` reads the data of a put from the client's memory over UCX. It is null without UCX.
  std::shared_ptr<Reader> reader = nullptr;
  // `trusted` is false if the client authenticated with a tenant's token. The node never uses
  // zero-copy sends for such a client.
  bool trusted = false;
};

Outcome serve(const RequestContext& context, const wire::FrameHeader& header,
              std::span<const uint8_t> body, Nanos now);

OpenService serve_node(const std::shared_ptr<Node>& node,
                       std::shared_ptr<Exposure> exposure = nullptr);

}  // namespace kvstore
