// Tests GPU transfers on the fake driver (fake_cuda.cc). They must wait for the engine's kernels,
// never release memory too early, and leave no wrong block after a failure.
#include "gpu/device_stream.h"
#include "gpu_engine.h"
#include "node/transport_local.h"

namespace kvstore::on_gpu {
namespace {

// Makes the calling test run once for each of the three GPU copy paths.
const Device& each_path() {
  const Device* device = nullptr;
  SUBCASE("from the pinned pool") { device = &device_with(); }
  SUBCASE("staged, by the kernel") { device = &device_with("KVSTORE_GPU_PIN_MIB", "0"); }
  SUBCASE("staged, by the CPU") { device = &device_with("KVSTORE_GPU_PATH", "staged"); }
  return *device;
}

struct Store {
  explicit Store(const Engine& engine) {
    NodeOptions options;
    options.dram_bytes = 32 * kFrameBytes;
    std::string error;
    node = Node::open(options, &error);
    REQUIRE_MESSAGE(node != nullptr, error);
    transport = std::make_unique<LocalTransport>(node, "space", kHeadBytes * kTokens);
    transport->use_gpu(*engine.device);
    if (engine.device == &device_with())
      until([&] { return node->pin().bytes() == options.dram_bytes; });
  }
  ~Store() { CHECK(node->audit() == ""); }

  PutOutcome put(const Engine& engine, const std::vector<BlockKey>& keys,
                 const CallLimits& limits) const {
    return engine.put(*transport, keys, limits);
  }
  GetOutcome get(const Engine& engine, const std::vector<BlockKey>& keys,
                 const CallLimits& limits) const {
    return engine.get(*transport, keys, limits);
  }
  // Returns whether a get into host memory either misses or returns the correct bytes.
  bool right_or_missing(uint32_t block) const {
    std::vector<uint8_t> bytes(kPageBytes);
    const std::vector<BlockMemory> out{{reinterpret_cast<uintptr_t>(bytes.data()), bytes.size()}};
    const GetOutcome outcome = transport->get(keys_of(block, 1), out, {}, kPatient);
    return outcome.statuses[0] == Status::kMiss || payload_fault(bytes, block, 1).empty();
  }

