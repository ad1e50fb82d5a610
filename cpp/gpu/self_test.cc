#include "gpu/self_test.h"

#include <algorithm>
#include <array>
#include <cstring>
#include <vector>

#include "gpu/device_stream.h"
#include "gpu/gather_scatter_ptx.h"
#include "memory/segment.h"

namespace kvstore {
namespace {

// The test buffer has wide margins, so that a wrong address in the kernel does not cause a GPU
// fault. A fault would destroy the CUDA context, which the inference engine shares.
constexpr uint64_t kTestBytes = uint64_t{1} << 20;
constexpr uint64_t kTestMargin = kTestBytes / 4;

using Bytes = std::vector<uint8_t>;

Bytes pattern(uint64_t seed) {
  Bytes bytes(kTestBytes);
  for (uint64_t at = 0; at < kTestBytes; at += 8) {
    uint64_t word = (at + seed) * 0x9E3779B97F4A7C15ULL;
    word = (word ^ word >> 29) * 0xBF58476D1CE4E5B9ULL;
    std::memcpy(&bytes[at], &word, 8);
  }
  return bytes;
}

// Returns a two-layer test layout in which K, V, heads and tokens are interleaved, as in vLLM's KV
// cache.
std::shared_ptr<const BlockMemory::Runs> woven_runs(int64_t piece) {
  const std::array<int64_t, 5> shape{2, 3, 2, 7, piece};
  const std::array<int64_t, 5> strides{piece, 2 * piece, 43 * piece, 6 * piece, 1};
  return std::make_shared<const BlockMemory::Runs>(
      BlockMemory::Runs{make_run(400 * piece, 1, shape, strides), make_run(0, 1, shape, strides)});
}

class Tester {
 public:
  explicit Tester(const Device& device) : device_(device), host_(kTestBytes) {}

  std::string error;
  GpuPaths paths;

  bool allocate() {
    memory_ = device_.allocate(kTestBytes, &error);
    return memory_ != nullptr;
  }

  bool plain_copies() {
    stream_ = DeviceStream::open(device_, paths, &error);
    if (stream_ != nullptr) staging_ = stream_->memory(0, kTestBytes, &error);
    if (staging_ != nullptr) flat_ = stream_->memory(1, kTestBytes, &error);
    return flat_ != nullptr && fill_gpu(ours_) && gpu_holds(ours_, "a plain copy");
  }

  bool batched_copies() { return by_dma(flat_, "a batched DMA copy"); }

  bool registered_memory() {
    pin_ = device_.pin({host_.data(), kTestBytes}, &error);
    return pin_ != nullptr && by_dma(host_.data(), "a DMA copy of pinned memory") &&
           (!paths.direct() || test_kernel_copy(host_.data(), 640));
  }

  // Call this after a test fails. It waits for pending copies, and returns the error message.
  std::string failure() {
    std::string why = "the self-test failed: " + error;
    if (stream_ != nullptr && !stream_->wait(&error)) why += "; " + error;
    return why;
  }

  bool kernel() {
    const CudaDriver& driver = device_.driver();
    void* module = nullptr;
    if (!driver.worked(driver.load_module(&module, kernel::kPtx), "load the kernel", &error) ||
        !driver.worked(driver.find_kernel(&paths.kernel, module, kernel::kName), "find the kernel",
                       &error))
      return false;
    // Test one length for each of the kernel's access sizes: 16, 8, 4, 2 and 1 bytes. The first
    // length is large, so that a warp has to loop several times.
    return std::ranges::all_of(std::array{640, 24, 12, 6, 3},
                               [this](int piece) { return test_kernel_copy(flat_, piece); });
  }

 private:
  bool by_dma(uint8_t* flat, const std::string& what) {
    constexpr uint64_t kBytes = 40'000;
    const std::vector<BlockMemory> blocks{{kTestMargin + kBytes, kBytes}, {kTestMargin, kBytes}};
    return round_trip(flat, blocks, {}, false, what);
  }

  bool test_kernel_copy(uint8_t* flat, int64_t piece) {
    const auto runs = woven_runs(piece);
    std::vector<BlockMemory> blocks;
    for (const int64_t page : {2, 0, 1}) blocks.emplace_back(kTestMargin + page * 90 * piece, runs);
    const auto width = static_cast<uint64_t>(14 * piece);
    const FlatStride stride = piece == 24 ? FlatStride{width, 3 * width} : FlatStride{};
    return round_trip(flat, blocks, stride, true, "the gather/scatter kernel");
  }

