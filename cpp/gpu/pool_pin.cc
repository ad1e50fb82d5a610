#include "gpu/pool_pin.h"

#include <unistd.h>

#include <algorithm>
#include <chrono>
#include <condition_variable>
#include <thread>
#include <utility>
#include <vector>

#include "values/notices.h"
#include "values/types.h"

namespace kvstore {
namespace {

// Pinning host memory can block the engine's kernel launches, so the pool is pinned in chunks that
// take only milliseconds.
constexpr uint64_t kPinChunkBytes = 16 * kFrameBytes;
// While the engine is busy, the pinning thread sleeps four times as long as it works, because
// pinning can block kernel launches.
constexpr int kPauseToWorkRatio = 4;
constexpr std::chrono::milliseconds kCallPoll{1}, kPinPauseMax{200};
constexpr std::chrono::milliseconds kBackingPoll{50}, kRoomPoll{1000};
// The pinning thread yields to GPU transfers at most this many times in a row, so that it cannot
// starve.
constexpr int kPausesForCallsMax = 20;
// Pinning host memory needs GPU memory for page tables. The pinning thread pauses while the GPU has
// less than 256 MiB free.
constexpr size_t kGpuSpareBytes = size_t{256} << 20;
// Pinning one chunk is assumed to use at most this much GPU memory. Its page tables need only
// 64 KiB, but the driver allocates 2 MiB at a time.
constexpr uint64_t kChunkCostBytesMax = uint64_t{4} << 20;

// The inference engine counts as idle if it has started no step or transfer for this long. Pinning
// can then run at full speed, because there are no kernel launches to delay.
constexpr Nanos kEngineIdleAfter = 1'000 * kMillisecond;
constexpr Nanos kGrowthEndsAfter = 1'000 * kMillisecond;

std::atomic<Nanos> engine_busy_until{0};
PinTotals all_pins;
// `pools_unpinning` counts the DRAM pools that are being unpinned. While it is above zero, warnings
// about low GPU memory are suppressed, because some memory is about to be freed.
std::atomic<int> pools_unpinning{0};

std::string in_mib(uint64_t bytes) { return std::to_string(bytes >> 20); }

std::string ms_between(Nanos from, Nanos to) {
  return std::to_string((to - from) / kMillisecond) + " ms";
}

// Warns at once if the budget will not pin the first `wanted` bytes of the pool. A pool that grows
// reaches the budget only after hours, so a short trial would look faster than production.
void warn_of_budget(const Device& device, uint64_t wanted, uint64_t pool_bytes) {
  constexpr uint64_t kBytesPerTableByte = 512;  // A page of 4 KiB has an entry of 8 bytes.
  const uint64_t budget = device.paths().pin_budget_bytes, spent = device.pin_cost_bytes().load();
  const uint64_t covered =
      (budget - std::min(budget, spent + kChunkCostBytesMax / 2)) * kBytesPerTableByte;
  if (covered >= wanted) return;
  const uint64_t needed = spent + wanted / kBytesPerTableByte + 2 * kChunkCostBytesMax;
  add_notice("warning",
             "the GPU's budget will pin about " + std::to_string(100 * covered / pool_bytes) +
                 "% of the pool's " + in_mib(pool_bytes) +
                 " MiB, and the CPU will copy the blocks in the rest; to pin all, set "
                 "KVSTORE_GPU_PIN_BUDGET_MIB=" +
                 in_mib(needed) +
                 " and leave that much of each GPU free (vLLM: --gpu-memory-utilization)");
}

// Returns how long to pause after pinning or unpinning a chunk. `began` is the operation's start
// time.
std::chrono::nanoseconds pause_after(Nanos began) {
  const Nanos now = monotonic_now();
  const std::chrono::nanoseconds pause(
      now < engine_busy_until.load() ? kPauseToWorkRatio * (now - began) : 0);
  return std::min<std::chrono::nanoseconds>(pause, kPinPauseMax);
}

}  // namespace

void note_engine_work() { engine_busy_until.store(monotonic_now() + kEngineIdleAfter); }

const PinTotals& pin_totals() { return all_pins; }

struct PoolPin::Worker {
  // Sleeps for `time`, and returns false if the worker has been asked to stop.
  bool pause(std::chrono::nanoseconds time) {
    std::unique_lock lock(mutex);
    return !wake.wait_for(lock, time, [this] { return stopping; });
  }

