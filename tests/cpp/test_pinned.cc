// Tests transfers between the fake GPU and a pinned pool, embedded or mapped from a node. They
// check which copy path is used, and what is guaranteed while a copy is in flight.
#include <sys/mman.h>

#include <future>

#include "gpu/device_stream.h"
#include "gpu/gpu_call.h"
#include "gpu_engine.h"
#include "node/transport_local.h"
#include "served.h"
#include "transfer/gpu_blocks.h"

namespace kvstore::on_gpu {
namespace {

constexpr uint32_t kFrames = 20;  // A pool of this size is pinned in two chunks.
constexpr uint32_t kSome = 3;     // Most tests transfer this many pages.

struct Planted {
  explicit Planted(const char* fault) { fake_plant(fault); }
  ~Planted() { fake_plant(""); }
};

struct Pinned {
  explicit Pinned(bool mapped, const Device& device = device_with(),
                  Nanos lease = 30'000 * kMillisecond)
      : engine(device), served(kFrames, lease) {
    store = mapped ? served.connect(PathKind::kShm)
                   : std::make_unique<LocalTransport>(served.node, "space", kPart);
    REQUIRE_MESSAGE(store != nullptr, served.error);
    for (uint32_t i = 0; i < kPages; ++i) engine.compute(i, 1 + i, 0);
  }
  ~Pinned() {
    store.reset();
    served.server.reset();
    served.node.reset();
    until([&] { return fake_pinned_bytes() <= pinned_before && pin_totals().pool_bytes == 0; });
    CHECK(std::string(fake_faults()) == "");
  }
  void pin(const std::string& until_it_says = "40 of 40 MiB") const {
    store->use_gpu(*engine.device);
    until([&] { return has(store->gpu_path(), until_it_says); });
  }
  // Saves and loads `count` pages, and returns the fake GPU's counters for those transfers.
  FakeCounts round_trip(uint32_t count = kSome) {
    const std::vector<BlockKey> keys = keys_of(1, count);
    counted();
    CHECK(all(engine.put(*store, keys).statuses, Status::kOk));
    for (uint32_t i = 0; i < count; ++i) engine.wipe(i, 1000);
    CHECK(all(engine.get(*store, keys).statuses, Status::kOk));
    for (uint32_t i = 0; i < count; ++i) CHECK(engine.holds(i, 1 + i));
    store->apply(KeyOperation::kRemove, keys);
    return counted();
  }
  // Saves and wipes the first page, then starts a load that hangs until fake_plant() is reset.
  std::future<GetOutcome> load_in_flight() {
    pin();
    REQUIRE(all(engine.put(*store, keys_of(1, 1)).statuses, Status::kOk));
    engine.wipe(0, 0);
    fake_plant("copies wait");
    auto load =
        std::async(std::launch::async, [this] { return engine.get(*store, keys_of(1, 1)); });
    // The load waits for the GPU only after the CPU has verified the checksums.
    until([] { return fake_waiters() == 1; });
    return load;
  }
  // Removes the block, and overwrites every slot that can be allocated.
  void flood() {
    store->apply(KeyOperation::kRemove, keys_of(1, 1));
    LocalTransport other(served.node, "other", kPart);
    const Batch batch(100, std::vector(kFrames, uint64_t{kFrameBytes}));
    other.put(batch.request(other.version(), false), batch.sources, within(200 * kMillisecond));
  }

  Engine engine;
  const uint64_t pinned_before = fake_pinned_bytes();
  Served served;
  std::shared_ptr<Transport> store;
};

bool embedded_and_mapped() {
  bool mapped = false;
  SUBCASE("embedded") {}
  SUBCASE("mapped") { mapped = true; }
  return mapped;
}

bool warned_of(const std::string& part) {
  const std::vector<std::string> warnings = take_warnings();
  return warnings.size() == 1 && has(warnings[0], part);
}

}  // namespace

TEST_CASE("calls are staged while the pool is being pinned, and direct afterwards") {
  Pinned pinned(embedded_and_mapped());
  {
    const Planted slow("pins wait");
    const FakeCounts staged = pinned.round_trip();
    CHECK(staged.registered_bytes == 0);
    CHECK(staged.staged_bytes >= 2 * kSome * kPageBytes);
    CHECK(has(pinned.store->gpu_path(), "0 of 40 MiB pinned"));
  }
  pinned.pin();
  const FakeCounts direct = pinned.round_trip();
  CHECK(direct.registered_bytes == 2 * kSome * kPageBytes);
  CHECK(direct.staged_bytes < 4096);
}

TEST_CASE("blocks beyond the pinned part of a pool are staged in the same call") {
  Pinned pinned(embedded_and_mapped(), device_with("KVSTORE_GPU_PIN_MIB", "21"));
  pinned.pin("20 of 40 MiB pinned; the rest is staged: KVSTORE_GPU_PIN_MIB");
  const FakeCounts counts = pinned.round_trip(kPages);
  CHECK(counts.registered_bytes >= kPageBytes);
  CHECK(counts.staged_bytes >= kPageBytes);
}

TEST_CASE("a pool that cannot be pinned is staged, with a warning") {
  Pinned pinned(true);
  const char* fault = "pins fail";
  SUBCASE("the driver refuses") {}
  SUBCASE("the GPU is full") { fault = "full"; }
  const Planted planted(fault);
  pinned.pin("the rest is staged");
  CHECK(warned_of("only 0 of the pool's 40 MiB are pinned"));
  CHECK(pinned.round_trip().registered_bytes == 0);
  fake_plant("");
  if (std::string(fault) == "full") pinned.pin();  // Pinning resumes once GPU memory is free.
}

TEST_CASE("pinning and unpinning pause only beside a busy engine, and say when they have ended") {
  const Device& device = device_with();
  std::string error;
  REQUIRE_MESSAGE(device.prepare(&error), error);
  // This pool is pinned in four chunks.
  const auto pool = Segment::create({64 * kFrameBytes}, &error);
  const Planted slow("slow pins");
  const auto milliseconds = [&] {  // Returns the logged durations of pinning and unpinning.
    take_notices();
    PoolPin pin;
    pin.start(device, {pool->data(), pool->bytes()}, [&] { return pool->bytes(); });
    until([&] { return pin.bytes() == pool->bytes(); });
    pin.stop();
    std::vector<int> took;
    for (const Notice& notice : take_notices()) {
      // Skip notices from an earlier test's pool, which is unpinned in the background.
      if (!has(notice.text, ": 128")) continue;
      CHECK(has(notice.text,
                took.empty() ? "pinning has ended: 128 of" : "unpinning has ended: 128"));
      took.push_back(std::stoi(notice.text.substr(notice.text.find("took ") + 5)));
    }
    REQUIRE(took.size() == 2);
    return took;
  };
  constexpr int kWithPauses = 4 * 30 + 3 * 4 * 30;
  std::jthread engine([](const std::stop_token& ended) {
    for (; !ended.stop_requested(); std::this_thread::sleep_for(std::chrono::milliseconds(5)))
      note_engine_work();
  });
  note_engine_work();
  CHECK(std::ranges::min(milliseconds()) >= kWithPauses);
  engine = {};
  until([&] { return std::ranges::max(milliseconds()) < kWithPauses; });
}

TEST_CASE("a GPU on the staged path keeps off a pool that another has pinned") {
  Pinned pinned(embedded_and_mapped(), device_with("KVSTORE_GPU_PATH", "staged"));
  pinned.store->use_gpu(device_with());
  pinned.pin();
  CHECK(pinned.round_trip().registered_bytes == 0);
}

TEST_CASE("a save pauses for loads, and one that keeps moving outlasts its idle timeout") {
  Pinned pinned(embedded_and_mapped());
  pinned.pin();
  Traffic traffic;
  CallLimits limits = within(30'000 * kMillisecond);
  limits.traffic = &traffic;
  limits.yield_until = kNever;
  limits.idle_timeout = 30'000 * kMillisecond;
  fake_plant("copies wait");
  auto save = std::async(std::launch::async, [&] {
    return pinned.engine.put(*pinned.store, keys_of(1, kSome), limits);
  });
  until([] { return fake_waiters() == 1; });
  traffic.loads = 1;
  fake_plant("");
  // Wait until the save has finished its first slice.
  until([&] { return traffic.last_progress.load() != 0; });
  CHECK(save.wait_for(std::chrono::milliseconds(200)) == std::future_status::timeout);
  CHECK(counted().launches >= 1);
  traffic.loads = 0;
  CHECK(all(save.get().statuses, Status::kOk));
  CHECK(counted().launches == 1);

  limits.deadline = monotonic_now() - 1;  // With the deadline past, only the idle timeout applies.
  CHECK(all(pinned.engine.put(*pinned.store, keys_of(11, kSome), limits).statuses, Status::kOk));
  limits.yield_until = 0;
  CHECK(all(pinned.engine.get(*pinned.store, keys_of(11, kSome), limits).statuses, Status::kOk));
}

TEST_CASE("long pieces go by DMA, and no copy crosses the border of a pin") {
  Pinned pinned(embedded_and_mapped());
  pinned.pin();
  constexpr uint64_t kBytes = 18 * kFrameBytes;
  const Batch batch(1, {kBytes});
  const std::vector<BlockMemory> blocks{{fake_allocate(kBytes), kBytes}};
  uint8_t* const there = fake_contents(blocks[0].origin());
  std::memcpy(there, batch.data[0].data(), kBytes);
  const DeviceUse use = pinned.engine.use();
  counted();
  CHECK(
      all(put_blocks(*pinned.store, batch.request(1), blocks, &use, soon()).statuses, Status::kOk));
  std::memset(there, 0, kBytes);
  CHECK(all(get_blocks(*pinned.store, batch.keys, blocks, &use, {}, soon()).statuses, Status::kOk));
  CHECK(std::memcmp(there, batch.data[0].data(), kBytes) == 0);
  const FakeCounts counts = counted();
  CHECK(counts.launches == 0);
  CHECK(counts.registered_bytes == 2 * kBytes);
}

TEST_CASE("a slot is not reused under a copy in flight") {
  Pinned pinned(embedded_and_mapped());
  auto load = pinned.load_in_flight();
  pinned.flood();
  fake_plant("");
  CHECK(all(load.get().statuses, Status::kOk));
  CHECK(pinned.engine.holds(0, 1));
}

TEST_CASE("a slot that is reused after its lease has lapsed fails the load, and zeroes the page") {
  Pinned pinned(true, device_with(), 20 * kMillisecond);
  auto load = pinned.load_in_flight();
  std::this_thread::sleep_for(std::chrono::milliseconds(40));
  pinned.flood();
  fake_plant("");
  const GetOutcome outcome = load.get();
  CHECK(all(outcome.statuses, Status::kUnavailable));
  CHECK(outcome.revoked);
  CHECK(pinned.engine.empty(0));
}

TEST_CASE("a node that dies during a load leaves its memory pinned until the copy has ended") {
  Pinned pinned(true);
  auto load = pinned.load_in_flight();
  pinned.served.server.reset();
  pinned.served.node.reset();
  std::this_thread::sleep_for(std::chrono::milliseconds(100));
  fake_plant("");
  CHECK(all(load.get().statuses, Status::kOk));
  CHECK(pinned.engine.holds(0, 1));
}

TEST_CASE("a damaged block does not stay on the GPU") {
  Pinned pinned(embedded_and_mapped());
  pinned.pin();
  REQUIRE(all(pinned.engine.put(*pinned.store, keys_of(1, kSome)).statuses, Status::kOk));
  const Segment& segment = pinned.served.node->segment();
  const std::vector<uint8_t> second = payload(2, 1, kPageBytes);
  auto* const end =
      static_cast<uint8_t*>(memmem(segment.data(), segment.bytes(), &second[kPageBytes - 64], 64));
  REQUIRE(end != nullptr);
  end[63] ^= 1;
  for (uint32_t i = 0; i < kSome; ++i) pinned.engine.compute(i, 100, 0);
  const GetOutcome outcome = pinned.engine.get(*pinned.store, keys_of(1, kSome));
  CHECK(pinned.engine.holds(0, 1));
  CHECK(pinned.engine.holds(2, 3));
  if (outcome.statuses[1] == Status::kMiss) {  // The node's scrubber dropped the block first.
    CHECK(pinned.engine.holds(1, 100));
  } else {
    CHECK(outcome.statuses[1] == Status::kCorrupt);
    CHECK(pinned.engine.empty(1));
  }
}

TEST_CASE("without checking threads, a save has checksums and a local load is not checked") {
  Pinned pinned(embedded_and_mapped(), device_with("KVSTORE_GPU_CHECK_THREADS", "0"));
  pinned.pin();
  const std::vector<BlockKey> keys = keys_of(1, 1);
  REQUIRE(all(pinned.engine.put(*pinned.store, keys).statuses, Status::kOk));
  const auto leases = pinned.store->lookup(keys, 0, true);
  CHECK(all(pinned.store->verify(*leases), Status::kOk));
  // The load gets wrong checksums, so that the node's scrubber has nothing to find.
  const std::vector<uint32_t> wrong(leases->items[0]->parts.size());
  leases->items[0]->parts = wrong;
  pinned.engine.wipe(0, 0);
  const DeviceUse use = pinned.engine.use();
  const auto read = [&](size_t first, const Memories& into, const CallLimits& limits) {
    return pinned.store->read(*leases, first, into, {}, limits);
  };
  CHECK(all(fill_blocks(*pinned.store, pinned.engine.pages(0, 1), &use, soon(), read).statuses,
            Status::kOk));
  CHECK(pinned.engine.holds(0, 1));
  pinned.store->release(*leases);
}

TEST_CASE("a pool beyond the budget says at once how much of it will be pinned") {
  constexpr uint64_t kPoolBytes = uint64_t{480} << 30;
  const Device& device = device_with();
  take_warnings();
  PoolPin growing;  // None of its memory is backed yet, so nothing is pinned.
  growing.start(device, {reinterpret_cast<uint8_t*>(kFrameBytes), kPoolBytes}, [] { return 0; });
  const std::vector<std::string> warnings = take_warnings();
  REQUIRE(warnings.size() == 1);
  CHECK(has(warnings[0], "about 26% of the pool's 491520 MiB"));
  CHECK(has(warnings[0], "KVSTORE_GPU_PIN_BUDGET_MIB=9"));
}

TEST_CASE("the fake notices a chunk that is taken for pinned and is not") {
  Pinned pinned(false);
  fake_settle();
  until([&, use = std::make_shared<DeviceUse>(pinned.engine.use())] {
    return use->marks[0]->done(&pinned.served.error);
  });
  const Batch batch(1, {kPageBytes});
  REQUIRE(all(pinned.store->put(batch.request(1), batch.sources, soon()).statuses, Status::kOk));
  const auto leases = pinned.store->lookup(batch.keys, 0, true);
  std::vector<BlockMemory> blocks = pinned.engine.pages(0, 1);
  SUBCASE("by the kernel") {}
  SUBCASE("by DMA") { blocks = {{pinned.engine.address(0), kPageBytes}}; }
  GpuCall call(*pinned.engine.device, kPageBytes);
  blocks[0].set_gpu(&call);
  Node& node = *pinned.served.node;
  const GetOutcome outcome = read_to_gpu({node.segment().data(), UINT64_MAX}, node.copier(),
                                         *leases, 0, blocks, {}, soon());
  CHECK(all(outcome.statuses, Status::kUnavailable));
  CHECK(call.failed());
  CHECK(has(fake_faults(), "registered or allocated memory"));
}

TEST_CASE("a device that fails its self-test takes the staged path, with a warning") {
  const char *fault = "", *why = "";
  SUBCASE("a wrong stride") { fault = "wrong stride", why = "kernel has changed the bytes"; }
  SUBCASE("an old driver") { fault = "old driver", why = "cannot load the kernel"; }
  SUBCASE("a full GPU") { fault = "full", why = "cannot allocate memory"; }
  const Planted planted(fault);
  Pinned pinned(true, device_with("KVSTORE_TEST_FAULT", fault));
  CHECK(warned_of(why));
  const FakeCounts counts = pinned.round_trip();
  CHECK(counts.launches + counts.registered_bytes == 0);
  CHECK(has(pinned.store->gpu_path(), "staged, with a copy by the CPU"));
  CHECK(has(pinned.store->gpu_path(), why));
}

TEST_CASE("a refused registration leaves the kernel and the batches on") {
  const Planted planted("pins fail");
  Pinned pinned(true, device_with("KVSTORE_TEST_FAULT", "pins fail"));
  CHECK(warned_of("pins no pool"));
  const FakeCounts counts = pinned.round_trip();
  CHECK(counts.launches >= 2);
  CHECK(counts.registered_bytes == 0);
  CHECK(pinned.engine.device->paths().batches);
  CHECK(has(pinned.store->gpu_path(), "cannot pin host memory"));
}

TEST_CASE("batches that lose a copy leave the kernel and the pins on") {
  const Planted planted("short batches");
  Pinned pinned(true, device_with("KVSTORE_TEST_FAULT", "short batches"));
  CHECK(warned_of("a batched DMA copy has changed"));
  CHECK_FALSE(pinned.engine.device->paths().batches);
  pinned.pin();
  const FakeCounts counts = pinned.round_trip();
  CHECK(counts.launches >= 2);
  CHECK(counts.registered_bytes == 2 * kSome * kPageBytes);
}

// The pools are unbacked address ranges. Each costs the fake GPU as much page-table memory as a 512
// GiB pool may cost a real GPU.
TEST_CASE("a GPU with 1 GiB free beside large pools keeps vLLM's reserve") {
  static constexpr uint64_t kGib = uint64_t{1} << 30, kLarge = 16 * kGib;
  const Device &usual = device_with(), &told = device_with("KVSTORE_GPU_PIN_BUDGET_MIB", "514");
  auto* const memory = static_cast<uint8_t*>(
      mmap(nullptr, 2 * kLarge, PROT_NONE, MAP_PRIVATE | MAP_ANONYMOUS | MAP_NORESERVE, -1, 0));
  const Planted unbacked("no copies");
  fake_limit_memory(kGib, 16);
  const uint64_t before = fake_free_bytes();
  PoolPin first, second;
  const auto pin = [&](PoolPin& one, const Device& device, uint64_t at) {
    one.start(device, {memory + at, kLarge}, [] { return kLarge; });
    until([&] { return has(one.describe(), "the rest is staged"); });
  };
  SUBCASE("the pools share one budget") {
    pin(first, usual, 0);
    CHECK(warned_of("set KVSTORE_GPU_PIN_BUDGET_MIB"));
    pin(second, usual, kLarge);
    CHECK(fake_free_bytes() >= before - kGib / 4);
    CHECK(pin_totals().gpu_bytes == before - fake_free_bytes());
    CHECK(first.bytes() > 3 * kGib);
    first.stop();
    until([&] { return second.bytes() > 3 * kGib; });
  }
  SUBCASE("the operator may allow more") {
    pin(first, told, 0);
    CHECK(first.bytes() == 8 * kGib);
  }
  first.stop();
  second.stop();
  CHECK(fake_free_bytes() == before);
  fake_limit_memory(kLarge, 512);
  munmap(memory, 2 * kLarge);
  take_notices();
}

TEST_CASE("many copies go in batches of a bounded size, and singly on the staged path") {
  const Device* device = &device_with();
  size_t largest = 512;
  SUBCASE("direct") {}
  SUBCASE("staged") { device = &device_with("KVSTORE_GPU_PATH", "staged"), largest = 0; }
  SUBCASE("without the kernel") {
    const Planted planted("old driver");
    device = &device_with("KVSTORE_TEST_FAULT", "before batches");
    take_warnings();
  }
  constexpr size_t kCopies = 1025;
  std::string error;
  const auto lane = DeviceStream::open(*device, device->paths(), &error);
  uint8_t* const host = lane->memory(0, kCopies, &error);
  const uint64_t memory = fake_allocate(kCopies);
  std::vector<DeviceCopy> copies;
  for (size_t i = 0; i < kCopies; ++i) {
    host[i] = static_cast<uint8_t>(1 + i % 251);
    copies.push_back({memory + i, host + i, 1});
  }
  fake_largest_batch();
  CHECK((lane->copy(copies, GpuFlow::kToGpu, &error) && lane->wait(&error)));
  CHECK(fake_largest_batch() == largest);
  CHECK(std::equal(host, host + kCopies, fake_contents(memory)));
  fake_free(memory);
}

TEST_CASE("a device whose plain copies fail is an error, and is tested again") {
  std::string error;
  const auto device = Device::open(0, &error);
  fake_fail_copy(0, true);
  CHECK_FALSE(device->prepare(&error));
  CHECK(has(error, "illegal memory access"));
  CHECK(device->prepare(&error));
  CHECK(device->paths().direct());
}

}  // namespace kvstore::on_gpu
