// One put or get of blocks on a GPU. Its blocks point here (BlockMemory::gpu), so whichever
// transport they reach, in whichever thread, knows that the host must not touch them.
#pragma once

#include <algorithm>
#include <memory>
#include <mutex>
#include <span>
#include <string>
#include <utility>

#include "gpu/device.h"
#include "gpu/lane.h"
#include "gpu/pool_pin.h"

namespace kvstore {

// Threads: any.
class GpuCall {
 public:
  // REQUIRES: the device is prepared.
  GpuCall(const Device& device, uint64_t bytes) : device_(device), bytes_(bytes) {
    device.calls_running().fetch_add(1);
    note_engine_work();
  }
  ~GpuCall() { device_.calls_running().fetch_sub(1); }
  GpuCall(const GpuCall&) = delete;
  GpuCall& operator=(const GpuCall&) = delete;

  const Device& device() const { return device_; }
  // A save gives the GPU this much at a time. Slices are few, since each costs three driver calls,
  // and short, since the last one is checksummed with nothing beside it.
  uint64_t save_slice_bytes() const { return std::max(uint64_t{4} << 20, bytes_ / 20); }

  // After the first error nothing moves any more.
  void fail(const std::string& error) {
    const std::lock_guard lock(mutex_);
    if (error_.empty()) error_ = error;
  }
  std::string error() const {
    const std::lock_guard lock(mutex_);
    return error_;
  }
  bool failed() const { return !error().empty(); }

 private:
  const Device& device_;
  const uint64_t bytes_;
  mutable std::mutex mutex_;
  std::string error_;  // guarded by mutex_
};

// Returns null for blocks in host memory.
inline GpuCall* gpu_of(std::span<const BlockMemory> blocks) {
  return blocks.empty() ? nullptr : blocks.front().gpu();
}

// A lane that one thread of a call has borrowed. The methods are DeviceLane's, and their errors go
// to the call. When it ends, none of its work is on its way.
class CallLane {
 public:
  explicit CallLane(GpuCall& call) : call_(call), current_(call.device()) {
    if (!call.failed()) lane_ = call.device().take_lane(&error_);
    noted(lane_ != nullptr);
  }
  ~CallLane() {
    if (wait()) call_.device().give_lane(std::move(lane_));
  }
  CallLane(const CallLane&) = delete;
  CallLane& operator=(const CallLane&) = delete;

  uint8_t* memory(size_t half, uint64_t bytes) {
    uint8_t* const memory = ok_ ? lane_->memory(half, bytes, &error_) : nullptr;
    noted(memory != nullptr);
    return memory;
  }
  bool copy(std::span<const DeviceCopy> copies, GpuFlow flow) {
    return ok_ && noted(lane_->copy(copies, flow, &error_));
  }
  bool move(std::span<const BlockSpan> spans, FlatStride flat, GpuFlow flow) {
    return ok_ && noted(lane_->move(spans, flat, flow, &error_));
  }
  bool wait() { return ok_ && noted(lane_->wait(&error_)); }

 private:
  bool noted(bool worked) {
    if (!worked) call_.fail(error_);
    return ok_ = worked;
  }

  GpuCall& call_;
  const Device::Current current_;
  std::string error_;
  bool ok_ = true;
  std::unique_ptr<DeviceLane> lane_;
};

}  // namespace kvstore
