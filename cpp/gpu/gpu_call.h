// GpuCall holds the shared state of one put or get whose blocks are in GPU memory. Each of those
// blocks points to it through BlockMemory::gpu().
#pragma once

#include <algorithm>
#include <atomic>
#include <chrono>
#include <condition_variable>
#include <functional>
#include <memory>
#include <mutex>
#include <span>
#include <string>
#include <utility>

#include "gpu/device.h"
#include "gpu/device_stream.h"
#include "gpu/pool_pin.h"
#include "values/interrupt.h"
#include "values/status.h"

namespace kvstore {

// GpuCall is thread-safe, except for set_engine_wait().
class GpuCall {
 public:
  // REQUIRES: device.prepare() has succeeded.
  GpuCall(const Device& device, uint64_t bytes) : device_(device), bytes_(bytes) {
    note_engine_work();
  }
  GpuCall(const GpuCall&) = delete;
  GpuCall& operator=(const GpuCall&) = delete;

  const Device& device() const { return device_; }
  // A put copies its data in slices of this size, so that the CPU can checksum one slice while the
  // GPU copies the next. Smaller slices would need more driver calls.
  uint64_t save_slice_bytes() const { return std::max(uint64_t{4} << 20, bytes_ / 20); }

  // This callback waits until the engine's kernels have finished with the KV cache. It sets
  // `*waited` if it had to block.
  using EngineWait = std::function<Status(bool* waited, std::string* error)>;
  // Call this before other threads use the GpuCall.
  void set_engine_wait(EngineWait wait) { engine_wait_ = std::move(wait); }
  // Waits for the engine's pending kernels, and returns true if the KV cache is now safe to access.
  // REQUIRES: the GPU's context is current.
  bool await_engine() {
    if (engine_wait_ == nullptr || engine_done_.load()) return true;
    const PollingTurn turn(*this);
    if (engine_done_.load()) return true;
    if (failed()) return false;
    std::string error;
    bool waited = false;
    const Status status = engine_wait_(&waited, &error);
    if (waited) waited_.store(true);
    fail(error);
    if (status != Status::kOk) gave_up_.store(status);
    if (!failed()) engine_done_.store(true);
    return !failed();
  }
  bool has_waited() const { return waited_.load(); }
  // Returns the error status if waiting for the engine's kernels failed, for example on a timeout.
  // Otherwise returns kOk.
  Status gave_up() const { return gave_up_.load(); }

  // Marks this put or get as failed, but does not stop threads that are already copying. Only the
  // first error is kept. An empty `error` has no effect.
  void fail(const std::string& error) {
    const std::lock_guard lock(mutex_);
    if (error_.empty()) error_ = error;
  }
  std::string error() const {
    const std::lock_guard lock(mutex_);
    return error_;
  }
  bool failed() const { return gave_up() != Status::kOk || !error().empty(); }

 private:
  // Only one lane of a call polls the driver, which the engine needs for launching its kernels. The
  // other lanes sleep in this constructor.
  class PollingTurn {
   public:
    explicit PollingTurn(GpuCall& call) : call_(call) {
      std::unique_lock lock(call.mutex_);
      while (!call.polled_.wait_for(lock, kCtrlCPoll, [&] { return !call.is_polling_; })) {
        lock.unlock();
        Interrupt::look();  // The polling lane may be a worker, which cannot detect Ctrl-C itself.
        lock.lock();
      }
      call.is_polling_ = true;
    }
    ~PollingTurn() {
      const std::lock_guard lock(call_.mutex_);
      call_.is_polling_ = false;
      call_.polled_.notify_all();
    }
    PollingTurn(const PollingTurn&) = delete;
    PollingTurn& operator=(const PollingTurn&) = delete;

   private:
    static constexpr std::chrono::milliseconds kCtrlCPoll{50};
    GpuCall& call_;
  };

  const Device& device_;
  const uint64_t bytes_;
  EngineWait engine_wait_;
  std::atomic<bool> engine_done_{false}, waited_{false};
  std::atomic<Status> gave_up_{Status::kOk};
  mutable std::mutex mutex_;  // This mutex guards the members below.
  std::string error_;
  bool is_polling_ = false;
  std::condition_variable polled_;
};

// Returns the GpuCall that the blocks belong to, or null if they are in host memory.
inline GpuCall* gpu_of(std::span<const BlockMemory> blocks) {
  return blocks.empty() ? nullptr : blocks.front().gpu();
}

// CallStream borrows a DeviceStream for one thread of a put or get, and records any error in the
// GpuCall. The destructor waits until no copy is in flight.
class CallStream {
 public:
  explicit CallStream(GpuCall& call, bool stages_save = false)
      : call_(call), stages_save_(stages_save), current_(call.device()) {
    if (!call.failed()) stream_ = call.device().take_stream(&error_, stages_save);
    record_result(stream_ != nullptr);
    // Pause the background pinning of host memory while this transfer runs. A transfer that is
    // merely queued should not delay the pinning.
    call.device().calls_running().fetch_add(1);
  }
  ~CallStream() {
    if (wait()) call_.device().give_stream(std::move(stream_), stages_save_);
    call_.device().calls_running().fetch_sub(1);
  }
  CallStream(const CallStream&) = delete;
  CallStream& operator=(const CallStream&) = delete;

  uint8_t* memory(size_t half, uint64_t bytes) {
    uint8_t* const memory = ok_ ? stream_->memory(half, bytes, &error_) : nullptr;
    record_result(memory != nullptr);
    return memory;
  }
  bool copy(std::span<const DeviceCopy> copies, GpuFlow flow) {
    return ok_ && (copies.empty() || call_.await_engine()) &&
           record_result(stream_->copy(copies, flow, &error_));
  }
  bool move(std::span<const BlockSpan> spans, FlatStride flat, GpuFlow flow) {
    return ok_ && (spans.empty() || call_.await_engine()) &&
           record_result(stream_->move(spans, flat, flow, &error_));
  }
  bool wait() { return ok_ && record_result(stream_->wait(&error_)); }

 private:
  bool record_result(bool worked) {
    if (!worked) call_.fail(error_);
    return ok_ = worked;
  }

  GpuCall& call_;
  const bool stages_save_;
  const Device::Current current_;
  std::string error_;
  bool ok_ = true;
  std::unique_ptr<DeviceStream> stream_;
};

}  // namespace kvstore
