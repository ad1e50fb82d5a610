// Tests GPUDirect RDMA on a fake GPU (fake_cuda.cc) and fake NICs (fake_ucx.cc). The tests run only
// if KVSTORE_GPUDIRECT is set, as the Makefile does.
#include <future>

#include "gpu_engine.h"
#include "served.h"

namespace kvstore {
namespace {

constexpr uint64_t kPageBytes = uint64_t{3} << 20;  // Two pages fit in a staging buffer.
constexpr uint32_t kPages = 7;

// Holds an engine's GPU pages, each of which has separate K and V halves.
struct Pages {
  Pages() : memory(fake_allocate(2 * kPages * kHalf)), stream(fake_stream()) {
    const auto runs = std::make_shared<const BlockMemory::Runs>(
        BlockMemory::Runs{{0, kHalf, {}}, {kPages * kHalf, kHalf, {}}});
    for (uint32_t i = 0; i < kPages; ++i) pages.emplace_back(memory + i * kHalf, runs);
  }
  // Enqueues kernels that fill all pages with `blocks` after a delay.
  void compute(const std::vector<std::vector<uint8_t>>& blocks) const {
    constexpr int kAfterUs = 1000;
    for (uint32_t i = 0; i < kPages; ++i) {
      fake_kernel(stream, memory + i * kHalf, blocks[i].data(), kHalf, kAfterUs);
      fake_kernel(stream, memory + (kPages + i) * kHalf, &blocks[i][kHalf], kHalf, kAfterUs);
    }
  }
  std::vector<uint8_t> read(uint32_t page) const {
    const uint8_t* const keys = fake_contents(memory + page * kHalf);
    const uint8_t* const values = fake_contents(memory + (kPages + page) * kHalf);
    std::vector<uint8_t> bytes(keys, keys + kHalf);
    bytes.insert(bytes.end(), values, values + kHalf);
    return bytes;
  }
  DeviceUse use() const {
    DeviceUse use{device, {}};
    std::string error;
    use.marks.push_back(device->record_event(reinterpret_cast<uintptr_t>(stream), &error));
    return use;
  }

  static constexpr uint64_t kHalf = kPageBytes / 2;
  const uint64_t memory;
  void* const stream;
  const Device* const device = &on_gpu::device_with();
  std::vector<BlockMemory> pages;
};

struct DirectStore {
  DirectStore() : store(served.connect(PathKind::kUcx)) {
    REQUIRE_MESSAGE(store, served.error);
    await_nics(2);
  }
  void await_nics(long count) const {
    const Nanos wait = monotonic_now() + 30'000 * kMillisecond;
    while (std::ranges::count(store->paths(), "active", &PathReport::state) != count) {
      REQUIRE(monotonic_now() < wait);
      std::this_thread::sleep_for(std::chrono::milliseconds(1));
    }
  }
  ~DirectStore() {
    store->end();
    store.reset();
    served.settle();
    CHECK(std::string(fake_faults()) == "");
  }
  std::vector<Status> put(const Pages& engine, const Batch& batch) const {
    const DeviceUse use = engine.use();
    return put_blocks(*store, batch.request(1), engine.pages, &use, soon()).statuses;
  }
  GetOutcome get(const Pages& engine, const Batch& batch) const {
    const DeviceUse use = engine.use();
    return get_blocks(*store, batch.keys, engine.pages, &use, {}, soon());
  }
  // Checks that a TCP client without a GPU reads the batch correctly.
  void check_held(Batch* batch) const {
    const auto other = served.connect(PathKind::kTcp);
    CHECK(other->get(batch->keys, batch->targets, {}, soon()).statuses == kAllOk);
    CHECK(batch->got == batch->data);
    other->end();
  }
  bool goes_direct() const { return store->reason().find("GPUDirect") != std::string::npos; }

