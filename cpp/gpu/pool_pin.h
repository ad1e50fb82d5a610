// Pins a pool for CUDA from its front, chunk by chunk on a thread of its own, as the node backs it
// with memory. Chunks end on frame borders.
// Threads: any.
// Owns: the pins. It must end before the memory is unmapped, and after the last copy.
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

// The engine has begun a step, or a transfer. Its launches may wait while the driver pins or
// unpins, so for a second after this both pause between their chunks.
void note_engine_work();

struct PinTotals {  // of all pools that this process's GPUs use
  std::atomic<uint64_t> pool_bytes{0}, pinned_bytes{0};
  std::atomic<uint64_t> gpu_bytes{0};  // what the pins have cost, as measured
  std::atomic<int> num_pinning{0};     // pools whose pinning has neither stopped nor caught up
};
const PinTotals& pin_totals();

class PoolPin {
 public:
  PoolPin();
  ~PoolPin();
  PoolPin(const PoolPin&) = delete;
  PoolPin& operator=(const PoolPin&) = delete;

  // Only the first call does something. `backed` returns how many bytes have memory so far.
  // REQUIRES: the device is prepared.
  void start(const Device& device, std::span<uint8_t> pool, std::function<uint64_t()> backed);
  void stop();  // It unpins everything, and waits for that.

  bool started() const;
  uint64_t bytes() const { return bytes_.load(); }  // from the front
  std::string describe() const;                     // empty before start()

 private:
  struct Worker;
  void run(Worker& worker);
  bool pin_chunk(Worker& worker, uint64_t bytes, std::string* error);

  std::atomic<uint64_t> bytes_{0};
  mutable std::mutex mutex_;
  std::unique_ptr<Worker> worker_;  // guarded by mutex_
};

}  // namespace kvstore
