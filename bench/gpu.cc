// Blocks between a GPU's memory and a store, on the hardware itself: checks first, then figures.
// Prints lines "check|figure|note NAME: VALUE"; `gpu.py` builds it and writes them down.
//
//   gpu MIB ROUNDS [ucx]     MIB: of blocks in each measurement; ucx: measure that path too
//
// The engine is played through the driver's own functions: its memory, its stream, and for the load
// beside a save a plain matrix product.
#include <dlfcn.h>
#include <unistd.h>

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

#include "client/any_memory.h"
#include "client/client.h"
#include "server/requests.h"
#include "server/server.h"

namespace kvstore {
namespace {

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
  bool is_fake() const { return dlsym(library_, "fake_faults") != nullptr; }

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

using Pages = std::vector<BlockMemory>;

// The engine's memory, what it should hold, and a node in this process.
struct Rig {
  Rig(const Engine& of, uint64_t total, bool ucx)
      : engine(of),
        bytes(total),
        memory(of.allocate(total)),
        host(of.allocate_locked(total)),
        scratch(of.allocate_locked(total)) {
    for (uint64_t at = 0; at < bytes; at += 8) {
      const uint64_t word = at * 0x9E3779B97F4A7C15U + 1;
      memcpy(host + at, &word, 8);
    }
    std::string error;
    NodeOptions options;
    options.dram_bytes = total + total / 2 + 16 * kMib;
    const auto node = Node::open(options, &error);
    if (node == nullptr || !node->settle(monotonic_now() + 60'000 * kMillisecond)) give_up(error);
    const auto exposure = ucx ? Exposure::open(node, &error) : nullptr;
    if (ucx && exposure == nullptr) give_up(error);
    ServerOptions serving;
    const std::string socket = "unix:/tmp/kvstore-gpu-" + std::to_string(getpid()) + ".sock";
    serving.listen = {*Address::parse("127.0.0.1:0", &error), *Address::parse(socket, &error)};
    serving.token = Token(token);
    server = Server::start(serve_node(node, exposure), serving, &error);
    if (server == nullptr) give_up(error);
  }
  void fill() const { engine.write(memory, host, bytes); }
  void wipe() const {
    engine.finish();
    memset(scratch, 0, bytes);
    engine.write(memory, scratch, bytes);
  }
  // Whether these blocks of the GPU's memory hold what `host` does.
  bool holds(const Pages& blocks) const {
    engine.read(scratch, memory, bytes);
    engine.finish();
    return std::ranges::all_of(blocks, [&](const BlockMemory& block) {
      return gathered(block, scratch) == gathered(block, host);
    });
  }
  // Returns a block's bytes in their stored order, from a copy of the GPU's memory.
  std::vector<uint8_t> gathered(const BlockMemory& block, const uint8_t* copy) const {
    std::vector<uint8_t> flat(block.bytes());
    const BlockMemory mirror = block.moved_by(reinterpret_cast<uintptr_t>(copy) - memory);
    MemoryCursor(mirror, 0).gather(flat.data(), flat.size());
    return flat;
  }

  // As in an engine that has run for a while, neighbouring blocks do not have neighbouring pages.
  Pages shuffled(uint64_t stride, uint64_t count, const BlockMemory& first) const {
    Pages blocks;
    for (uint64_t i = 0; i < count; ++i) blocks.push_back(first.moved_by(i * stride));
    std::ranges::shuffle(blocks, std::mt19937_64(1));
    return blocks;
  }
  Pages contiguous(uint64_t block_bytes) const {
    return shuffled(block_bytes, bytes / block_bytes, {memory, block_bytes});
  }
  // vLLM's default layout of 80 layers in 16 bits: layer, page, token, head, K | V.
  Pages paged(int64_t heads) const {
    constexpr int64_t kTokens = 16, kPiece = 256;
    const auto page = static_cast<uint64_t>(kTokens * heads * 2 * kPiece);
    const uint64_t layers = std::min<uint64_t>(80, bytes / page / 4), pages = bytes / page / layers;
    const std::array<int64_t, 4> shape{2, heads, kTokens, kPiece};
    const std::array<int64_t, 4> strides{kPiece, 2 * kPiece, heads * 2 * kPiece, 1};
    auto runs = std::make_shared<BlockMemory::Runs>();
    for (uint64_t layer = 0; layer < layers; ++layer)
      runs->push_back(make_run(layer * pages * page, 1, shape, strides));
    return shuffled(page, pages, {memory, runs});
  }

  const Engine& engine;
  const uint64_t bytes;
  const uint64_t memory;
  uint8_t* const host;  // These two are pinned.
  uint8_t* const scratch;
  const std::string token = std::to_string(random_id().low);
  std::unique_ptr<Server> server;
};

std::unique_ptr<Device> tested_device() {
  std::string error;
  auto device = Device::open(0, &error);
  if (device == nullptr || !device->prepare(&error)) give_up(error);
  return device;
}

// One way between the GPU and the node.
struct Path {
  Path(const Rig& of, std::string called, const Device& on, PathKind kind)
      : rig(of), name(std::move(called)), device(on) {
    ClientOptions options;
    options.address = rig.server->addresses()[0];
    options.token = Token(rig.token);
    options.record = "gpu";
    options.part_bytes = 4096;
    options.path = kind;
    options.timeout = 30'000 * kMillisecond;
    Failure failure;
    store = connect(options, 0, &failure);
    if (store == nullptr) give_up(failure.text());
    store->use_gpu(device);
    const std::string all = "(" + std::to_string(store->pool_bytes() / kMib) + " of";
    const auto pinning = [&] {
      const std::string path = store->gpu_path();
      return kind == PathKind::kShm && path.find(all) == path.npos &&
             path.find("staged") == path.npos;
    };
    while (pinning()) std::this_thread::sleep_for(std::chrono::milliseconds(10));
  }

  DeviceUse use() const {
    DeviceUse use{&device, {}};
    std::string error;
    use.marks.push_back(device.mark(reinterpret_cast<uintptr_t>(rig.engine.stream), &error));
    if (!error.empty()) give_up(error);
    return use;
  }
  void put(const Pages& blocks, const DeviceUse& gpu) {
    keys.clear();
    for (size_t i = 0; i < blocks.size(); ++i) keys.push_back(key_of(next_key++));
    const std::vector<uint64_t> lengths = lengths_of(blocks);
    const PutOutcome outcome =
        put_blocks(*store, {keys, 0, lengths, {}, 0, true}, blocks, &gpu, kPatient);
    if (!outcome.device_error.empty()) give_up(outcome.device_error);
    if (std::ranges::count(outcome.statuses, Status::kOk) != std::ssize(blocks))
      give_up("blocks were not put: " + outcome.message);
  }
  void get(const Pages& blocks, const DeviceUse& gpu) {
    const GetOutcome outcome = get_blocks(*store, keys, blocks, &gpu, {}, kPatient);
    if (!outcome.device_error.empty()) give_up(outcome.device_error);
    if (std::ranges::count(outcome.statuses, Status::kOk) != std::ssize(blocks))
      give_up("blocks did not come back");
  }
  // Whether a reader without a GPU finds the last block in its stored order.
  bool stores(const Pages& blocks) const {
    std::vector<uint8_t> flat(blocks.back().bytes());
    store->get({&keys.back(), 1}, {{reinterpret_cast<uintptr_t>(flat.data()), flat.size()}}, {},
               kPatient);
    return flat == rig.gathered(blocks.back(), rig.host);
  }
  void forget() { store->apply(KeyOperation::kRemove, keys); }

  const Rig& rig;
  const std::string name;
  const Device& device;
  std::unique_ptr<Transport> store;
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

void check(const std::string& name, bool right) {
  std::printf("check %s: %s\n", name.c_str(), right ? "right" : "WRONG");
  if (!right) std::exit(1);
}

// The engine's stream has a long queue of work, at whose end the pages are what they shall be.
bool comes_back(Path& path, const Pages& blocks) {
  const Rig& rig = path.rig;
  const auto wipe_slowly = [&] {
    rig.wipe();
    for (int i = 0; i < 4; ++i) rig.engine.write(rig.memory, rig.scratch, rig.bytes);
  };
  wipe_slowly();
  rig.fill();
  path.put(blocks, path.use());
  wipe_slowly();
  path.get(blocks, path.use());
  const bool right = rig.holds(blocks) && path.stores(blocks);
  path.forget();
  return right;
}

// ---- figures -----------------------------------------------------------------------------------

void figure(const std::string& name, double value, const char* unit) {
  std::printf("figure %s: %.3f %s\n", name.c_str(), value, unit);
}

// Beside one plain copy of as many bytes to and from pinned memory, in the same rounds.
void measure(Path& path, const Pages& blocks, const std::string& layout, int rounds) {
  const Rig& rig = path.rig;
  const std::string name = path.name + ", " + layout;
  check(name, comes_back(path, blocks));
  const uint64_t bytes = total_bytes(blocks);
  std::vector<double> save, load, out, in;
  for (int round = 0; round < rounds; ++round) {
    save.push_back(seconds([&] { path.put(blocks, path.use()); }));
    out.push_back(seconds([&] {
      rig.engine.read(rig.scratch, rig.memory, bytes);
      rig.engine.finish();
    }));
    load.push_back(seconds([&] { path.get(blocks, path.use()); }));
    in.push_back(seconds([&] {
      rig.engine.write(rig.memory, rig.scratch, bytes);
      rig.engine.finish();
    }));
    path.forget();
  }
  const auto report = [&](const char* verb, double ours, double plain) {
    const double gb = static_cast<double>(bytes) / 1e9;
    std::printf("figure %s, %s: %.1f GB/s, %.2f of a pinned copy's %.1f\n", name.c_str(), verb,
                gb / ours, plain / ours, gb / plain);
  };
  report("load", median(load), median(in));
  report("save", median(save), median(out));
}

void measure(Path path, int rounds) {
  measure(path, path.rig.paged(8), "vLLM's pages at TP 1", rounds);
  measure(path, path.rig.paged(1), "vLLM's pages at TP 8", rounds);
  measure(path, path.rig.contiguous(kMib), "contiguous blocks of 1 MiB", rounds);
  std::printf("note %s: %s\n", path.name.c_str(), path.store->gpu_path().c_str());
}

// How much longer products take while pages are saved and loaded without a pause.
void measure_beside_product(Path path, int rounds) {
  const Engine& engine = path.rig.engine;
  if (engine.is_fake()) {
    std::printf("note matrix product: not measured, the fake driver cannot run it\n");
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
  const Pages blocks = path.rig.paged(8);
  std::vector<double> alone, beside;
  for (int round = 0; round <= rounds; ++round) {
    const double one = seconds(compute);
    const DeviceUse ready = path.use();  // The pages wait for none of the products that follow.
    std::atomic<bool> done{false};
    std::thread mover([&] {
      while (!done.load()) {
        path.put(blocks, ready);
        path.get(blocks, ready);
        path.forget();
      }
    });
    const double other = seconds(compute);
    done.store(true);
    mover.join();
    if (round == 0) continue;
    alone.push_back(one), beside.push_back(other);
  }
  figure("ten matrix products alone", median(alone), "s");
  figure("slower beside saves and loads", 100 * (median(beside) / median(alone) - 1), "%");
}

}  // namespace
}  // namespace kvstore

int main(int argc, char** argv) {
  using namespace kvstore;
  std::setvbuf(stdout, nullptr, _IOLBF, 0);  // a run that is stopped has shown its figures
  const uint64_t mib = argc > 1 ? std::strtoull(argv[1], nullptr, 10) : 1024;
  const int rounds = argc > 2 ? std::atoi(argv[2]) : 5;
  const bool ucx = argc > 3;
  const DeviceReport report = report_devices();
  if (report.names.empty()) give_up(report.error.empty() ? "there is no GPU" : report.error);
  std::printf("note GPU: %s\nnote driver: CUDA %d.%d\n", report.names[0].c_str(),
              report.driver_version / 1000, report.driver_version % 1000 / 10);
  const Engine engine;
  const auto direct = tested_device();
  const std::string& why = direct->paths().why_staged;
  if (!why.empty()) std::printf("note why it is staged: %s\n", why.c_str());
  check("the self-test of the direct path", direct->paths().direct());
  setenv("KVSTORE_GPU_PATH", "staged", 1);
  const auto staged = tested_device();
  const Rig rig(engine, mib * kMib, ucx);
  measure({rig, "pinned pool", *direct, PathKind::kShm}, rounds);
  measure({rig, "staged", *staged, PathKind::kShm}, rounds);
  measure({rig, "TCP on loopback", *direct, PathKind::kTcp}, rounds);
  if (ucx) measure({rig, "UCX on this host", *direct, PathKind::kUcx}, rounds);
  measure_beside_product({rig, "pinned pool", *direct, PathKind::kShm}, rounds);
  return 0;
}