  const std::vector<Status> kAllOk = std::vector(kPages, Status::kOk);
  mutable Served served{32};
  std::shared_ptr<Transport> store;
};

template <class Function>
Function* of_card(const char* name) {
  return reinterpret_cast<Function*>(dlsym(dlopen(getenv("KVSTORE_UCX_LIBRARY"), RTLD_NOW), name));
}

Batch batch_of_pages(uint32_t first) { return {first, std::vector(kPages, kPageBytes)}; }

}  // namespace

TEST_SUITE_BEGIN("gpudirect" * doctest::skip(getenv("KVSTORE_GPUDIRECT") == nullptr));

TEST_CASE("a card moves a GPU's blocks without the host's memory") {
  const DirectStore direct;
  const Pages engine;
  REQUIRE(direct.goes_direct());
  Batch batch = batch_of_pages(1);
  engine.compute(batch.data);
  fake_card_bytes();
  CHECK(direct.put(engine, batch) == direct.kAllOk);
  CHECK(fake_card_bytes() >= kPages * kPageBytes);
  direct.check_held(&batch);

  engine.compute(std::vector(kPages, std::vector<uint8_t>(kPageBytes)));
  CHECK(direct.get(engine, batch).statuses == direct.kAllOk);
  CHECK(fake_card_bytes() / kPageBytes == kPages);
  for (uint32_t i = 0; i < kPages; ++i) CHECK(engine.read(i) == batch.data[i]);
  CHECK(direct.goes_direct());
}

TEST_CASE("only what the node lacks is read from the GPU, and what it lacks leaves pages alone") {
  const DirectStore direct;
  const Pages engine;
  const Batch batch = batch_of_pages(1), other = batch_of_pages(50);
  engine.compute(batch.data);
  REQUIRE(direct.put(engine, batch) == direct.kAllOk);
  const std::vector<BlockKey> removed{batch.keys[0], batch.keys[3]};
  CHECK(direct.store->apply(KeyOperation::kRemove, removed) == 2);

  engine.compute(other.data);
  const GetOutcome outcome = direct.get(engine, batch);
  for (uint32_t i = 0; i < kPages; ++i) {
    const bool held = i != 0 && i != 3;
    CHECK(outcome.statuses[i] == (held ? Status::kOk : Status::kMiss));
    CHECK(engine.read(i) == (held ? batch : other).data[i]);
  }
  engine.compute(batch.data);
  fake_card_bytes();
  const auto statuses = direct.put(engine, batch);
  CHECK(std::ranges::count(statuses, Status::kExists) == kPages - 2);
  CHECK(fake_card_bytes() / kPageBytes == 2);
}

TEST_CASE("a block that is damaged at the node does not stay on a GPU") {
  const DirectStore direct;
  const Pages engine;
  const Batch batch = batch_of_pages(1), other = batch_of_pages(50);
  engine.compute(batch.data);
  REQUIRE(direct.put(engine, batch) == direct.kAllOk);
  const Segment& segment = direct.served.node->segment();
  const std::span memory(segment.data(), segment.bytes());
  const auto start = std::ranges::search(memory, std::span(batch.data[2]).first(64)).begin();
  REQUIRE(start != memory.end());
  start[5] ^= 1;
  engine.compute(other.data);
  const GetOutcome outcome = direct.get(engine, batch);
  for (uint32_t i = 0; i < kPages; ++i) {
    // Block 2 is reported as corrupt, or as a miss if the node has already dropped it.
    CHECK((outcome.statuses[i] == Status::kOk) == (i != 2));
    const bool untouched = outcome.statuses[i] == Status::kMiss;
    CHECK(engine.read(i) == (i != 2      ? batch.data[i]
                             : untouched ? other.data[i]
                                         : std::vector<uint8_t>(kPageBytes)));
  }
}

TEST_CASE(
    "a card that fails at a GPU's memory is not asked again: blocks pass through the host's") {
  const DirectStore direct;
  const Pages engine;
  Batch batch = batch_of_pages(1);
  engine.compute(batch.data);
  constexpr int kAlways = 1000;
  SUBCASE("at once") { fake_fail_card(kAlways); }
  SUBCASE("later") {
    REQUIRE(direct.put(engine, batch) == direct.kAllOk);
    fake_fail_card(kAlways);
    SUBCASE("in a put") {}
    SUBCASE("in a get") { CHECK(direct.get(engine, batch).statuses == direct.kAllOk); }
    direct.store->apply(KeyOperation::kRemove, batch.keys);
  }
  CHECK(direct.put(engine, batch) == direct.kAllOk);
  fake_fail_card(0);
  CHECK_FALSE(direct.goes_direct());
  CHECK(direct.store->reason().find("through the host's memory") != std::string::npos);
  direct.check_held(&batch);
  fake_card_bytes();
  CHECK(direct.get(engine, batch).statuses == direct.kAllOk);
  CHECK(fake_card_bytes() == 0);
  for (uint32_t i = 0; i < kPages; ++i) CHECK(engine.read(i) == batch.data[i]);
}

TEST_CASE("a node that comes back where no card reaches the GPU is not read from there") {
  DirectStore direct;
  const Pages engine;
  const Batch batch = batch_of_pages(1), other = batch_of_pages(50);
  engine.compute(batch.data);
  REQUIRE(direct.put(engine, batch) == direct.kAllOk);
  engine.compute(other.data);
  direct.served.server.reset();
  setenv("KVSTORE_GPUDIRECT", "0", 1);
  direct.served.serve();
  fake_card_bytes();
  // The get is retried until the client has reconnected.
  const Nanos wait = monotonic_now() + 10'000 * kMillisecond;
  while (direct.get(engine, batch).statuses != direct.kAllOk) REQUIRE(monotonic_now() < wait);
  setenv("KVSTORE_GPUDIRECT", "1", 1);
  CHECK(fake_card_bytes() == 0);
  for (uint32_t i = 0; i < kPages; ++i) CHECK(engine.read(i) == batch.data[i]);
}

TEST_CASE("pages in an engine's order take GPUDirect, or pinned buffers, with no copy by the CPU") {
  bool gpudirect = true;
  SUBCASE("GPUDirect") {}
  SUBCASE("pinned buffers") { gpudirect = false; }
  setenv("KVSTORE_GPUDIRECT", gpudirect ? "1" : "0", 1);
  const DirectStore direct;
  setenv("KVSTORE_GPUDIRECT", "1", 1);
  on_gpu::Engine engine;
  Batch batch = batch_of_pages(1);
  for (uint32_t i = 0; i < kPages; ++i) engine.compute(i, 1 + i, 1000);
  fake_card_bytes();
  on_gpu::counted();
  CHECK(engine.put(*direct.store, batch.keys, soon()).statuses == direct.kAllOk);
  direct.check_held(&batch);
  for (uint32_t i = 0; i < kPages; ++i) engine.wipe(i, 1000);
  CHECK(engine.get(*direct.store, batch.keys, soon()).statuses == direct.kAllOk);
  for (uint32_t i = 0; i < kPages; ++i) CHECK(engine.holds(i, 1 + i));
  const FakeCounts counts = on_gpu::counted();
  const uint64_t both_ways = 2 * kPages * kPageBytes;
  CHECK(fake_card_bytes() / kPageBytes == (gpudirect ? 2 * kPages : 0));
  CHECK(counts.registered_bytes == (gpudirect ? 0 : both_ways));
  CHECK(counts.staged_bytes < both_ways / 1000);
  CHECK(on_gpu::has(direct.store->gpu_path(), gpudirect ? "by GPUDirect" : "pinned buffers"));
}

TEST_CASE("a block that is longer than a buffer goes in rounds") {
  bool gpudirect = true;
  SUBCASE("on the GPU") {}
  SUBCASE("in host memory that cannot be pinned") { gpudirect = false; }
  setenv("KVSTORE_GPUDIRECT", gpudirect ? "1" : "0", 1);
  const DirectStore direct;
  setenv("KVSTORE_GPUDIRECT", "1", 1);
  const Pages engine;
  fake_plant("pins fail");
  Batch batch(1, {kPages * kPageBytes});
  const std::vector<BlockMemory> whole{{engine.memory, kPages * kPageBytes}};
  const std::span there(fake_contents(engine.memory), kPages * kPageBytes);
  std::ranges::copy(batch.data[0], there.begin());
  const DeviceUse use = engine.use();
  fake_card_bytes();
  CHECK(put_blocks(*direct.store, batch.request(1), whole, &use, soon()).statuses[0] ==
        Status::kOk);
  std::memset(there.data(), 0, there.size());
  CHECK(get_blocks(*direct.store, batch.keys, whole, &use, {}, soon()).statuses[0] == Status::kOk);
  CHECK(std::memcmp(there.data(), batch.data[0].data(), there.size()) == 0);
  CHECK(fake_card_bytes() / there.size() == (gpudirect ? 2 : 0));
  CHECK(on_gpu::take_warnings().size() == (gpudirect ? 0 : 1));
  fake_plant("");
}

TEST_CASE("a connection over a NIC stays while it is idle") {
  const DirectStore direct;
  const auto made = of_card<int()>("fake_endpoints_made");
  Batch batch(1, {kPageBytes});
  REQUIRE(direct.store->put(batch.request(1), batch.sources, soon()).statuses[0] == Status::kOk);
  const int before = made();
  // The sleep exceeds the 5 s after which ordinary idle connections are closed.
  std::this_thread::sleep_for(std::chrono::milliseconds(5'500));
  CHECK(direct.store->get(batch.keys, batch.targets, {}, soon()).statuses[0] == Status::kOk);
  CHECK(made() == before);
}

TEST_CASE("a client that can register no more memory goes on over TCP") {
  const DirectStore direct;
  const auto refuse = of_card<void(bool)>("fake_refuse_memory");
  const Pages engine;
  const Batch batch = batch_of_pages(1);
  refuse(true);
  engine.compute(batch.data);
  CHECK(direct.put(engine, batch) == direct.kAllOk);
  const Batch other = batch_of_pages(50);
  engine.compute(other.data);
  CHECK(direct.get(engine, batch).statuses == direct.kAllOk);
  refuse(false);
  for (uint32_t i = 0; i < kPages; ++i) CHECK(engine.read(i) == batch.data[i]);
  CHECK(direct.store->paths()[0].failures > 0);
  on_gpu::take_warnings();
}

TEST_CASE("both NICs carry a call, and those that stall leave it to the other and to TCP") {
  setenv("KVSTORE_GPUDIRECT", "0", 1);
  const DirectStore direct;
  setenv("KVSTORE_GPUDIRECT", "1", 1);
  const auto set_down = of_card<void(int, bool)>("fake_set_link_down");
  const Pages engine;
  const Batch batch = batch_of_pages(1), other = batch_of_pages(50);
  const auto round_trip = [&] {
    direct.store->apply(KeyOperation::kRemove, batch.keys);
    engine.compute(batch.data);
    CHECK(direct.put(engine, batch) == direct.kAllOk);
    engine.compute(other.data);
    CHECK(direct.get(engine, batch).statuses == direct.kAllOk);
    for (uint32_t i = 0; i < kPages; ++i) CHECK(engine.read(i) == batch.data[i]);
  };
  round_trip();
  for (const PathReport& path : direct.store->paths()) {
    CHECK(path.sent_bytes >= kPageBytes);
    CHECK(path.received_bytes >= kPageBytes);
  }
  for (const int nic : {0, 1}) {
    set_down(nic, true);
    // Retry, because a NIC that seemed slow may get no traffic until its speed estimate expires.
    for (const Nanos until = soon().deadline; direct.store->paths()[nic].state != "down";) {
      REQUIRE(monotonic_now() < until);
      round_trip();
    }
  }
  for (const int nic : {0, 1}) set_down(nic, false);
  direct.await_nics(2);
  round_trip();
  on_gpu::take_warnings();
}

TEST_CASE("a NIC reads all peers by one worker, and a silent one holds up only its own read") {
  std::string error;
  const auto fabric = Fabric::open(&error, "stand_in_0:1");
  REQUIRE_MESSAGE(fabric != nullptr, error);
  const auto cancelled = of_card<int()>("fake_reads_cancelled");
  const auto workers = of_card<int()>("fake_workers_made");
  const auto let_go = of_card<void(bool)>("fake_let_go");
  const int workers_before = workers(), cancelled_before = cancelled();
  std::array<uint8_t, 4> lent{1, 2, 3, 4}, late{}, got{};
  const auto region = fabric->lend(lent, &error);
  const auto read = [&](const std::string& peer, uint8_t* target, Nanos wait) {
    const Fabric::Copy copy{target, reinterpret_cast<uintptr_t>(lent.data()), 4, &region->key()};
    return fabric->read(peer, {&copy, 1}, {monotonic_now() + wait});
  };
  auto stalled = std::async(std::launch::async, read, "0 is silent", late.data(), kMillisecond);
  on_gpu::until([&] { return cancelled() > cancelled_before; });
  CHECK(read(fabric->address(), got.data(), 3'600'000 * kMillisecond) == Io::kDone);
  CHECK(got == lent);
  // The NIC may still write to the target buffer, so the call must not return yet.
  CHECK(stalled.wait_for(std::chrono::milliseconds(20)) == std::future_status::timeout);
  let_go(true);
  CHECK(stalled.get() == Io::kTimedOut);
  let_go(false);
  CHECK(workers() == workers_before);
}

TEST_CASE("TCP serves while a node registers its pool, and the NICs take over afterwards") {
  Served served{32};
  const auto slowly = of_card<void(bool)>("fake_register_slowly");
  served.server.reset();
  slowly(true);
  served.serve();
  const auto store = served.connect(PathKind::kUcx, "token", false);
  REQUIRE_MESSAGE(store, served.error);
  Batch batch(1, {kPageBytes});
  CHECK(store->put(batch.request(1), batch.sources, soon()).statuses[0] == Status::kOk);
  CHECK(on_gpu::has(store->reason(), "registering its pool"));
  slowly(false);
  on_gpu::until(
      [&] { return std::ranges::count(store->paths(), "active", &PathReport::state) == 2; });
  CHECK(store->get(batch.keys, batch.targets, {}, soon()).statuses[0] == Status::kOk);
  CHECK(batch.got == batch.data);
  CHECK(store->paths()[0].received_bytes + store->paths()[1].received_bytes >= kPageBytes);
  store->end();
}

TEST_CASE("a pool is lent in pieces, and a NIC that refuses even those is left out") {
  constexpr uint32_t kFrames = 32;  // The pool is registered in pieces of two frames.
  Served served{kFrames};
  const auto limit = of_card<void(int, size_t)>("fake_limit_regions");
  served.server.reset();
  on_gpu::take_warnings();
  limit(0, kFrameBytes);
  limit(1, kStagingBufferBytes);
  served.serve();
  const auto store = served.connect(PathKind::kUcx);
  REQUIRE_MESSAGE(store, served.error);
  Batch batch(1, {5 * kFrameBytes, 3 * kFrameBytes});
  CHECK(on_gpu::all(store->put(batch.request(1), batch.sources, soon()).statuses, Status::kOk));
  CHECK(on_gpu::all(store->get(batch.keys, batch.targets, {}, soon()).statuses, Status::kOk));
  CHECK(batch.got == batch.data);
  CHECK(store->paths()[0].state != "active");
  CHECK(store->paths()[1].received_bytes >= 8 * kFrameBytes);
  CHECK(std::ranges::any_of(on_gpu::take_warnings(), [](const std::string& warning) {
    return on_gpu::has(warning, "the NIC stand_in_0:1 is left out");
  }));
  store->end();
  for (const int nic : {0, 1}) limit(nic, 0);
}

TEST_CASE("a client before wire 4 gets one key for the whole pool") {
  const Served served{32};
  std::string error;
  const auto exposure = Exposure::open(served.node, &error);
  REQUIRE_MESSAGE(exposure != nullptr, error);
  std::optional<wire::Reached> reached;
  on_gpu::until([&] { return (reached = exposure->reach(true, false)).has_value(); });
  const wire::Nic nic = reached.value_or(wire::Reached()).nics.at(0);
  uint8_t last = 0;
  const Segment& pool = served.node->segment();
  pool.data()[pool.bytes() - 1] = 7;
  const Fabric::Copy copy{&last, reinterpret_cast<uintptr_t>(pool.data()) + pool.bytes() - 1, 1,
                          &nic.key};
  CHECK(exposure->fabric(0)->read(nic.address, {&copy, 1}, {soon().deadline}) == Io::kDone);
  CHECK(last == 7);
}

TEST_CASE("EFA is used only if UCX_TLS names srd, and never for a GPU's memory") {
  of_card<void(bool)>("fake_add_efa")(true);
  std::string error;
  for (const char* const transports : {"all", "ib", "^srd"}) {
    setenv("UCX_TLS", transports, 1);
    CHECK(Fabric::open_all(&error).size() == 2);
    const auto choosing = Fabric::open(&error);
    REQUIRE_MESSAGE(choosing != nullptr, error);
    CHECK(of_card<int()>("fake_contexts_with_efa")() == 0);
  }
  setenv("UCX_TLS", "rc,srd", 1);
  CHECK(Fabric::open_all(&error).size() == 3);
  {
    Served served{32};
    const auto store = served.connect(PathKind::kUcx);
    REQUIRE_MESSAGE(store, served.error);
    CHECK(on_gpu::has(store->reason(), "pass through the host's memory: a read over EFA's srd"));
    store->end();
  }
  unsetenv("UCX_TLS");
  of_card<void(bool)>("fake_add_efa")(false);
}

TEST_SUITE_END();

}  // namespace kvstore
