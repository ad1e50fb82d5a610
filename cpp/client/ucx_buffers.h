// The registered memory through which the UCX path moves a round of blocks: a passage of the fabric
// in host memory, or with GPUDirect a buffer on the GPU.
// Threads: any.
#pragma once

#include <atomic>
#include <memory>
#include <mutex>
#include <string>
#include <vector>

#include "client/remote_memory.h"
#include "gpu/gpu_call.h"
#include "transfer/gpu_blocks.h"

namespace kvstore {

class UcxBuffers {
 public:
  struct Buffer {
    GpuSlots slots{};
    std::string key{};
    std::shared_ptr<void> loan{};  // It gives the memory back.
    explicit operator bool() const { return slots.memory != nullptr; }
  };
  // `gpu` is null for host memory, and `rail` is empty for TCP.
  // The result is false, and the rail has failed, if its NIC registers no more memory.
  // REQUIRES: the GPU's context is current; UCX 1.16 to 1.18 takes GPU memory for the host's without.
  Buffer take(RemoteMemory& remote_memory, std::optional<size_t> path, uint64_t bytes, GpuCall* gpu,
              const Deadline& wait);

 private:
  struct OnGpu {
    ~OnGpu();
    std::unique_ptr<DeviceMemory> memory;
    std::unique_ptr<Fabric::Region> region;
    const Fabric* fabric = nullptr;
    bool used = false;
  };
  Buffer take_on_gpu(RemoteMemory& remote_memory, size_t path, const Device& device,
                     const Deadline& wait);
  static std::unique_ptr<OnGpu> make_on_gpu(RemoteMemory& remote_memory, size_t path,
                                            const Device& device, const Deadline& wait);

  std::atomic<bool> pins_refused_{false};
  std::mutex mutex_;
  std::vector<std::unique_ptr<OnGpu>> on_gpu_;  // guarded by mutex_
};

}  // namespace kvstore
