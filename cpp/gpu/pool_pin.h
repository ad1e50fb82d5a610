// PoolPin page-locks a pool for CUDA on a background thread. It pins one chunk at a time from the
// start of the pool, as the node backs the pool with memory. Chunks end on 2 MiB frame boundaries.
//
// Threads: the class is thread-safe.
// Ownership: the object owns the pins. Stop or destroy it after the last GPU copy, and before the
// pool is unmapped.
#pragma once

#include <atomic>
#include <cstdint>
#include <functional>
#include <memory>
#include <mutex>
#include <span>
#include <string>

#include "gpu/device.h"

namespace kvstore {

// Records that the engine has started a step or a transfer. Pinning and unpinning can block its
// kernel launches, so for the next second both pause between chunks.
void note_engine_work();

struct PinTotals {  // The totals cover all pools that this process's GPUs use.
  std::atomic<uint64_t> pool_bytes{0}, pinned_bytes{0};
  // `gpu_bytes` is the measured GPU memory that pinning has used.
  std::atomic<uint64_t> gpu_bytes{0};
  std::atomic<int> num_pinning{0};  // `num_pinning` counts the pools that are still being pinned.
};
const PinTotals& pin_totals();

class PoolPin {
 public:
  PoolPin();
  ~PoolPin();
  PoolPin(const PoolPin&) = delete;
  PoolPin& operator=(const PoolPin&) = delete;

  // Starts pinning; later calls do nothing. `backed` returns how many bytes of the pool are
  // populated so far. REQUIRES: device.prepare() has succeeded.
  void start(const Device& device, std::span<uint8_t> pool, std::function<uint64_t()> backed);
  void stop();  // Unpins the whole pool, and returns when that is done.

  bool started() const;
  uint64_t bytes() const { return bytes_.load(); }  // Returns how many bytes are pinned.
  std::string describe() const;  // Returns a status text for the user, or "" before start().

 private:
  struct Worker;
  void run(Worker& worker);
  bool pin_chunk(Worker& worker, uint64_t bytes, std::string* error);

  std::atomic<uint64_t> bytes_{0};
  mutable std::mutex mutex_;
  std::unique_ptr<Worker> worker_;  // mutex_ guards this pointer.
};

}  // namespace kvstore
