// A CUDA stream of our own with its buffers. It moves blocks between the engine's memory and flat
// memory that the GPU reaches: by batched DMA where pieces are long, else by the kernel.
// Threads: one at a time.
// Owns: the stream, two pinned staging buffers, and the kernel's table.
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
  uint8_t* host;  // or memory of ours on the device
  uint64_t bytes;
};

class DeviceStream {
 public:
  // Null, with why. REQUIRES: `paths` outlives the lane.
  static std::unique_ptr<DeviceStream> open(const Device& device, const GpuPaths& paths,
                                            std::string* error);
  DeviceStream(const Device& device, const GpuPaths& paths, void* stream)
      : device_(device), paths_(paths), stream_(stream) {}
  ~DeviceStream();
  DeviceStream(const DeviceStream&) = delete;
  DeviceStream& operator=(const DeviceStream&) = delete;

  // One of two staging buffers, so that one can be in use while the other is on its way. Null, with
  // why. REQUIRES: nothing is on its way through this half.
  uint8_t* memory(size_t half, uint64_t bytes, std::string* error);

  // These begin work whose targets share no byte. False, with why: some may have begun.
  // REQUIRES: nothing is on its way, and no copy or span crosses the border of a HostPin.
  bool copy(std::span<const DeviceCopy> copies, GpuFlow flow, std::string* error);
  bool move(std::span<const BlockSpan> spans, FlatStride flat, GpuFlow flow, std::string* error);
  bool launch(std::span<const BlockSpan> spans, FlatStride flat, GpuFlow flow, std::string* error);

  // Until all that was begun is done. It takes no deadline: a copy cannot be called back, and
  // nothing is in front of ours.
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
  std::array<PinnedBuffer, 2> halves_;
  PinnedBuffer table_;
  std::unique_ptr<DeviceMemory> device_table_;
  // Freeing waits for all of the GPU's streams, the engine's too, so what was outgrown stays. Sizes
  // double, so it is less than what is in use.
  std::vector<void*> outgrown_;
  std::vector<std::unique_ptr<DeviceMemory>> outgrown_tables_;
};

}  // namespace kvstore
