// PoolPin page-locks a node's DRAM pool for CUDA, on a background thread. It works through the pool
// in 2 MiB-aligned chunks, as the node faults the memory in.
//
// Threads: the class is thread-safe.
// Ownership: stop() or the destructor unpins the pool. Finish all GPU copies first, then unpin the
// pool, and only then unmap it.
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

// Records that the inference engine has started a step or a transfer. For the next second, pinning
// and unpinning run more slowly, because they can block the engine's kernel launches.
void note_engine_work();

struct PinTotals {  // PinTotals sums the pinning statistics of all DRAM pools in this process.
  std::atomic<uint64_t> pool_bytes{0}, pinned_bytes{0};
  // Pinned host memory needs page tables on the GPU. `gpu_bytes` is their measured size.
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

  // Starts pinning the pool. A second call does nothing. `backed` must return how many of the
  // pool's bytes are backed by physical memory so far.
  // REQUIRES: device.prepare() has succeeded.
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
