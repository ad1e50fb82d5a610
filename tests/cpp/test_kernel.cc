// Tests the gather/scatter kernel's indexing against the CPU's traversal of strided memory.
#include <numeric>
#include <random>

#include "gpu/device_stream.h"
#include "gpu_engine.h"

namespace kvstore::on_gpu {
namespace {

constexpr uint64_t kRunRoom = 64 << 10;

// Returns a random layout that fits in `kRunRoom`. It has up to six dimensions in any order, with
// gaps and negative strides.
StridedRun random_run(std::mt19937_64& random, uintptr_t base, int64_t item) {
  std::vector<int64_t> shape(random() % 7), strides(shape.size());
  std::vector<size_t> order(shape.size());
  std::iota(order.begin(), order.end(), 0);
  std::ranges::shuffle(order, random);
  int64_t reach = item;
  for (const size_t axis : order) {
    shape[axis] = reach > 8192 ? 1 : 1 + static_cast<int64_t>(random() % 4);
    strides[axis] = reach + (random() % 3 == 0 ? item : 0);
    reach += (shape[axis] - 1) * strides[axis];
    if (random() % 5 != 0) continue;
    base += static_cast<uint64_t>((shape[axis] - 1) * strides[axis]);
    strides[axis] = -strides[axis];
  }
  return make_run(base, static_cast<uint64_t>(item), shape, strides);
}

}  // namespace

TEST_CASE("a reciprocal divides every number below 2^31 exactly") {
  std::mt19937_64 random(1);
  for (int i = 0; i < 20'000; ++i) {
    const auto value = static_cast<uint32_t>(1 + (random() % kernel::kBytesMax >> random() % 32));
    const kernel::Divisor divisor{UINT64_MAX / value, value};
    const uint32_t last = kernel::kBytesMax - 1, multiple = last / value * value;
    for (const uint32_t number : {0U, value - 1, multiple, multiple - (multiple > 0), last})
      REQUIRE(divisor.into(number) == number / value);
  }
}

TEST_CASE("random layouts go through the kernel and through DMA as the CPU walks them") {
  constexpr uint64_t kBytes = 4 * kRunRoom;
  std::string error;
  const auto lane = device_with().take_stream(&error);
  uint8_t* const flat = lane->memory(0, 3 * kBytes, &error);
  const uint64_t memory = fake_allocate(kBytes);
  uint8_t* const there = fake_contents(memory);
  const std::vector<uint8_t> ours = payload(1, 1, 3 * kBytes), theirs = payload(2, 2, kBytes);
  for (uint64_t seed = 0; seed < 200; ++seed) {
    CAPTURE(seed);
    std::mt19937_64 random(seed);
    const int64_t item = std::array{1, 2, 3, 4, 8, 16, 48}[random() % 7];
    BlockMemory::Runs runs;
    for (uint64_t i = 0, count = 1 + random() % 4; i < count; ++i) {
      runs.push_back(i > 0 && random() % 2 == 0 ? runs.back() : random_run(random, 0, item));
      runs.back().base = runs.back().base % kRunRoom + i * kRunRoom;
    }
    const BlockMemory block(memory, std::make_shared<const BlockMemory::Runs>(runs));
    const uint64_t first = random() % 2 == 0 ? 0 : random() % block.bytes();
    const uint64_t bytes = first == 0 ? block.bytes() : 1 + random() % (block.bytes() - first);
    const auto width = static_cast<uint64_t>(item) * (1 + random() % 9);
    const FlatStride stride = random() % 2 == 0 ? FlatStride{} : FlatStride{width, 3 * width};
    const BlockSpan span{&block, first, bytes, reinterpret_cast<uintptr_t>(flat)};

    std::vector<uint8_t> expected = theirs, back(3 * kBytes);
    const BlockMemory mirror =
        block.moved_by(reinterpret_cast<uintptr_t>(expected.data()) - memory);
    MemoryCursor cursor(mirror, first);
    for (uint64_t at = first; at < first + bytes; ++at)
      cursor.next(1)[0] = back[stride.offset(at)] = ours[stride.offset(at)];

    GpuPaths no_kernel;
    const auto by_dma = DeviceStream::open(device_with(), no_kernel, &error);
    const bool dma = seed % 4 == 0 && bytes < 1024;
    DeviceStream& own = dma ? *by_dma : *lane;
    const auto run = [&](GpuFlow flow) {
      return (dma ? own.move({&span, 1}, stride, flow, &error)
                  : own.launch({&span, 1}, stride, flow, &error)) &&
             own.wait(&error);
    };
    std::memcpy(there, theirs.data(), kBytes);
    std::memcpy(flat, ours.data(), ours.size());
    REQUIRE_MESSAGE(run(GpuFlow::kToGpu), error);
    REQUIRE(std::memcmp(there, expected.data(), kBytes) == 0);
    std::memset(flat, 0, back.size());
    REQUIRE_MESSAGE(run(GpuFlow::kFromGpu), error);
    REQUIRE(std::memcmp(flat, back.data(), back.size()) == 0);
  }
  CHECK(std::string(fake_faults()) == "");
}

}  // namespace kvstore::on_gpu
