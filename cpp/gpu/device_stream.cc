#include "gpu/device_stream.h"

#include <algorithm>
#include <bit>
#include <utility>

namespace kvstore {
namespace {

constexpr uint64_t kBufferBytesMin = uint64_t{64} << 10;
// A block is copied by DMA if its contiguous ranges average at least 32 KiB. At that size, DMA is
// as fast as the copy kernel, and leaves the GPU's SMs free for the model.
constexpr uint64_t kBatchedPieceBytesMin = uint64_t{32} << 10;
// If the driver cannot batch copies, each contiguous range costs a driver call. DMA then pays off
// only for ranges of 1 MiB or more.
constexpr uint64_t kSinglePieceBytesMin = uint64_t{1} << 20;
// Batches are kept small, because NVIDIA driver 580 is reported to crash or hang on batches of tens
// of thousands of copies.
constexpr size_t kBatchCopiesMax = 512;

uint64_t num_pieces(const BlockMemory::Runs& runs) {
  uint64_t pieces = 0;
  for (const StridedRun& run : runs) pieces += run.bytes() / std::max<uint64_t>(1, run.piece_bytes);
  return pieces;
}

std::vector<DeviceCopy> copies_of(std::span<const BlockSpan> spans, FlatStride flat) {
  std::vector<DeviceCopy> copies;
  for (const BlockSpan& span : spans) {
    MemoryCursor cursor(*span.block, span.first);
    for (uint64_t at = span.first, end = at + span.bytes; at < end;) {
      const uint64_t row = flat.width == 0 ? UINT64_MAX : flat.width - at % flat.width;
      const std::span<uint8_t> piece = cursor.next(std::min(row, end - at));
      copies.push_back({reinterpret_cast<uintptr_t>(piece.data()),
                        reinterpret_cast<uint8_t*>(span.flat + flat.offset(at)), piece.size()});
      at += piece.size();
    }
  }
  return copies;
}

}  // namespace

// The stream has the highest priority, so that the copy kernel does not queue behind the model's
// kernels.
std::unique_ptr<DeviceStream> DeviceStream::open(const Device& device, const GpuPaths& paths,
                                                 std::string* error) {
  const Device::Current current(device);
  const CudaDriver& driver = device.driver();
  void* stream = nullptr;
  if (!current.entered(error) ||
      !driver.worked(driver.create_stream(&stream, cuda::kNonBlocking, cuda::kHighestPriority),
                     "make a stream", error)) {
    return nullptr;
  }
  return std::make_unique<DeviceStream>(device, paths, stream);
}

DeviceStream::~DeviceStream() {
  const Device::Current current(device_);
  const CudaDriver& driver = device_.driver();
  // Wait for pending copies before freeing their buffers. A CUDA error can be ignored here, because
  // it means that the copies have stopped.
  driver.synchronize(stream_);
  driver.destroy_stream(stream_);
  for (void* const memory :
       {staging_buffers_[0].memory, staging_buffers_[1].memory, table_.memory}) {
    if (memory != nullptr) driver.free_host(memory);
  }
  for (void* const memory : outgrown_) driver.free_host(memory);
}

uint8_t* DeviceStream::memory(size_t half, uint64_t bytes, std::string* error) {
  return grow(staging_buffers_[half], bytes, error);
}

uint8_t* DeviceStream::grow(PinnedBuffer& buffer, uint64_t bytes, std::string* error) {
  if (buffer.memory == nullptr || buffer.bytes < bytes) {
    const Device::Current current(device_);
    const CudaDriver& driver = device_.driver();
    PinnedBuffer larger{nullptr, std::bit_ceil(std::max(bytes, kBufferBytesMin))};
    if (!current.entered(error) ||
        !driver.worked(driver.allocate_host(&larger.memory, larger.bytes, cuda::kPortableMapped),
                       "page-lock memory for its copies", error)) {
      return nullptr;
    }
    if (buffer.memory != nullptr) outgrown_.push_back(buffer.memory);
    buffer = larger;
  }
  return static_cast<uint8_t*>(buffer.memory);
}

bool DeviceStream::copy(std::span<const DeviceCopy> copies, GpuFlow flow, std::string* error) {
  const Device::Current current(device_);
  const CudaDriver& driver = device_.driver();
  std::vector<uint64_t> sources, targets;
  std::vector<size_t> sizes;
  for (const DeviceCopy& copy : copies) {
    sources.push_back(reinterpret_cast<uintptr_t>(copy.host));
    targets.push_back(copy.device);
    sizes.push_back(copy.bytes);
  }
  if (flow == GpuFlow::kFromGpu) sources.swap(targets);
  busy_ = true;
  int result = cuda::kSuccess;
  for (size_t at = 0; at < copies.size() && result == cuda::kSuccess; at += kBatchCopiesMax) {
    const size_t count = std::min(kBatchCopiesMax, copies.size() - at);
    result = cuda::kNotSupported;
    if (paths_.batches && count > 1) {
      cuda::CopyAttributes attributes{cuda::kInStreamOrder, {}, {}, 0};
      size_t first = 0, failed = 0;
      result = driver.copy_batch(&targets[at], &sources[at], &sizes[at], count, &attributes, &first,
                                 1, &failed, stream_);
    }
    if (result != cuda::kNotSupported) continue;
    result = cuda::kSuccess;
    for (size_t i = at; i < at + count && result == cuda::kSuccess; ++i)
      result = driver.copy(targets[i], sources[i], sizes[i], stream_);
  }
  return driver.worked(result, "copy", error);
}

bool DeviceStream::prefers_dma(std::span<const BlockSpan> spans, FlatStride flat) const {
  if (!paths_.direct() || !std::ranges::all_of(spans, MoveTable::takes)) return true;
  uint64_t bytes = 0, pieces = 0, block_pieces = 1;
  const BlockMemory::Runs* known = nullptr;
  for (const BlockSpan& span : spans) {
    if (const auto* const runs = span.block->runs(); std::exchange(known, runs) != runs)
      block_pieces = runs == nullptr ? 1 : num_pieces(*runs);
    bytes += span.bytes;
    pieces += std::max({uint64_t{1}, block_pieces * span.bytes / span.block->bytes(),
                        flat.width == 0 ? 0 : span.bytes / flat.width});
  }
  return pieces == 1 ||
         bytes >= pieces * (paths_.batches ? kBatchedPieceBytesMin : kSinglePieceBytesMin);
}

bool DeviceStream::move(std::span<const BlockSpan> spans, FlatStride flat, GpuFlow flow,
                        std::string* error) {
  if (spans.empty()) return true;
  return prefers_dma(spans, flat) ? copy(copies_of(spans, flat), flow, error)
                                  : launch(spans, flat, flow, error);
}

bool DeviceStream::launch(std::span<const BlockSpan> spans, FlatStride flat, GpuFlow flow,
                          std::string* error) {
  const Device::Current current(device_);
  const CudaDriver& driver = device_.driver();
  const MoveTable table(spans, flat);
  uint8_t* const host = grow(table_, table.bytes(), error);
  if (host == nullptr) return false;
  if (device_table_ == nullptr || device_table_->bytes().size() < table.bytes()) {
    if (device_table_ != nullptr) outgrown_tables_.push_back(std::move(device_table_));
    std::string full;
    device_table_ = device_.allocate(table_.bytes, &full);
  }
  // The kernel normally reads its list of copies from GPU memory. If the GPU has no room for the
  // list, the kernel reads it from pinned host memory instead.
  const auto on_host = reinterpret_cast<uintptr_t>(host);
  const uint64_t address = device_table_ == nullptr ? on_host : device_table_->address();
  kernel::Launch argument = table.write(host, address, flow == GpuFlow::kToGpu);
  busy_ = true;
  if (address != on_host &&
      !driver.worked(driver.copy(address, on_host, table.bytes(), stream_), "copy", error))
    return false;
  constexpr uint32_t kBlockWarps = kernel::kBlockThreads / kernel::kWarpThreads;
  const unsigned grid = std::min(paths_.sms, (argument.num_tiles + kBlockWarps - 1) / kBlockWarps);
  void* arguments[] = {&argument};
  return driver.worked(driver.launch(paths_.kernel, grid, 1, 1, kernel::kBlockThreads, 1, 1, 0,
                                     stream_, arguments, nullptr),
                       "launch the gather/scatter kernel", error);
}

bool DeviceStream::wait(std::string* error) {
  if (!std::exchange(busy_, false)) return true;
  const Device::Current current(device_);
  const CudaDriver& driver = device_.driver();
  return driver.worked(driver.synchronize(stream_), "finish its copies", error);
}

}  // namespace kvstore
