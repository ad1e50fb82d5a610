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

// The engine's launches may wait while the driver pins. So a chunk takes only milliseconds, and
// beside a busy engine the pause after it is several times as long.
constexpr uint64_t kPinChunkBytes = 16 * kFrameBytes;
constexpr int kPausePerPin = 4;
constexpr std::chrono::milliseconds kCallPoll{1}, kPinPauseMax{200};
constexpr std::chrono::milliseconds kBackingPoll{50}, kRoomPoll{1000};
constexpr int kPausesForCallsMax = 20;  // Under steady load the pool must still get pinned.
// The GPU's page tables for pinned memory come out of its own memory, which the engine needs more.
constexpr size_t kGpuSpareBytes = size_t{256} << 20;

// A step that takes longer has launched its kernels, and waits for the GPU.
constexpr Nanos kEngineIdleAfter = 1'000 * kMillisecond;
constexpr Nanos kGrowthEndsAfter = 1'000 * kMillisecond;

std::atomic<Nanos> engine_busy_until{0};

std::string in_mib(uint64_t bytes) { return std::to_string(bytes >> 20); }

std::string ms_between(Nanos from, Nanos to) {
  return std::to_string((to - from) / kMillisecond) + " ms";
}

// The pause that follows a call of the driver.
std::chrono::nanoseconds pause_after(Nanos began) {
  const Nanos now = monotonic_now();
  const std::chrono::nanoseconds pause(now < engine_busy_until.load() ? kPausePerPin * (now - began)
                                                                      : 0);
  return std::min<std::chrono::nanoseconds>(pause, kPinPauseMax);
}

}  // namespace

void note_engine_work() { engine_busy_until.store(monotonic_now() + kEngineIdleAfter); }

struct PoolPin::Worker {
  // Returns false once the worker is to end.
  bool pause(std::chrono::nanoseconds time) {
    std::unique_lock lock(mutex);
    return !wake.wait_for(lock, time, [this] { return stopping; });
  }

  void note(const std::string& why) {
    const std::lock_guard lock(mutex);
    why_stopped = why;
  }

  // An engine's use of the GPU's memory comes and goes, so a shortage is not final.
  bool has_room(std::string* error) const {
    const Device::Current current(device);
    const CudaDriver& driver = device.driver();
    size_t spare = 0, total = 0;
    if (!current.entered(error) ||
        !driver.worked(driver.memory_info(&spare, &total), "tell its free memory", error))
      return false;
    if (spare >= kGpuSpareBytes) return true;
    *error = "the GPU has less than " + in_mib(kGpuSpareBytes) + " MiB free for page tables";
    return false;
  }

  const Device& device;
  const std::span<uint8_t> pool;
  const std::function<uint64_t()> backed;
  const pid_t owner = getpid();
  std::vector<std::unique_ptr<HostPin>> pins{};
  std::mutex mutex{};
  // Guarded by mutex.
  bool stopping = false;
  std::string why_stopped{};
  std::condition_variable wake{};
  std::thread thread{};
};

PoolPin::PoolPin() = default;

PoolPin::~PoolPin() {
  // A forked child has neither the thread nor the pins, and must not call the driver.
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
  if (device.paths().direct())
    worker->thread = std::thread([this, own = worker.get()] { run(*own); });
  worker_ = std::move(worker);
}

void PoolPin::stop() {
  const std::lock_guard lock(mutex_);
  if (worker_ == nullptr) return;
  {
    const std::lock_guard own(worker_->mutex);
    worker_->stopping = true;
  }
  worker_->wake.notify_all();
  if (worker_->thread.joinable()) worker_->thread.join();
  const uint64_t pinned = bytes_.exchange(0);
  const Nanos first = monotonic_now();
  while (!worker_->pins.empty()) {
    const Nanos began = monotonic_now();
    worker_->pins.pop_back();
    if (!worker_->pins.empty()) std::this_thread::sleep_for(pause_after(began));
  }
  if (pinned == 0) return;
  add_notice("info", "unpinning has ended: " + in_mib(pinned) + " MiB of a pool took " +
                         ms_between(first, monotonic_now()));
}

void PoolPin::run(Worker& worker) {
  const uint64_t limit = worker.device.paths().pin_bytes_max / kFrameBytes * kFrameBytes;
  const uint64_t end = std::min<uint64_t>(worker.pool.size(), limit);
  bool warned = false, told = false;
  const Nanos first = monotonic_now();
  Nanos last = first;  // when a chunk was pinned
  const auto tell = [&](const std::string& state) {
    add_notice("info", "pinning has " + state + ": " + in_mib(bytes()) + " of the pool's " +
                           in_mib(worker.pool.size()) + " MiB took " + ms_between(first, last));
    told = true;
  };
  for (int pauses = 0; bytes() < end;) {
    const uint64_t backed = std::min(worker.backed() / kFrameBytes * kFrameBytes, end);
    if (backed <= bytes()) {
      if (!told && bytes() > 0 && monotonic_now() - last > kGrowthEndsAfter)
        tell("caught up with a pool that grows");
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
    if (!pinned && !std::exchange(warned, true)) {
      add_notice("warning",
                 "only " + in_mib(bytes()) + " of the pool's " + in_mib(worker.pool.size()) +
                     " MiB are pinned, and the CPU copies the blocks in the rest: " + error);
    }
    worker.note(error);
    if (room && !pinned) return;
    last = monotonic_now();
    if (bytes() < end && !worker.pause(room ? pause_after(began) : kRoomPoll)) return;
  }
  tell("ended");
  if (end < worker.pool.size()) worker.note("KVSTORE_GPU_PIN_MIB allows no more");
}

bool PoolPin::pin_chunk(Worker& worker, uint64_t chunk_bytes, std::string* error) {
  auto pin = worker.device.pin(worker.pool.subspan(bytes(), chunk_bytes), error);
  if (pin == nullptr) return false;
  worker.pins.push_back(std::move(pin));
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
