// Runs a node, its server and its clients in one process, over real sockets and shared memory.
#pragma once

#include <dlfcn.h>
#include <doctest/doctest.h>

#include <memory>
#include <string>
#include <vector>

#include "client/client.h"
#include "core.h"
#include "server/requests.h"
#include "server/server.h"

namespace kvstore {

inline constexpr uint64_t kPart = 64 << 10;
inline const std::string kSocket = "/tmp/kvstore-test-" + std::to_string(getpid()) + ".sock";

// Returns the transports to test, including UCX if KVSTORE_UCX_LIBRARY is set. Client and node then
// share one UCX instance, which reads from itself.
inline std::vector<PathKind> ways() {
  std::vector<PathKind> all{PathKind::kTcp, PathKind::kShm};
  const char* const library = getenv("KVSTORE_UCX_LIBRARY");
  if (library == nullptr) return all;
  // Loading the library first makes later lookups by name find it instead of the system's UCX.
  REQUIRE(dlopen(library, RTLD_NOW) != nullptr);
  all.push_back(PathKind::kUcx);
  return all;
}

struct Served {
  explicit Served(uint32_t frames = 16, Nanos lease = 30'000 * kMillisecond) {
    NodeOptions options;
    options.dram_bytes = frames * kFrameBytes;
    options.copy_threads = 1;
    options.lease_ns = lease;
    options.view_fraction = 0.5;
    node = Node::open(options, &error);
    REQUIRE_MESSAGE(node != nullptr, error);
    REQUIRE(node->settle(monotonic_now() + 60'000 * kMillisecond));
    serve();
  }
  void serve() {
    ServerOptions options;
    options.listen = {*Address::parse("127.0.0.1:" + std::to_string(port), &error),
                      *Address::parse("unix:" + kSocket, &error)};
    options.token = Token("token");
    options.io_threads = 2;
    std::shared_ptr<Exposure> exposure;
    if (std::ranges::count(ways(), PathKind::kUcx) > 0) {
      exposure = Exposure::open(node, &error);
      REQUIRE_MESSAGE(exposure != nullptr, error);
    }
    server = Server::start(serve_node(node, std::move(exposure)), options, &error);
    REQUIRE_MESSAGE(server != nullptr, error);
    port = server->addresses()[0].port;
  }
  std::shared_ptr<Transport> connect(PathKind way, const std::string& token = "token",
                                     bool waits = true) {
    ClientOptions options;
    options.address = server->addresses()[0];
    options.token = Token(token);
    options.record = "a namespace";
    options.part_bytes = kPart;
    options.path = way;
    options.wait = waits;
    options.timeout = options.locate = 10'000 * kMillisecond;
    Failure failure;
    const std::shared_ptr client = kvstore::connect(options, 2, &failure);
    if (client == nullptr) error = failure.text();
    return {client, client == nullptr ? nullptr : &client->current()};
  }
  // Waits until the sessions of disconnected clients have ended, and then audits the node.
  void settle() {
    while (server->counts()[1].second > 0) std::this_thread::yield();
    CHECK(node->num_granted() == 0);
    CHECK(node->audit() == "");
  }
  std::shared_ptr<Node> node;
  std::unique_ptr<Server> server;
  std::string error;
  uint16_t port = 0;
};

struct Batch {
  Batch(uint32_t first, std::vector<uint64_t> bytes) : keys(keys_of(first, bytes.size())) {
    for (uint32_t i = 0; i < bytes.size(); ++i) {
      data.push_back(payload(first + i, 1, bytes[i]));
      got.emplace_back(bytes[i]);
    }
    lengths = std::move(bytes);
    for (size_t i = 0; i < data.size(); ++i) {
      sources.emplace_back(reinterpret_cast<uintptr_t>(data[i].data()), lengths[i]);
      targets.emplace_back(reinterpret_cast<uintptr_t>(got[i].data()), lengths[i]);
    }
  }
  PutRequest request(uint32_t version, bool chain = true) const {
    return {keys, 0, lengths, {}, version, chain};
  }
  std::vector<BlockKey> keys;
  std::vector<uint64_t> lengths;
  std::vector<std::vector<uint8_t>> data, got;
  std::vector<BlockMemory> sources, targets;
};

inline CallLimits soon() { return {monotonic_now() + 20'000 * kMillisecond, nullptr, true}; }
inline const std::vector<Status> kFourOk(4, Status::kOk);

}  // namespace kvstore
