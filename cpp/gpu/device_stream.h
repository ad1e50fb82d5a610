// DeviceStream copies blocks between the engine's KV pages and a contiguous buffer, such as the
// pinned DRAM pool, on a private CUDA stream. It uses batched DMA if a block consists of large
// contiguous pieces, and the gather/scatter kernel otherwise.
//
// Threads: only one thread may use an object at a time.
// Ownership: the object owns the CUDA stream, two pinned staging buffers, and the copy kernel's
// input table.
#pragma once

#include <array>
#include <cstdint>
#include <memory>
#include <span>
#include <string>
#include <vector>

#include "gpu/device.h"
#include "gpu/move_table.h"

namespace kvstore {

enum class GpuFlow : uint8_t { kToGpu, kFromGpu };

struct DeviceCopy {
  uintptr_t device;
  uint8_t* host;  // Despite its name, `host` can point to either host memory or a GPU buffer.
  uint64_t bytes;
};

class DeviceStream {
 public:
  // Returns null and sets `error` on failure. REQUIRES: `paths` outlives the stream.
  static std::unique_ptr<DeviceStream> open(const Device& device, const GpuPaths& paths,
                                            std::string* error);
  DeviceStream(const Device& device, const GpuPaths& paths, void* stream)
      : device_(device), paths_(paths), stream_(stream) {}
  ~DeviceStream();
  DeviceStream(const DeviceStream&) = delete;
  DeviceStream& operator=(const DeviceStream&) = delete;

  // There are two staging buffers, so that the CPU can work on one while the GPU copies the other.
  //
  // Returns one of the two staging buffers, enlarged if necessary. `half` is its index. Returns
  // null and sets `error` on failure.
  // REQUIRES: no copy is in flight on this buffer.
  uint8_t* memory(size_t half, uint64_t bytes, std::string* error);

  // These methods start asynchronous copies. copy() uses DMA, launch() uses the gather/scatter
  // kernel, and move() chooses between the two.
  //
  // On failure the methods return false and set `error`. Some copies may already have started.
  //
  // REQUIRES: the stream is idle, the destinations do not overlap, and no copy crosses the boundary
  // of a pinned memory range.
  bool copy(std::span<const DeviceCopy> copies, GpuFlow flow, std::string* error);
  bool move(std::span<const BlockSpan> spans, FlatStride flat, GpuFlow flow, std::string* error);
  bool launch(std::span<const BlockSpan> spans, FlatStride flat, GpuFlow flow, std::string* error);

  // Waits for the copies to finish; nothing else runs on this stream. There is no deadline, because
  // a GPU copy cannot be cancelled.
  bool wait(std::string* error);

 private:
  struct PinnedBuffer {
    void* memory = nullptr;
    uint64_t bytes = 0;
  };
  uint8_t* grow(PinnedBuffer& buffer, uint64_t bytes, std::string* error);
  bool prefers_dma(std::span<const BlockSpan> spans, FlatStride flat) const;

  const Device& device_;
  const GpuPaths& paths_;
  void* const stream_;
  bool busy_ = false;
  std::array<PinnedBuffer, 2> staging_buffers_;
  PinnedBuffer table_;
  std::unique_ptr<DeviceMemory> device_table_;
  // outgrown_ holds buffers that have become too small. They are kept because freeing them would
  // block until the GPU is idle. This at most doubles the memory use.
  std::vector<void*> outgrown_;
  std::vector<std::unique_ptr<DeviceMemory>> outgrown_tables_;
};

}  // namespace kvstore