  void note(const std::string& why) {
    const std::lock_guard lock(mutex);
    why_stopped = why;
  }

  void set_pinning(bool now) {
    if (std::exchange(pinning, now) != now) all_pins.num_pinning += now ? 1 : -1;
  }

  bool measure_spare(std::string* error) {
    const Device::Current current(device);
    const CudaDriver& driver = device.driver();
    size_t total = 0;
    return current.entered(error) &&
           driver.worked(driver.memory_info(&spare, &total), "report the GPU's free memory", error);
  }

  // Returns whether another chunk can be pinned now. Its GPU page tables must fit in both the
  // configured budget and the GPU's free memory.
  bool has_room(std::string* error) {
    const uint64_t budget = device.paths().pin_budget_bytes;
    if (device.pin_cost_bytes().load() + kChunkCostBytesMax > budget) {
      *error = "pins have used their " + in_mib(budget) +
               " MiB of the GPU's memory; to pin more, leave it room (vLLM: "
               "--gpu-memory-utilization) and set KVSTORE_GPU_PIN_BUDGET_MIB";
      return false;
    }
    if (!measure_spare(error)) return false;
    if (spare >= kGpuSpareBytes) return true;
    *error = "the GPU has less than " + in_mib(kGpuSpareBytes) + " MiB free for page tables";
    return false;
  }