  std::shared_ptr<Node> node;
  std::unique_ptr<LocalTransport> transport;
};

}  // namespace

TEST_CASE("a GPU's pages are put after the work on them, and got before the next") {
  Engine engine(each_path());
  const Store store(engine);
  const std::vector<BlockKey> keys = keys_of(1, kPages);
  for (uint32_t i = 0; i < kPages; ++i) engine.compute(i, 1 + i, 1000);
  CHECK(all(store.put(engine, keys, kPatient).statuses, Status::kOk));
  for (uint32_t i = 0; i < kPages; ++i) {
    CHECK(store.right_or_missing(1 + i));
    engine.wipe(i, 1000);
  }
  const GetOutcome outcome = store.get(engine, keys, kPatient);
  CHECK(all(outcome.statuses, Status::kOk));
  for (uint32_t i = 0; i < kPages; ++i) CHECK(engine.holds(i, 1 + i));
  // The engine may overwrite its pages immediately, because no copy still uses them.
  for (uint32_t i = 0; i < kPages; ++i) engine.wipe(i, 0);
  CHECK(std::string(fake_faults()) == "");
  fake_settle();
}

TEST_CASE("a stream that is busy for too long is not waited for, and its memory not touched") {
  Engine engine(each_path());
  const Store store(engine);
  const std::vector<BlockKey> keys = keys_of(1, 2);
  engine.compute(0, 1, 0);
  engine.compute(1, 2, 0);
  REQUIRE(all(store.put(engine, keys, kPatient).statuses, Status::kOk));
  fake_plant("engine waits");
  engine.wipe(0, 0);
  engine.wipe(1, 0);
  CHECK(all(store.get(engine, keys, within(50 * kMillisecond)).statuses, Status::kTimedOut));
  CHECK(
      all(store.put(engine, keys_of(8, 2), within(50 * kMillisecond)).statuses, Status::kTimedOut));
  fake_plant("");
  fake_settle();
  CHECK(engine.empty(0));
  CHECK(engine.empty(1));
  CHECK(std::string(fake_faults()) == "");
}

TEST_CASE("a put that ends early is no longer at the GPU's pages behind the end") {
  Engine engine(each_path());
  const Store store(engine);
  const std::vector<BlockKey> keys = keys_of(1, kPages);
  const std::vector<uint64_t> lengths(kPages, kPageBytes);
  const uint32_t future = store.transport->version() + 1;
  const PutRequest stale{keys, 0, lengths, {}, future, true};
  const DeviceUse use = engine.use();
  const PutOutcome outcome =
      put_blocks(*store.transport, stale, engine.pages(0, kPages), &use, kPatient);
  CHECK(all(outcome.statuses, Status::kStale));
  for (uint32_t i = 0; i < kPages; ++i) engine.wipe(i, 0);
  CHECK(std::string(fake_faults()) == "");
  fake_settle();
}

TEST_CASE("blocks that are not held leave their pages alone") {
  Engine engine(each_path());
  const Store store(engine);
  for (uint32_t i = 0; i < kPages; ++i) engine.compute(i, 1 + i, 0);
  REQUIRE(all(store.put(engine, keys_of(1, 5), kPatient).statuses, Status::kOk));
  store.transport->apply(KeyOperation::kRemove, keys_of(2, 1));
  for (uint32_t i = 0; i < kPages; ++i) engine.compute(i, 100 + i, 0);
  const GetOutcome outcome = store.get(engine, keys_of(1, kPages), kPatient);
  for (const uint32_t i : {0U, 2U, 3U, 4U}) CHECK(engine.holds(i, 1 + i));
  for (const uint32_t i : {1U, 5U, 6U}) {
    CHECK(outcome.statuses[i] == Status::kMiss);
    CHECK(engine.holds(i, 100 + i));
  }
  CHECK(std::string(fake_faults()) == "");
}

TEST_CASE("a batch of copies that fails in its middle is an error, and no wrong block") {
  Engine engine(each_path());
  const Store store(engine);
  constexpr uint32_t kSome = 3;  // Saving three pages takes two slices or staging chunks.
  uint32_t key = 1;
  for (const auto& [after, late] : {std::pair(0, false), {1, true}, {2, false}, {2, true}}) {
    fake_batches(late);
    const std::vector<BlockKey> keys = keys_of(key, kSome);
    for (uint32_t i = 0; i < kSome; ++i) engine.compute(i, key + i, 0);
    fake_fail_copy(after, late);
    const PutOutcome put = store.put(engine, keys, kPatient);
    CHECK(has(put.device_error, "illegal memory access"));
    CHECK(put.statuses.size() == kSome);
    CHECK(put.statuses.back() == Status::kUnavailable);
    for (uint32_t i = 0; i < kSome; ++i) CHECK(store.right_or_missing(key + i));

    REQUIRE(store.put(engine, keys, kPatient).device_error == "");
    fake_fail_copy(std::min(after, 1), late);
    CHECK(store.get(engine, keys, kPatient).device_error != "");
    CHECK(all(store.get(engine, keys, kPatient).statuses, Status::kOk));
    for (uint32_t i = 0; i < kSome; ++i) CHECK(engine.holds(i, key + i));
    CHECK(std::string(fake_faults()) == "");
    key += kSome;
  }
  fake_batches(true);
}

TEST_CASE("nothing is made on a device that cannot be entered") {
  Engine engine;
  std::string error;
  fake_refuse_context(true);
  CHECK(engine.device->record_event(0, &error) == nullptr);
  fake_refuse_context(false);
  CHECK(error.find("enter the GPU") != std::string::npos);
  CHECK(engine.device->record_event(0, &error) != nullptr);
}

TEST_CASE("a graph that another thread captures stays whole") {
  Engine engine(each_path());
  const Store store(engine);
  const std::vector<BlockKey> keys = keys_of(1, kPages);
  for (uint32_t i = 0; i < kPages; ++i) engine.compute(i, 1 + i, 1000);
  fake_capture(true);
  CHECK(all(store.put(engine, keys, kPatient).statuses, Status::kOk));
  CHECK(all(store.get(engine, keys, kPatient).statuses, Status::kOk));
  fake_capture(false);
  CHECK(std::string(fake_faults()) == "");
}

// Checks that the fake driver detects the errors that the tests above rely on it to detect.
TEST_CASE("planted faults are noticed") {
  Engine engine;
  std::string error;
  const auto lane = engine.device->take_stream(&error);
  PrivateSlab pool(kPageBytes);
  auto pin = engine.device->pin({pool.data(), pool.bytes()}, &error);
  REQUIRE_MESSAGE(pin != nullptr, error);
  const BlockMemory page = engine.pages(0, 1)[0];
  const auto begin_copy = [&](DeviceStream& own) {
    const BlockSpan span{&page, 0, kPageBytes, reinterpret_cast<uintptr_t>(pool.data())};
    CHECK(own.move({&span, 1}, {}, GpuFlow::kFromGpu, &error));
  };
  const auto noticed = [] {
    fake_settle();
    return std::string(fake_faults()) != "";
  };
  engine.compute(0, 1, 2000);
  SUBCASE("none") {
    const DeviceUse use = engine.use();
    while (!use.marks[0]->done(&error)) REQUIRE(error == "");
    begin_copy(*lane);
    CHECK(lane->wait(&error));
    engine.wipe(0, 0);
    CHECK_FALSE(noticed());
  }
  SUBCASE("a copy that does not wait for the memory's stream") {
    begin_copy(*lane);
    CHECK(noticed());
  }
  SUBCASE("memory given back before its copy is done") {
    fake_settle();
    while (!engine.use().marks[0]->done(&error)) REQUIRE(error == "");
    begin_copy(*lane);
    SUBCASE("the engine's") { engine.wipe(0, 0); }
    SUBCASE("the device's") { fake_free(engine.address(0)); }
    SUBCASE("the host's") { pin.reset(); }
    CHECK(noticed());
  }
  CHECK(lane->wait(&error));
  fake_settle();
}

}  // namespace kvstore::on_gpu
