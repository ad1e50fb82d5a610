// Blocks in a GPU's memory, on the stand-in of fake_cuda.cc: nothing overtakes the engine's work,
// nothing is let go too early, and what fails leaves no wrong block.
#include <doctest/doctest.h>

#include <algorithm>
#include <array>
#include <string>
#include <vector>

#include "client/gpu_staging.h"
#include "core.h"
#include "fake_cuda.h"
#include "memory/device.h"
#include "node/transport_local.h"

namespace kvstore {
namespace {

constexpr int64_t kHeads = 6, kTokens = 256, kHeadBytes = 2048;
constexpr uint64_t kPageBytes = kHeads * kTokens * kHeadBytes;  // 3 MiB: several stretches
constexpr uint64_t kPageStride = kPageBytes + 4096;             // of pages on the device
constexpr uint32_t kPages = 7;

CallLimits within(Nanos time) { return {monotonic_now() + time, nullptr, true}; }
const CallLimits kPatient{kNever, nullptr, true};

// An engine whose pages have the token first: heads are woven into each other.
struct Engine {
  Engine() : memory(fake_allocate(kPages * kPageStride)), stream(fake_stream()) {
    std::string error;
    device = Device::of(memory, &error);
    REQUIRE_MESSAGE(device != nullptr, error);
    const std::array<int64_t, 3> shape{kHeads, kTokens, kHeadBytes};
    const std::array<int64_t, 3> strides{kHeadBytes, kHeads * kHeadBytes, 1};
    runs = std::make_shared<const BlockMemory::Runs>(
        BlockMemory::Runs{make_run(0, 1, shape, strides)});
  }

  std::vector<BlockMemory> pages(uint32_t first, uint32_t count) const {
    std::vector<BlockMemory> pages;
    for (uint32_t i = first; i < first + count; ++i) pages.emplace_back(address(i), runs);
    return pages;
  }
  uint64_t address(uint32_t page) const { return memory + page * kPageStride; }

  // The model computes a page: some time from now it holds this block.
  void compute(uint32_t page, uint32_t block, int after_us) {
    const std::vector<uint8_t> logical = payload(block, 1, kPageBytes);
    std::vector<uint8_t> as_held(kPageBytes);
    const BlockMemory there(reinterpret_cast<uintptr_t>(as_held.data()), runs);
    MemoryCursor(there, 0).scatter(logical.data(), logical.size());
    fake_kernel(stream, address(page), as_held.data(), as_held.size(), after_us);
  }
  void wipe(uint32_t page, int after_us) {
    const std::vector<uint8_t> zeros(kPageBytes);
    fake_kernel(stream, address(page), zeros.data(), zeros.size(), after_us);
  }
  std::vector<uint8_t> read(uint32_t page) const {
    std::vector<uint8_t> logical(kPageBytes);
    const BlockMemory there(reinterpret_cast<uintptr_t>(fake_contents(address(page))), runs);
    MemoryCursor(there, 0).gather(logical.data(), logical.size());
    return logical;
  }
  bool holds(uint32_t page, uint32_t block) const {
    return payload_fault(read(page), block, 1).empty();
  }
  bool empty(uint32_t page) const { return read(page) == std::vector<uint8_t>(kPageBytes); }

  DeviceUse use() const {
    DeviceUse use{device, {}};
    std::string error;
    use.marks.push_back(device->mark(reinterpret_cast<uintptr_t>(stream), &error));
    REQUIRE_MESSAGE(use.marks.back() != nullptr, error);
    return use;
  }

  const uint64_t memory;
  void* const stream;
  const Device* device = nullptr;
  std::shared_ptr<const BlockMemory::Runs> runs;
};

struct Store {
  Store() {
    NodeOptions options;
    options.dram_bytes = 64 * kFrameBytes;
    std::string error;
    node = Node::open(options, &error);
    REQUIRE_MESSAGE(node != nullptr, error);
    transport = std::make_unique<LocalTransport>(node, "space", kHeadBytes * kTokens);
  }
  ~Store() { CHECK(node->audit() == ""); }

  PutOutcome put(const Engine& engine, const std::vector<BlockKey>& keys,
                 const CallLimits& limits) const {
    const auto count = static_cast<uint32_t>(keys.size());
    const std::vector<uint64_t> lengths(count, kPageBytes);
    const DeviceUse use = engine.use();
    return put_blocks(*transport, {keys, 0, lengths, {}, transport->version(), true},
                      engine.pages(0, count), &use, limits);
  }
  GetOutcome get(const Engine& engine, const std::vector<BlockKey>& keys,
                 const CallLimits& limits) const {
    const auto count = static_cast<uint32_t>(keys.size());
    const DeviceUse use = engine.use();
    return get_blocks(*transport, keys, engine.pages(0, count), &use, {}, limits);
  }
  // Whether the host finds the right bytes under a key, or nothing.
  bool right_or_missing(uint32_t block) const {
    std::vector<uint8_t> bytes(kPageBytes);
    const std::vector<BlockMemory> out{{reinterpret_cast<uintptr_t>(bytes.data()), bytes.size()}};
    const GetOutcome outcome = transport->get(keys_of(block, 1), out, {}, kPatient);
    return outcome.statuses[0] == Status::kMiss || payload_fault(bytes, block, 1).empty();
  }

