// One put or get of blocks on a GPU. Its blocks point here (BlockMemory::gpu), so whichever
// transport they reach, in whichever thread, knows that the host must not touch them.
#pragma once

#include <algorithm>
#include <atomic>
#include <functional>
#include <memory>
#include <mutex>
#include <span>
#include <string>
#include <utility>

#include "gpu/device.h"
#include "gpu/device_stream.h"
#include "gpu/pool_pin.h"
#include "values/status.h"

namespace kvstore {

// Threads: any.
class GpuCall {
 public:
  // REQUIRES: the device is prepared.
  GpuCall(const Device& device, uint64_t bytes) : device_(device), bytes_(bytes) {
    note_engine_work();
  }
  GpuCall(const GpuCall&) = delete;
  GpuCall& operator=(const GpuCall&) = delete;

  const Device& device() const { return device_; }
  // A save gives the GPU this much at a time. Slices are few, since each costs three driver calls,
  // and short, since the last one is checksummed with nothing beside it.
  uint64_t save_slice_bytes() const { return std::max(uint64_t{4} << 20, bytes_ / 20); }

  // Sets what waits for the work that the engine has submitted before the call. It says whether it
  // had to wait. REQUIRES: no other thread has the call yet.
  using EngineWait = std::function<Status(bool* waited, std::string* error)>;
  void set_engine_wait(EngineWait wait) { engine_wait_ = std::move(wait); }
  // Returns whether the engine's pages may be touched. REQUIRES: the device's context is current.
  bool await_engine() {
    if (engine_wait_ == nullptr || engine_done_.load()) return true;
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
  Status gave_up() const { return gave_up_.load(); }  // why that wait has ended; else kOk

  // After the first error nothing moves any more.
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
  const Device& device_;
  const uint64_t bytes_;
  EngineWait engine_wait_;
  std::atomic<bool> engine_done_{false}, waited_{false};
  std::atomic<Status> gave_up_{Status::kOk};
  mutable std::mutex mutex_;
  std::string error_;  // guarded by mutex_
};

// Returns null for blocks in host memory.
inline GpuCall* gpu_of(std::span<const BlockMemory> blocks) {
  return blocks.empty() ? nullptr : blocks.front().gpu();
}

// A lane that one thread of a call has borrowed. The methods are DeviceStream's, and their errors go
// to the call. When it ends, none of its work is on its way.
class CallStream {
 public:
  explicit CallStream(GpuCall& call) : call_(call), current_(call.device()) {
    if (!call.failed()) stream_ = call.device().take_stream(&error_);
    noted(stream_ != nullptr);
    call.device().calls_running().fetch_add(1);  // A save that waits for its step has no lane yet.
  }
  ~CallStream() {
    if (wait()) call_.device().give_stream(std::move(stream_));
    call_.device().calls_running().fetch_sub(1);
  }
  CallStream(const CallStream&) = delete;
  CallStream& operator=(const CallStream&) = delete;

  uint8_t* memory(size_t half, uint64_t bytes) {
    uint8_t* const memory = ok_ ? stream_->memory(half, bytes, &error_) : nullptr;
    noted(memory != nullptr);
    return memory;
  }
  bool copy(std::span<const DeviceCopy> copies, GpuFlow flow) {
    return ok_ && (copies.empty() || call_.await_engine()) &&
           noted(stream_->copy(copies, flow, &error_));
  }
  bool move(std::span<const BlockSpan> spans, FlatStride flat, GpuFlow flow) {
    return ok_ && (spans.empty() || call_.await_engine()) &&
           noted(stream_->move(spans, flat, flow, &error_));
  }
  bool wait() { return ok_ && noted(stream_->wait(&error_)); }

 private:
  bool noted(bool worked) {
    if (!worked) call_.fail(error_);
    return ok_ = worked;
  }

  GpuCall& call_;
  const Device::Current current_;
  std::string error_;
  bool ok_ = true;
  std::unique_ptr<DeviceStream> stream_;
};

}  // namespace kvstore
