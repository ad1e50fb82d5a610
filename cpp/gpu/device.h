// Device represents one GPU, and hands out CUDA streams, events and memory.
//
// Threads: Device is thread-safe.
// Ownership: a Device owns its idle CUDA streams and their pinned buffers. Objects returned by
// Device::of(), and their CUDA contexts, live until the process exits.
//
// The other files in this folder are:
//   cuda_driver.h     loads the CUDA driver at run time
//   device_stream.h   copies blocks on a CUDA stream, by DMA or with the kernel
//   gather_scatter.h  implements the copy kernel, whose input move_table.h builds
//   packing.h         lays out staging buffers when the kernel is not used
//   pool_pin.h        pins a pool in the background
//   self_test.h       checks at first use which copy methods work on a GPU
//   gpu_call.h        holds the state that the threads of one put or get share
#pragma once

#include <atomic>
#include <cstdint>
#include <memory>
#include <mutex>
#include <optional>
#include <span>
#include <string>
#include <vector>

#include "gpu/cuda_driver.h"
#include "memory/copier.h"
#include "memory/host_limits.h"

namespace kvstore {

// Pinning host memory costs GPU memory, because the GPU needs page tables for it. By default these
// tables may take 256 MiB, which is half of vLLM's reserve for non-torch allocations
// (KV_CACHE_NON_TORCH_RESERVE_BYTES).
inline constexpr uint64_t kPinBudgetBytes = uint64_t{256} << 20;

// DeviceReport lists the host's GPUs for diagnostics. If they cannot be listed, `error` says why.
struct DeviceReport {
  int driver_version = 0;  // The version is encoded as 1000 * major + 10 * minor.
  std::vector<std::string> names, bus_ids;
  std::string error;
};
DeviceReport report_devices();

// Returns the default number of checksum threads per GPU, for a host with `gpus` GPUs.
unsigned checking_threads(const HostLimits& host, unsigned gpus);

class Device;
class DeviceStream;

// DeviceEvent owns a CUDA event, which completes when all earlier work on its stream has finished.
class DeviceEvent {
 public:
  DeviceEvent(const Device& device, void* event) : device_(device), event_(event) {}
  ~DeviceEvent();
  DeviceEvent(const DeviceEvent&) = delete;
  DeviceEvent& operator=(const DeviceEvent&) = delete;
  // Returns whether the event has completed. Sets `error` if a CUDA failure means that it never
  // will.
  bool done(std::string* error) const;

 private:
  const Device& device_;
  void* const event_;
};

// DeviceMemory owns an allocation of GPU memory.
class DeviceMemory {
 public:
  DeviceMemory(const Device& device, uint64_t address, uint64_t bytes)
      : device_(device), address_(address), bytes_(bytes) {}
  ~DeviceMemory();
  DeviceMemory(const DeviceMemory&) = delete;
  DeviceMemory& operator=(const DeviceMemory&) = delete;
  const Device& device() const { return device_; }
  uint64_t address() const { return address_; }
  // The returned span holds GPU addresses, which the CPU must not dereference.
  std::span<uint8_t> bytes() const { return {reinterpret_cast<uint8_t*>(address_), bytes_}; }

 private:
  const Device& device_;
  const uint64_t address_;
  const uint64_t bytes_;
};

// A HostPin keeps a range of host memory page-locked until it is destroyed. Every GPU can access
// the range at its host addresses.
class HostPin {
 public:
  HostPin(const Device& device, void* memory) : device_(device), memory_(memory) {}
  ~HostPin();
  HostPin(const HostPin&) = delete;
  HostPin& operator=(const HostPin&) = delete;

 private:
  const Device& device_;
  void* const memory_;
};

// GpuPaths says which copy methods a GPU uses. The self-test and the KVSTORE_GPU_* environment
// variables determine the values.
struct GpuPaths {
  // `kernel` is the gather/scatter CUDA kernel. If it is null, copies go through a staging buffer,
  // and the CPU does the gathering and scattering.
  void* kernel = nullptr;
  bool batches = false;  // `batches` is true if the driver supports batched copies.
  // `pins` is true if the GPU can access host memory pinned with cuMemHostRegister.
  bool pins = false;
  unsigned sms = 8;       // A kernel launch uses at most this many SMs.
  unsigned checkers = 1;  // `checkers` is the number of CPU threads that compute checksums.
  bool checks_local_loads = true;  // If false, the CPU does not verify loads from a pinned pool.
  // `pin_bytes_max` limits how much of each node's DRAM is page-locked for GPU copies.
  std::optional<uint64_t> pin_bytes_max;
  // Pinned host memory needs page tables on the GPU. `pin_budget_bytes` limits their total size.
  uint64_t pin_budget_bytes = kPinBudgetBytes;
  std::string why_staged, why_unbatched, why_unpinned;
  bool direct() const { return kernel != nullptr; }
};

class Device {
 public:
  // Returns the GPU that owns `address`. On failure it returns null and sets `error`.
  static const Device* of(uintptr_t address, std::string* error);
  // Creates a new Device for GPU `number`, whereas of() returns a shared one. The new Device runs
  // its own self-test. On failure this function returns null and sets `error`.
  static std::unique_ptr<Device> open(int number, std::string* error);
  Device(const CudaDriver& driver, int number, void* context);
  ~Device();
  Device(const Device&) = delete;
  Device& operator=(const Device&) = delete;