  bool differs(const std::string& what) {
    error = what + " has changed the bytes";
    return false;
  }

  bool fill_gpu(const Bytes& bytes) {
    std::ranges::copy(bytes, staging_);
    const DeviceCopy all{memory_->address(), staging_, kTestBytes};
    return stream_->copy({&all, 1}, GpuFlow::kToGpu, &error) && stream_->wait(&error);
  }

  bool gpu_holds(const Bytes& bytes, const std::string& what) {
    std::memset(staging_, 0, kTestBytes);
    const DeviceCopy all{memory_->address(), staging_, kTestBytes};
    return stream_->copy({&all, 1}, GpuFlow::kFromGpu, &error) && stream_->wait(&error) &&
           (std::memcmp(staging_, bytes.data(), kTestBytes) == 0 || differs(what));
  }

  // Copies the blocks to the GPU and back. Each direction is checked separately, so that two errors
  // cannot cancel out. The blocks' addresses are relative to the test buffer.
  bool round_trip(uint8_t* flat, const std::vector<BlockMemory>& blocks, FlatStride stride,
                  bool by_kernel, const std::string& what) {
    Bytes on_gpu = theirs_, back(kTestBytes);
    std::vector<BlockMemory> there;
    std::vector<BlockSpan> spans;
    std::vector<DeviceCopy> copies;
    there.reserve(blocks.size());
    uint64_t start = kTestMargin;
    for (const BlockMemory& block : blocks) {
      const BlockMemory mirror = block.moved_by(reinterpret_cast<uintptr_t>(on_gpu.data()));
      MemoryCursor cursor(mirror, 0);
      const uint64_t row = stride.width == 0 ? block.bytes() : stride.width;
      for (uint64_t at = 0; at < block.bytes(); at += row) {
        cursor.scatter(&ours_[start + stride.offset(at)], row);
        std::memcpy(&back[start + stride.offset(at)], &ours_[start + stride.offset(at)], row);
      }
      there.push_back(block.moved_by(memory_->address()));
      spans.push_back({&there.back(), 0, block.bytes(), reinterpret_cast<uintptr_t>(flat + start)});
      copies.push_back({there.back().origin(), flat + start, block.bytes()});
      start += stride.offset(block.bytes());
    }
    const auto run = [&](GpuFlow flow) {
      return (by_kernel ? stream_->launch(spans, stride, flow, &error)
                        : stream_->copy(copies, flow, &error)) &&
             stream_->wait(&error);
    };
    std::ranges::copy(ours_, flat);
    if (!fill_gpu(theirs_) || !run(GpuFlow::kToGpu) || !gpu_holds(on_gpu, what)) return false;
    std::memset(flat, 0, kTestBytes);
    return run(GpuFlow::kFromGpu) &&
           (std::memcmp(flat, back.data(), kTestBytes) == 0 || differs(what));
  }

  const Device& device_;
  const Bytes ours_ = pattern(1), theirs_ = pattern(2);
  PrivateSlab host_;
  std::unique_ptr<HostPin> pin_;
  std::unique_ptr<DeviceMemory> memory_;
  // The stream is declared after the buffers, so it is destroyed first. Its copies then finish
  // before the buffers are freed.
  std::unique_ptr<DeviceStream> stream_;
  uint8_t* staging_ = nullptr;
  uint8_t* flat_ = nullptr;  // CUDA allocated this host buffer, so it is already pinned.
};

}  // namespace

SelfTest run_self_test(const Device& device, GpuPaths* paths) {
  const Device::Current current(device);
  const auto tester = std::make_shared<Tester>(device);
  GpuPaths& tried = tester->paths = *paths;
  // If the test cannot allocate GPU memory, fall back to copying through a host staging buffer.
  if (!tester->allocate()) {
    paths->why_staged = tester->failure();
    return {"", tester};
  }
  if (!tester->plain_copies()) return {tester->error, tester};
  // Skip the remaining tests if the user has turned the copy kernel off.
  if (!paths->why_staged.empty()) return {"", tester};
  tried.batches = device.driver().copy_batch != nullptr;
  if (tried.batches && !tester->batched_copies()) {
    tried.batches = false;
    tried.why_unbatched = tester->failure();
  }
  if (!tester->kernel()) {
    tried.kernel = nullptr;
    tried.why_staged = tester->failure();
  }
  tried.pins = tester->registered_memory();
  if (!tried.pins) tried.why_unpinned = tester->failure();
  *paths = tried;
  return {"", tester};
}

}  // namespace kvstore