  std::shared_ptr<Node> node;
  std::unique_ptr<LocalTransport> transport;
};

bool all(const std::vector<Status>& statuses, Status status) {
  return std::ranges::count(statuses, status) == std::ssize(statuses);
}

}  // namespace

TEST_CASE("a GPU's pages are put after the work on them, and got before the next") {
  fake_batches(true);
  SUBCASE("many copies a call") {}
  SUBCASE("a driver that takes one at a time") { fake_batches(false); }
  Engine engine;
  const Store store;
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
  // The engine may go on at once: nothing of ours is still at its memory.
  for (uint32_t i = 0; i < kPages; ++i) engine.wipe(i, 0);
  CHECK(std::string(fake_faults()) == "");
  fake_settle();
}

TEST_CASE("a stream that is busy for too long is not waited for, and its memory not touched") {
  Engine engine;
  const Store store;
  const std::vector<BlockKey> keys = keys_of(1, 2);
  engine.compute(0, 1, 0);
  engine.compute(1, 2, 0);
  REQUIRE(all(store.put(engine, keys, kPatient).statuses, Status::kOk));
  engine.wipe(0, 0);
  engine.wipe(1, 500'000);
  CHECK(all(store.get(engine, keys, within(50 * kMillisecond)).statuses, Status::kTimedOut));
  CHECK(
      all(store.put(engine, keys_of(8, 2), within(50 * kMillisecond)).statuses, Status::kTimedOut));
  fake_settle();
  CHECK(engine.empty(0));
  CHECK(engine.empty(1));
  CHECK(std::string(fake_faults()) == "");
}

TEST_CASE("a put that ends early is no longer at the GPU's pages behind the end") {
  Engine engine;
  const Store store;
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
  Engine engine;
  const Store store;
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
  Engine engine;
  const Store store;
  uint32_t key = 1;
  for (const bool late : {false, true}) {
    for (const bool batches : {false, true}) {
      for (const int after : {0, 1, 4}) {
        fake_batches(batches);
        const std::vector<BlockKey> keys = keys_of(key, kPages);
        for (uint32_t i = 0; i < kPages; ++i) engine.compute(i, key + i, 0);
        fake_fail_copy(after, late);
        const PutOutcome put = store.put(engine, keys, kPatient);
        CHECK(put.device_error.find("illegal memory access") != std::string::npos);
        CHECK(put.statuses.size() == kPages);
        CHECK(put.statuses.back() == Status::kUnavailable);
        for (uint32_t i = 0; i < kPages; ++i) CHECK(store.right_or_missing(key + i));

        REQUIRE(store.put(engine, keys, kPatient).device_error == "");
        fake_fail_copy(after, late);
        CHECK(store.get(engine, keys, kPatient).device_error != "");
        CHECK(all(store.get(engine, keys, kPatient).statuses, Status::kOk));
        for (uint32_t i = 0; i < kPages; ++i) CHECK(engine.holds(i, key + i));
        CHECK(std::string(fake_faults()) == "");
        key += kPages;
      }
    }
  }
  fake_batches(true);
}

TEST_CASE("nothing is made on a device that cannot be entered") {
  Engine engine;
  std::string error;
  fake_refuse_context(true);
  CHECK(engine.device->mark(0, &error) == nullptr);
  fake_refuse_context(false);
  CHECK(error.find("enter the GPU") != std::string::npos);
  CHECK(engine.device->mark(0, &error) != nullptr);
}

TEST_CASE("a graph that another thread captures stays whole") {
  Engine engine;
  const Store store;
  const std::vector<BlockKey> keys = keys_of(1, kPages);
  for (uint32_t i = 0; i < kPages; ++i) engine.compute(i, 1 + i, 1000);
  fake_capture(true);
  CHECK(all(store.put(engine, keys, kPatient).statuses, Status::kOk));
  CHECK(all(store.get(engine, keys, kPatient).statuses, Status::kOk));
  fake_capture(false);
  CHECK(std::string(fake_faults()) == "");
}

// Whether the stand-in sees what the tests above rely on.
TEST_CASE("planted faults are noticed") {
  Engine engine;
  std::string error;
  const auto lane = engine.device->take_lane(&error);
  const auto begin_copy = [&](DeviceLane& own) {
    uint8_t* const memory = own.memory(0, kPageBytes, &error);
    const std::vector<DeviceCopy> copies{{engine.address(0), memory, kPageBytes}};
    CHECK(own.to_host(copies, &error));
  };
  const auto noticed = [] { return std::string(fake_faults()) != ""; };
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
    SUBCASE("the host's") { lane->memory(0, 2 * kPageBytes, &error); }
    CHECK(noticed());
  }
  CHECK(lane->wait(&error));
  fake_settle();
}

}  // namespace kvstore
