// GPUs and their memory. This is the folder's entry point.
//   cuda_driver.h     the driver's functions, found at run time
//   device_stream.h            a stream of ours, which moves blocks by DMA or by the kernel
//   gather_scatter.h  the kernel; move_table.h makes its input
//   packing.h         how the CPU reorders blocks where the kernel is not used
//   pool_pin.h        pins a pool in the background
//   self_test.h       decides at first use which paths a device takes
//   gpu_call.h        what the threads of one put or get share
//
// Threads: any.
// Owns: streams, events and pinned memory. The devices of `of` live as long as the process, as does
//   what CUDA itself keeps of them.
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

// A GPU's page tables for pinned memory come out of its own memory. vLLM fills that, but for 512 MiB
// that it leaves to all code outside torch (KV_CACHE_NON_TORCH_RESERVE_BYTES). Pins take half.
inline constexpr uint64_t kPinBudgetBytes = uint64_t{256} << 20;

// What a machine has, for people. `error`: why there is nothing.
struct DeviceReport {
  int driver_version = 0;  // 1000 * major + 10 * minor
  std::vector<std::string> names, bus_ids;
  std::string error;
};
DeviceReport report_devices();

// Returns how many threads checksum for each of a host's GPUs by default.
unsigned checking_threads(const HostLimits& host, unsigned gpus);

class Device;
class DeviceStream;

// A point in a stream: everything that it was given before.
class DeviceEvent {
 public:
  DeviceEvent(const Device& device, void* event) : device_(device), event_(event) {}
  ~DeviceEvent();
  DeviceEvent(const DeviceEvent&) = delete;
  DeviceEvent& operator=(const DeviceEvent&) = delete;
  // Whether the device has got there. Sets `error` where it never will.
  bool done(std::string* error) const;

 private:
  const Device& device_;
  void* const event_;
};

// Memory of ours on a device.
class DeviceMemory {
 public:
  DeviceMemory(const Device& device, uint64_t address, uint64_t bytes)
      : device_(device), address_(address), bytes_(bytes) {}
  ~DeviceMemory();
  DeviceMemory(const DeviceMemory&) = delete;
  DeviceMemory& operator=(const DeviceMemory&) = delete;
  const Device& device() const { return device_; }
  uint64_t address() const { return address_; }
  // The host cannot touch it.
  std::span<uint8_t> bytes() const { return {reinterpret_cast<uint8_t*>(address_), bytes_}; }

 private:
  const Device& device_;
  const uint64_t address_;
  const uint64_t bytes_;
};

// While it lives, host memory is page-locked, and every GPU reaches it at the host's addresses.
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

// How blocks move on a device, as its self-test and the environment have decided.
struct GpuPaths {
  void* kernel = nullptr;                 // Null: the CPU reorders blocks, and no pool is pinned.
  bool batches = false;                   // Many copies go in one call.
  bool pins = false;                      // The GPU reaches registered host memory.
  unsigned sms = 8;                       // One launch runs on this many at most.
  unsigned checkers = 1;                  // threads
  std::optional<uint64_t> pin_bytes_max;  // of each pool
  uint64_t pin_budget_bytes = kPinBudgetBytes;  // of the GPU's memory
  std::string why_staged, why_unbatched, why_unpinned;
  bool direct() const { return kernel != nullptr; }
};

class Device {
 public:
  // The one that has this address. Null, with why.
  static const Device* of(uintptr_t address, std::string* error);
  // A new object for the GPU of this number, with a self-test of its own. Null, with why.
  static std::unique_ptr<Device> open(int number, std::string* error);
  Device(const CudaDriver& driver, int number, void* context);
  ~Device();
  Device(const Device&) = delete;
  Device& operator=(const Device&) = delete;

  // The device's context, current in this thread until the end of the block. By default most of our
  // calls would also break a graph that another thread is capturing; here they do not. One inside
  // another of the same device makes no driver call.
  class Current {
   public:
    explicit Current(const Device& device);
    ~Current();
    Current(const Current&) = delete;
    Current& operator=(const Current&) = delete;
    // Check this before making events, streams or memory: else they may be made on another device.
    bool entered(std::string* error) const;

   private:
    static inline thread_local const Device* innermost_ = nullptr;
    const Device& device_;
    const Device* const outer_;
    int pushed_ = cuda::kSuccess;
    int capture_mode_ = cuda::kRelaxed;  // then the thread's own
  };

  // The first call runs the self-test. False, with why, if not even plain copies work; the next
  // call then tries again.
  bool prepare(std::string* error) const;
  bool prepared() const { return prepared_.load(); }
  const GpuPaths& paths() const { return paths_; }  // REQUIRES: prepare() has succeeded.
  // Says for people how blocks move, given the words for a device that passed its self-test.
  std::string describe(const std::string& direct) const;

  std::string bus_id() const;  // as sysfs has it, or empty
  const CudaDriver& driver() const { return driver_; }
  // `stream`: CUDA's handle, or 1 and 2 for its default streams. These three return null, with why.
  std::unique_ptr<DeviceEvent> record_event(uintptr_t stream, std::string* error) const;
  std::unique_ptr<DeviceMemory> allocate(uint64_t bytes, std::string* error) const;
  std::unique_ptr<HostPin> pin(std::span<uint8_t> memory, std::string* error) const;
  // What NICs have written to this device is there for work that begins now. False, with why.
  bool flush_rdma_writes(std::string* error) const;

  // A lane for one thread. Null, with why. Given back, it stays for the next: page-locking is slow,
  // and freeing waits for the engine's streams.
  std::unique_ptr<DeviceStream> take_stream(std::string* error) const;
  void give_stream(std::unique_ptr<DeviceStream> stream) const;
  // Its threads checksum what the GPU moves; one core cannot keep up with PCIe.
  Copier& checkers() const;
  std::atomic<uint32_t>& calls_running() const { return calls_running_; }
  // The pins of all pools take this much of the GPU's own memory.
  std::atomic<uint64_t>& pin_cost_bytes() const { return pin_cost_bytes_; }

 private:
  const CudaDriver& driver_;
  const int number_;
  void* const context_;
  mutable std::atomic<uint32_t> calls_running_{0};
  mutable std::atomic<uint64_t> pin_cost_bytes_{0};

  mutable std::mutex preparing_;
  mutable std::atomic<bool> prepared_{false};
  mutable GpuPaths paths_;                     // It is constant once prepared.
  mutable std::shared_ptr<void> test_memory_;  // Freeing it would wait for the engine's streams.

  mutable std::mutex mutex_;
  // Guarded by mutex_.
  mutable std::vector<std::unique_ptr<DeviceStream>> idle_;
  mutable std::unique_ptr<Copier> checkers_;
};

}  // namespace kvstore
