// Blocks between a GPU's memory and a store, on the hardware itself: checks first, then figures.
// Prints lines "check|figure|note NAME: VALUE"; `gpu.py` builds it and writes them down.
//
//   gpu MIB     MIB: of blocks in each measurement
//
// The engine is played through the driver's own functions: its memory, its stream, and for the load
// beside a save a plain matrix product.
#include <dlfcn.h>

#include <algorithm>
#include <array>
#include <atomic>
#include <chrono>
#include <cstdio>
#include <cstdlib>
#include <cstring>
#include <functional>
#include <random>
#include <string>
#include <thread>
#include <vector>

#include "client/gpu_staging.h"
#include "memory/device.h"
#include "node/transport_local.h"

namespace kvstore {
namespace {

constexpr int kRounds = 5;
constexpr uint64_t kMib = uint64_t{1} << 20;
const CallLimits kPatient{kNever, nullptr, true};

// c = a * b, n by n, a thread an element.
constexpr const char* kProduct = R"(
.version 6.0
.target sm_50
.address_size 64
.visible .entry product(.param .u64 pa, .param .u64 pb, .param .u64 pc, .param .u32 pn)
{
  .reg .pred %end;
  .reg .f32 %x, %y, %sum;
  .reg .b32 %n, %row, %col, %size, %at, %i;
  .reg .b64 %a, %b, %c, %offset, %step;
  ld.param.u64 %a, [pa];
  ld.param.u64 %b, [pb];
  ld.param.u64 %c, [pc];
  ld.param.u32 %n, [pn];
  mov.u32 %row, %ctaid.y;
  mov.u32 %size, %ntid.y;
  mov.u32 %at, %tid.y;
  mad.lo.u32 %row, %row, %size, %at;
  mov.u32 %col, %ctaid.x;
  mov.u32 %size, %ntid.x;
  mov.u32 %at, %tid.x;
  mad.lo.u32 %col, %col, %size, %at;
  mul.lo.u32 %at, %row, %n;
  mul.wide.u32 %offset, %at, 4;
  add.u64 %a, %a, %offset;
  mul.wide.u32 %step, %col, 4;
  add.u64 %b, %b, %step;
  add.u64 %c, %c, %offset;
  add.u64 %c, %c, %step;
  mul.wide.u32 %step, %n, 4;
  mov.f32 %sum, 0f00000000;
  mov.u32 %i, 0;
next:
  ld.global.f32 %x, [%a];
  ld.global.f32 %y, [%b];
  fma.rn.f32 %sum, %x, %y, %sum;
  add.u64 %a, %a, 4;
  add.u64 %b, %b, %step;
  add.u32 %i, %i, 1;
  setp.lt.u32 %end, %i, %n;
  @%end bra next;
  st.global.f32 [%c], %sum;
  ret;
}
)";

[[noreturn]] void give_up(const std::string& why) {
  std::fprintf(stderr, "%s\n", why.c_str());
  std::exit(2);
}

// The engine's side.
class Engine {
 public:
  Engine() : library_(dlopen("libcuda.so.1", RTLD_NOW)) {
    if (library_ == nullptr) give_up("there is no CUDA driver (libcuda.so.1)");
    call("cuInit", 0U);
    void* context = nullptr;
    call("cuDevicePrimaryCtxRetain", &context, 0);
    call("cuCtxPushCurrent_v2", context);
    call("cuStreamCreate", &stream, 1U);
  }
  template <class... Arguments>
  void call(const char* name, Arguments... arguments) const {
    const auto function = reinterpret_cast<int (*)(Arguments...)>(dlsym(library_, name));
    if (function == nullptr) give_up(std::string("the driver has no ") + name);
    if (const int result = function(arguments...); result != 0)
      give_up(std::string(name) + " says " + std::to_string(result));
  }
  bool has(const char* name) const { return dlsym(library_, name) != nullptr; }