  const Device& device;
  const std::span<uint8_t> pool;
  const std::function<uint64_t()> backed;
  const pid_t owner = getpid();
  struct Chunk {
    std::unique_ptr<HostPin> pin;
    uint64_t cost_bytes;
  };
  std::vector<Chunk> pins{};
  size_t spare = 0;  // `spare` is the GPU's free memory in bytes, as last measured.
  bool pinning = false;
  std::mutex mutex{};
  // The mutex guards `stopping` and `why_stopped`.
  bool stopping = false;
  std::string why_stopped{};
  std::condition_variable wake{};
  std::thread thread{};
};

PoolPin::PoolPin() = default;

PoolPin::~PoolPin() {
  // A forked child inherits neither the worker thread nor the pinned memory, and must not call
  // CUDA, so it skips the cleanup.
  if (worker_ != nullptr && worker_->owner != getpid()) {
    [[maybe_unused]] const Worker* const abandoned = worker_.release();
  } else {
    stop();
  }
}

void PoolPin::start(const Device& device, std::span<uint8_t> pool,
                    std::function<uint64_t()> backed) {
  const std::lock_guard lock(mutex_);
  if (worker_ != nullptr) return;
  std::unique_ptr<Worker> worker(new Worker{device, pool, std::move(backed)});
  worker->why_stopped = device.paths().why_unpinned;
  if (device.paths().direct() && device.paths().pins) {
    const uint64_t limit = device.paths().pin_bytes_max.value_or(UINT64_MAX);
    warn_of_budget(device, std::min<uint64_t>(pool.size(), limit), pool.size());
    worker->set_pinning(true);
    worker->thread = std::thread([this, own = worker.get()] {
      run(*own);
      own->set_pinning(false);
    });
  }
  all_pins.pool_bytes += pool.size();
  worker_ = std::move(worker);
}

bool PoolPin::started() const {
  const std::lock_guard lock(mutex_);
  return worker_ != nullptr;
}

void PoolPin::stop() {
  const std::lock_guard lock(mutex_);
  if (worker_ == nullptr) return;
  {
    const std::lock_guard own(worker_->mutex);
    if (std::exchange(worker_->stopping, true)) return;
  }
  worker_->wake.notify_all();
  if (worker_->thread.joinable()) worker_->thread.join();
  const uint64_t pinned = bytes_.exchange(0);
  all_pins.pinned_bytes -= pinned;
  all_pins.pool_bytes -= worker_->pool.size();
  const Nanos first = monotonic_now();
  ++pools_unpinning;
  while (!worker_->pins.empty()) {
    const Nanos began = monotonic_now();
    const uint64_t cost = worker_->pins.back().cost_bytes;
    worker_->pins.pop_back();
    worker_->device.pin_cost_bytes() -= cost;
    all_pins.gpu_bytes -= cost;
    if (!worker_->pins.empty()) std::this_thread::sleep_for(pause_after(began));
  }
  --pools_unpinning;
  if (pinned == 0) return;
  add_notice("info", "unpinning has ended: " + in_mib(pinned) + " MiB of a pool took " +
                         ms_between(first, monotonic_now()));
}

void PoolPin::run(Worker& worker) {
  const uint64_t limit =
      worker.device.paths().pin_bytes_max.value_or(UINT64_MAX) / kFrameBytes * kFrameBytes;
  const uint64_t end = std::min<uint64_t>(worker.pool.size(), limit);
  bool warned = false, logged = false;
  const Nanos first = monotonic_now();
  Nanos last = first;  // `last` is the time of the latest attempt to pin a chunk.
  const auto log_event = [&](const std::string& state) {
    add_notice("info", "pinning has " + state + ": " + in_mib(bytes()) + " of the pool's " +
                           in_mib(worker.pool.size()) + " MiB took " + ms_between(first, last));
    logged = true;
  };
  for (int pauses = 0; bytes() < end;) {
    const uint64_t backed = std::min(worker.backed() / kFrameBytes * kFrameBytes, end);
    if (backed <= bytes()) {
      if (bytes() > 0 && monotonic_now() - last > kGrowthEndsAfter) {
        if (!logged) log_event("caught up with a pool that grows");
        worker.set_pinning(false);
      }
      if (!worker.pause(kBackingPoll)) return;
      continue;
    }
    if (worker.device.calls_running().load() > 0 && ++pauses < kPausesForCallsMax) {
      if (!worker.pause(kCallPoll)) return;
      continue;
    }
    pauses = 0;
    const Nanos began = monotonic_now();
    std::string error;
    const bool room = worker.has_room(&error);
    const bool pinned =
        room && pin_chunk(worker, std::min(kPinChunkBytes, backed - bytes()), &error);
    if (!pinned && (room || pools_unpinning.load() == 0) && !std::exchange(warned, true)) {
      add_notice("warning",
                 "only " + in_mib(bytes()) + " of the pool's " + in_mib(worker.pool.size()) +
                     " MiB are pinned, and the CPU copies the blocks in the rest: " + error);
    }
    worker.note(error);
    worker.set_pinning(pinned);
    if (room && !pinned) return;
    last = monotonic_now();
    if (bytes() < end && !worker.pause(room ? pause_after(began) : kRoomPoll)) return;
  }
  log_event("ended");
  if (end < worker.pool.size()) worker.note("KVSTORE_GPU_PIN_MIB allows no more");
}

bool PoolPin::pin_chunk(Worker& worker, uint64_t chunk_bytes, std::string* error) {
  const size_t before = worker.spare;
  auto pin = worker.device.pin(worker.pool.subspan(bytes(), chunk_bytes), error);
  if (pin == nullptr || !worker.measure_spare(error)) return false;
  // Cap the measured cost, because the engine may have allocated GPU memory at the same time.
  const uint64_t cost =
      std::min<uint64_t>(before - std::min(before, worker.spare), kChunkCostBytesMax);
  worker.pins.push_back({std::move(pin), cost});
  worker.device.pin_cost_bytes() += cost;
  all_pins.gpu_bytes += cost;
  all_pins.pinned_bytes += chunk_bytes;
  bytes_.fetch_add(chunk_bytes);
  return true;
}

std::string PoolPin::describe() const {
  const std::lock_guard lock(mutex_);
  if (worker_ == nullptr) return "";
  const std::lock_guard own(worker_->mutex);
  const std::string& why = worker_->why_stopped;
  return worker_->device.describe("direct, from the pinned pool (" + in_mib(bytes()) + " of " +
                                  in_mib(worker_->pool.size()) + " MiB pinned" +
                                  (why.empty() ? "" : "; the rest is staged: " + why) + ")");
}

}  // namespace kvstore