  // This scope guard makes the GPU's CUDA context current on this thread. Nested guards for the
  // same GPU cost nothing.
  //
  // Our CUDA calls could break a graph capture on another thread. To prevent that, this scope guard
  // puts our thread into CUDA's relaxed capture mode.
  class Current {
   public:
    explicit Current(const Device& device);
    ~Current();
    Current(const Current&) = delete;
    Current& operator=(const Current&) = delete;
    // Returns whether the context became current. Check this before creating events, streams or
    // memory, which could otherwise end up on another GPU.
    bool entered(std::string* error) const;

   private:
    static inline thread_local const Device* innermost_ = nullptr;
    const Device& device_;
    const Device* const outer_;
    int pushed_ = cuda::kSuccess;
    // The thread's previous CUDA graph capture mode is saved here, and restored by the destructor.
    int capture_mode_ = cuda::kRelaxed;
  };

  // Runs the GPU's self-test on first use. Returns false and sets `error` if a setting is invalid
  // or even plain copies fail. The next call then tries again.
  bool prepare(std::string* error) const;
  bool prepared() const { return prepared_.load(); }
  const GpuPaths& paths() const { return paths_; }  // REQUIRES: prepare() has succeeded.
  // Describes how this GPU copies blocks: directly, or through a staging buffer. The caller
  // supplies the text for the direct case.
  std::string describe(const std::string& direct) const;

  std::string bus_id() const;  // Returns the PCI address in sysfs format, or "" on failure.
  const CudaDriver& driver() const { return driver_; }
  // The next three methods return null and set `error` on failure. `stream` is a CUDA stream
  // handle. Pass 1 for the legacy default stream, or 2 for the per-thread default stream.
  std::unique_ptr<DeviceEvent> record_event(uintptr_t stream, std::string* error) const;
  std::unique_ptr<DeviceMemory> allocate(uint64_t bytes, std::string* error) const;
  std::unique_ptr<HostPin> pin(std::span<uint8_t> memory, std::string* error) const;
  // Makes completed RDMA writes to this GPU visible to GPU work that starts afterwards. On failure
  // it returns false and sets `error`.
  bool flush_rdma_writes(std::string* error) const;

  // Takes a CUDA stream from a pool, or returns null and sets `error`. Return it with
  // give_stream(). Streams are pooled because their pinned buffers are slow to allocate and free.
  // A staged save needs far larger buffers than the many slices of loads, so it has its own pool.
  std::unique_ptr<DeviceStream> take_stream(std::string* error, bool stages_save = false) const;
  void give_stream(std::unique_ptr<DeviceStream> stream, bool stages_save) const;
  // Returns the thread pool that checksums this GPU's transfers. One core cannot keep up with PCIe.
  Copier& checkers() const;
  std::atomic<uint32_t>& calls_running() const { return calls_running_; }
  // Returns a counter of the GPU memory that is spent on page tables for pinned host memory.
  std::atomic<uint64_t>& pin_cost_bytes() const { return pin_cost_bytes_; }

 private:
  const CudaDriver& driver_;
  const int number_;
  void* const context_;
  mutable std::atomic<uint32_t> calls_running_{0};
  mutable std::atomic<uint64_t> pin_cost_bytes_{0};

  mutable std::mutex preparing_;
  mutable std::atomic<bool> prepared_{false};
  mutable GpuPaths paths_;  // The chosen copy methods do not change once prepare() has succeeded.
  // The self-test's memory stays allocated, because freeing CUDA memory blocks until the inference
  // engine's GPU work is done.
  mutable std::shared_ptr<void> test_memory_;

  mutable std::mutex mutex_;
  // mutex_ guards the members below.
  mutable std::vector<std::unique_ptr<DeviceStream>> idle_, idle_for_saves_;
  mutable std::unique_ptr<Copier> checkers_;
};

}  // namespace kvstore