  uint64_t allocate(uint64_t bytes) const {
    uint64_t address = 0;
    call("cuMemAlloc_v2", &address, static_cast<size_t>(bytes));
    return address;
  }
  uint8_t* allocate_locked(uint64_t bytes) const {
    void* memory = nullptr;
    call("cuMemHostAlloc", &memory, static_cast<size_t>(bytes), 1U);
    return static_cast<uint8_t*>(memory);
  }
  void write(uint64_t address, const uint8_t* from, uint64_t bytes) const {
    call("cuMemcpyAsync", address, reinterpret_cast<uint64_t>(from), static_cast<size_t>(bytes),
         stream);
  }
  void read(uint8_t* to, uint64_t address, uint64_t bytes) const {
    call("cuMemcpyAsync", reinterpret_cast<uint64_t>(to), address, static_cast<size_t>(bytes),
         stream);
  }
  void finish() const { call("cuStreamSynchronize", stream); }

  void* stream = nullptr;

 private:
  void* const library_;
};

BlockKey key_of(uint64_t number) {
  BlockKey key;
  memcpy(key.bytes.data(), &number, sizeof number);
  key.bytes[kChainBytes + 3] = 1;
  return key;
}

// A store, and pages of the engine's that are put and got as its blocks.
struct Bench {
  Bench(const Engine& of, uint64_t total)
      : engine(of), bytes(total), memory(of.allocate(total)), host(of.allocate_locked(total)) {
    std::string error;
    device = Device::of(memory, &error);
    if (device == nullptr) give_up(error);
    NodeOptions options;
    options.dram_bytes = 2 * total + 64 * kMib;
    node = Node::open(options, &error);
    if (node == nullptr || !node->settle(monotonic_now() + 60'000 * kMillisecond)) give_up(error);
    store = std::make_unique<LocalTransport>(node, "gpu", kMib);
    for (uint64_t at = 0; at < bytes; at += 8) {
      const uint64_t word = at * 0x9E3779B97F4A7C15U + 1;
      memcpy(host + at, &word, 8);
    }
  }

  DeviceUse use() const {
    DeviceUse use{device, {}};
    std::string error;
    use.marks.push_back(device->mark(reinterpret_cast<uintptr_t>(engine.stream), &error));
    if (!error.empty()) give_up(error);
    return use;
  }
  std::vector<BlockMemory> blocks(uint64_t block_bytes) const {
    std::vector<BlockMemory> blocks;
    for (uint64_t at = 0; at < bytes; at += block_bytes)
      blocks.emplace_back(memory + at, block_bytes);
    return blocks;
  }
  void put(const std::vector<BlockMemory>& blocks) {
    keys.clear();
    for (size_t i = 0; i < blocks.size(); ++i) keys.push_back(key_of(next_key++));
    const std::vector<uint64_t> lengths(blocks.size(), blocks[0].bytes());
    const PutRequest request{keys, 0, lengths, {}, store->version(), true};
    const DeviceUse gpu = use();
    const PutOutcome outcome = put_blocks(*store, request, blocks, &gpu, kPatient);
    if (!outcome.device_error.empty()) give_up(outcome.device_error);
    if (std::ranges::count(outcome.statuses, Status::kOk) != std::ssize(blocks))
      give_up("blocks were not put");
  }
  void get(const std::vector<BlockMemory>& blocks) {
    const DeviceUse gpu = use();
    const GetOutcome outcome = get_blocks(*store, keys, blocks, &gpu, {}, kPatient);
    if (!outcome.device_error.empty()) give_up(outcome.device_error);
    if (std::ranges::count(outcome.statuses, Status::kOk) != std::ssize(blocks))
      give_up("blocks did not come back");
  }
  void forget() { store->apply(KeyOperation::kRemove, keys); }
  // Whether the device's memory holds what `host` does.
  bool intact() const {
    std::vector<uint8_t> found(bytes);
    engine.read(found.data(), memory, bytes);
    engine.finish();
    return memcmp(found.data(), host, bytes) == 0;
  }

  const Engine& engine;
  const uint64_t bytes;
  const uint64_t memory;
  uint8_t* const host;  // page-locked
  const Device* device = nullptr;
  std::shared_ptr<Node> node;
  std::unique_ptr<LocalTransport> store;
  std::vector<BlockKey> keys;
  uint64_t next_key = 1;
};

double seconds(const std::function<void()>& work) {
  const Nanos began = monotonic_now();
  work();
  return static_cast<double>(monotonic_now() - began) / 1e9;
}

double median(std::vector<double> values) {
  std::ranges::sort(values);
  return values[values.size() / 2];
}

// ---- checks ------------------------------------------------------------------------------------

void check(const char* name, bool right) {
  std::printf("check %s: %s\n", name, right ? "right" : "WRONG");
  std::fflush(stdout);
  if (!right) std::exit(1);
}

// A long queue of work in the engine's stream, at whose end the pages are what they shall be.
void check_order(Bench& bench) {
  const Engine& engine = bench.engine;
  const auto blocks = bench.blocks(kMib);
  uint8_t* const zeros = engine.allocate_locked(bench.bytes);
  memset(zeros, 0, bench.bytes);
  for (int i = 0; i < 20; ++i) engine.write(bench.memory, zeros, bench.bytes);
  engine.write(bench.memory, bench.host, bench.bytes);
  bench.put(blocks);
  for (int i = 0; i < 20; ++i) engine.write(bench.memory, zeros, bench.bytes);
  bench.get(blocks);
  check("pages are put after the engine's work on them, and got after it", bench.intact());
  bench.forget();
}

// Pages with the token first, heads woven into each other.
void check_layout(Bench& bench) {
  constexpr int64_t kHeads = 8, kTokens = 16, kHeadBytes = 256;
  constexpr uint64_t kPage = kHeads * kTokens * kHeadBytes;
  const std::array<int64_t, 3> shape{kHeads, kTokens, kHeadBytes};
  const std::array<int64_t, 3> strides{kHeadBytes, kHeads * kHeadBytes, 1};
  const auto runs =
      std::make_shared<const BlockMemory::Runs>(BlockMemory::Runs{make_run(0, 1, shape, strides)});
  std::vector<BlockMemory> pages;
  for (uint64_t at = 0; at < bench.bytes; at += kPage) pages.emplace_back(bench.memory + at, runs);
  std::ranges::reverse(pages);
  bench.engine.write(bench.memory, bench.host, bench.bytes);
  bench.put(pages);
  const std::vector<uint8_t> zeros(bench.bytes);
  bench.engine.write(bench.memory, zeros.data(), bench.bytes);
  bench.get(pages);
  check("pages in an engine's order come back", bench.intact());
  bench.forget();
}

// ---- figures -----------------------------------------------------------------------------------

void figure(const std::string& name, double value, const char* unit) {
  std::printf("figure %s: %.3f %s\n", name.c_str(), value, unit);
  std::fflush(stdout);
}

// Beside plain copies of the same pieces to and from page-locked memory, in the same rounds.
void measure(Bench& bench, uint64_t block_bytes, const std::string& size) {
  const Engine& engine = bench.engine;
  std::vector<BlockMemory> blocks = bench.blocks(block_bytes);
  // As in an engine that has run for a while: neighbours would pass as one.
  std::ranges::shuffle(blocks, std::mt19937_64(1));
  const auto copy = [&](bool to_host) {
    for (const BlockMemory& block : blocks) {
      uint8_t* const ours = bench.host + (block.origin() - bench.memory);
      if (to_host)
        engine.read(ours, block.origin(), block_bytes);
      else
        engine.write(block.origin(), ours, block_bytes);
    }
    engine.finish();
  };
  copy(false);
  bench.put(blocks);
  const std::vector<uint8_t> zeros(bench.bytes);
  engine.write(bench.memory, zeros.data(), bench.bytes);
  bench.get(blocks);
  check(("blocks of " + size + " come back").c_str(), bench.intact());
  bench.forget();
  std::vector<double> put, get, out, in;
  for (int round = 0; round < kRounds; ++round) {
    put.push_back(seconds([&] { bench.put(blocks); }));
    get.push_back(seconds([&] { bench.get(blocks); }));
    out.push_back(seconds([&] { copy(true); }));
    in.push_back(seconds([&] { copy(false); }));
    bench.forget();
  }
  const double gb = static_cast<double>(bench.bytes) / 1e9;
  figure("put, " + size, gb / median(put), "GB/s");
  figure("page-locked copy to the host, " + size, gb / median(out), "GB/s");
  figure("put / copy, " + size, median(out) / median(put), "times");
  figure("get, " + size, gb / median(get), "GB/s");
  figure("page-locked copy to the GPU, " + size, gb / median(in), "GB/s");
  figure("get / copy, " + size, median(in) / median(get), "times");
}

// How much longer products take while pages are saved.
void measure_beside_product(Bench& bench) {
  const Engine& engine = bench.engine;
  if (!engine.has("cuModuleLoadData")) {
    std::printf("note save beside a matrix product: not measured, the driver runs no kernels\n");
    return;
  }
  constexpr uint32_t kSide = 4096, kTile = 16;
  void* module = nullptr;
  void* product = nullptr;
  engine.call("cuModuleLoadData", &module, static_cast<const void*>(kProduct));
  engine.call("cuModuleGetFunction", &product, module, "product");
  std::array<uint64_t, 3> matrices;
  for (uint64_t& matrix : matrices) matrix = engine.allocate(uint64_t{kSide} * kSide * 4);
  uint32_t side = kSide;
  void* arguments[] = {&matrices[0], &matrices[1], &matrices[2], &side};
  const auto compute = [&] {
    for (int i = 0; i < 10; ++i) {
      engine.call("cuLaunchKernel", product, kSide / kTile, kSide / kTile, 1U, kTile, kTile, 1U, 0U,
                  engine.stream, static_cast<void**>(arguments), static_cast<void**>(nullptr));
    }
    engine.finish();
  };
  const auto blocks = bench.blocks(kMib);
  std::vector<double> alone, beside;
  for (int round = 0; round <= kRounds; ++round) {
    const double one = seconds(compute);
    const DeviceUse before = bench.use();  // the pages are ready; the products go on beside
    std::atomic<bool> done{false};
    std::string failure;  // written by the saver, read when it has ended
    std::thread saver([&] {
      while (!done.load()) {
        const std::vector<uint64_t> lengths(blocks.size(), kMib);
        bench.keys.clear();
        for (size_t i = 0; i < blocks.size(); ++i) bench.keys.push_back(key_of(bench.next_key++));
        const PutRequest request{bench.keys, 0, lengths, {}, bench.store->version(), true};
        failure = put_blocks(*bench.store, request, blocks, &before, kPatient).device_error;
        if (!failure.empty()) return;
        bench.forget();
      }
    });
    const double other = seconds(compute);
    done.store(true);
    saver.join();
    if (!failure.empty()) give_up("cannot save beside a matrix product: " + failure);
    if (round == 0) continue;
    alone.push_back(one), beside.push_back(other);
  }
  figure("ten matrix products alone", median(alone), "s");
  figure("the same beside saves", median(beside), "s");
  figure("slower beside saves", 100 * (median(beside) / median(alone) - 1), "%");
}

}  // namespace
}  // namespace kvstore

int main(int argc, char** argv) {
  using namespace kvstore;
  std::setvbuf(stdout, nullptr, _IOLBF, 0);  // a run that is stopped has shown its figures
  const uint64_t mib = argc > 1 ? std::strtoull(argv[1], nullptr, 10) : 1024;
  const DeviceReport report = report_devices();
  if (report.names.empty()) give_up(report.error.empty() ? "there is no GPU" : report.error);
  std::printf("note GPU: %s\nnote driver: CUDA %d.%d\n", report.names[0].c_str(),
              report.driver_version / 1000, report.driver_version % 1000 / 10);
  const Engine engine;
  {
    Bench small(engine, std::min<uint64_t>(mib, 64) * kMib);
    check_order(small);
    check_layout(small);
  }
  Bench bench(engine, mib * kMib);
  measure(bench, kMib, "1 MiB");
  measure(bench, uint64_t{16} << 10, "16 KiB");
  measure_beside_product(bench);
  return 0;
}
