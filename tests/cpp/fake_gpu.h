// Implements the fake GPU behind fake_cuda.cc: its memory, its streams and their worker thread.
#pragma once

#include <sys/mman.h>

#include <algorithm>
#include <atomic>
#include <chrono>
#include <condition_variable>
#include <cstring>
#include <deque>
#include <memory>
#include <mutex>
#include <optional>
#include <random>
#include <string>
#include <thread>
#include <utility>
#include <vector>

#include "fake_cuda.h"
#include "fake_memory.h"

namespace fake {

using Clock = std::chrono::steady_clock;

inline constexpr size_t kArenaBytes = size_t{32} << 30;
inline constexpr uint8_t kRubbish = 0xE7;
inline constexpr std::chrono::milliseconds kCopyLater{50};
inline constexpr int kInvalidValue = 1, kOutOfMemory = 2, kNotReady = 600, kIllegalAddress = 700,
                     kAlreadyRegistered = 712;

struct Stream;

// Work is one item in a stream: a copy, a gather/scatter launch, or an engine's kernel.
struct Work {
  Stream* stream = nullptr;
  uint64_t number = 0;  // Each stream numbers its work from 1.
  Clock::time_point due;
  uint8_t* target = nullptr;
  const uint8_t* source = nullptr;
  size_t bytes = 0;
  std::vector<uint8_t> result;  // For an engine's kernel, `source` points into this output.
  std::optional<kernel::Launch> launch;
  uint32_t threads = 0;
  bool fails = false;
  // A launch's memory ranges are known only after it has run. Until then, `beside` collects the
  // concurrent work that must be checked for overlap with them.
  std::optional<std::vector<Range>> ranges;
  std::vector<std::pair<std::shared_ptr<Work>, std::string>> beside;
};

struct Stream {
  std::deque<std::shared_ptr<Work>> waiting;
  uint64_t given = 0;
  uint64_t done = 0;
  uint64_t seen = 0;  // The host has synchronised with the work up to this number.
  bool failed = false;
  std::optional<Clock::time_point> busy_since;
};

struct Event {
  Stream* stream = nullptr;
  uint64_t number = 0;
};

class Gpu {
 public:
  Gpu() {
    const int nowhere = MAP_PRIVATE | MAP_ANONYMOUS | MAP_NORESERVE;
    device_ = static_cast<uint8_t*>(mmap(nullptr, kArenaBytes, PROT_NONE, nowhere, -1, 0));
    contents_ =
        static_cast<uint8_t*>(mmap(nullptr, kArenaBytes, PROT_READ | PROT_WRITE, nowhere, -1, 0));
    if (const char* const planted = getenv("FAKE_CUDA_PLANT")) planted_ = planted;
    std::thread([this] { work(); }).detach();
  }

  // ---- memory
  uint64_t allocate(size_t bytes) {
    const size_t at = used_.fetch_add((bytes + 255) / 256 * 256 + 256);
    if (used_.load() > kArenaBytes) abort();
    const uint64_t address = reinterpret_cast<uintptr_t>(device_) + at;
    const std::lock_guard lock(mutex_);
    map_.add({address, address + bytes, contents(address), Kind::kDevice});
    return address;
  }
  // Returns a new GPU allocation that is backed by the given host memory.
  uint64_t adopt(uint8_t* memory, size_t bytes) {
    const uint64_t address = allocate(bytes);
    const std::lock_guard lock(mutex_);
    map_.regions.at(address + bytes).contents = memory;
    return address;
  }
  // Returns the GPU memory left after page tables for pinned memory, which grow in 2 MiB steps.
  uint64_t free_bytes() {
    constexpr uint64_t kPiece = uint64_t{2} << 20;
    const uint64_t tables = (pinned_bytes / pinned_per_table_byte + kPiece - 1) / kPiece * kPiece;
    return planted("full") ? 0 : spare_bytes - std::min(spare_bytes.load(), tables);
  }
  bool has(uint64_t address) const {
    return address - reinterpret_cast<uintptr_t>(device_) < used_.load();
  }
  uint8_t* contents(uint64_t address) const {
    return contents_ + (address - reinterpret_cast<uintptr_t>(device_));
  }
  int add_host(void* memory, size_t bytes, Kind kind) {
    std::unique_lock lock(mutex_);
    const auto first = reinterpret_cast<uintptr_t>(memory);
    if (kind == Kind::kRegisteredHost && planted_ == "pins fail") return kOutOfMemory;
    if (!map_.add({first, first + bytes, static_cast<uint8_t*>(memory), kind}))
      return kAlreadyRegistered;
    if (kind == Kind::kRegisteredHost) pinned_bytes += bytes;
    return 0;
  }
  void take_time_to_pin() {
    std::unique_lock lock(mutex_);
    progress_.wait(lock, [&] { return planted_ != "pins wait"; });
    progress_.wait_for(lock, std::chrono::milliseconds(30),
                       [&] { return planted_ != "slow pins"; });
  }
  bool reaches(uint64_t address) {
    const std::lock_guard lock(mutex_);
    return map_.find(address, 1) != nullptr;
  }
  // Frees the region that starts at `first`, or returns false if there is none. Records a fault if
  // queued work may still use the region.
  bool free(uint64_t first, Kind kind, bool for_good) {
    std::unique_lock lock(mutex_);
    const Region* const found = map_.find(first, 1);
    if (found == nullptr || found->first != first || found->kind != kind) return false;
    const Region region = *found;
    compare(touching({first, region.end, true}), "memory was freed while a copy may still use it");
    if (!for_good) return true;
    // Wait for work that uses the region, so that the recorded fault does not also cause a crash.
    const auto may_use = [&](const std::shared_ptr<Work>& work) {
      const auto meets = [&](const Range& one) { return one.meets({first, region.end, true}); };
      return work->stream->done < work->number &&
             (!work->ranges || std::ranges::any_of(*work->ranges, meets));
    };
    progress_.wait(lock, [&] { return std::ranges::none_of(unseen_, may_use); });
    map_.regions.erase(region.end);
    if (kind == Kind::kRegisteredHost) pinned_bytes -= region.end - first;
    return true;
  }

  // ---- streams
  Stream* stream(void* handle) {
    if (reinterpret_cast<uintptr_t>(handle) <= 2) return &default_;
    return static_cast<Stream*>(handle);
  }
  Stream* make_stream() {
    const std::lock_guard lock(mutex_);
    return streams_.emplace_back(std::make_unique<Stream>()).get();
  }

  // Enqueues a copy, which the worker thread performs later.
  int copy(Stream* stream, uint64_t target, uint64_t source, size_t bytes) {
    const std::lock_guard lock(mutex_);
    const Region* const to = map_.find(target, bytes);
    const Region* const from = map_.find(source, bytes);
    if (to == nullptr || from == nullptr || bytes == 0) {
      faults_ += "a copy is not within registered or allocated memory\n";
      return kInvalidValue;
    }
    auto work = std::make_shared<Work>();
    work->target = to->contents + (target - to->first);
    work->source = from->contents + (source - from->first);
    const Kind flat = to->kind == Kind::kDevice ? from->kind : to->kind;
    work->bytes = planted_ == "no copies" && flat == Kind::kRegisteredHost ? 0 : bytes;
    work->ranges = {{target, target + bytes, true}, {source, source + bytes, false}};
    if (!goes_on(*work)) return kIllegalAddress;
    if (to->kind != Kind::kDevice) memset(work->target, kRubbish, work->bytes);
    count(flat, bytes);
    give(stream, std::move(work), kCopyLater);
    return 0;
  }
  int launch(Stream* stream, const kernel::Launch& launch, uint32_t threads) {
    auto work = std::make_shared<Work>();
    work->launch = launch;
    work->threads = threads;
    const std::lock_guard lock(mutex_);
    if (!goes_on(*work)) return kIllegalAddress;
    ++counts_.launches;
    give(stream, std::move(work), kCopyLater);
    return 0;
  }
  void compute(Stream* stream, uint64_t address, const void* result, size_t bytes, int after_us) {
    auto work = std::make_shared<Work>();
    const auto* const first = static_cast<const uint8_t*>(result);
    work->result.assign(first, first + bytes);
    work->source = work->result.data();
    work->bytes = bytes;
    work->ranges = {{address, address + bytes, true}};
    const std::lock_guard lock(mutex_);
    const Region* const region = map_.find(address, bytes);
    if (region == nullptr) abort();
    work->target = region->contents + (address - region->first);
    give(stream, std::move(work), std::chrono::microseconds(after_us));
  }
  void finish(Stream* stream, size_t count) {
    std::unique_lock lock(mutex_);
    const uint64_t number = stream->done + count;
    for (size_t i = 0; i < count; ++i) stream->waiting.at(i)->due = {};
    given_.notify_one();
    progress_.wait(lock, [&] { return stream->done >= number; });
    see(stream, number);
  }

  Event record(Stream* stream) {
    const std::lock_guard lock(mutex_);
    return {stream, stream->given};
  }
  int query(const Event& event) {
    const std::lock_guard lock(mutex_);
    if (event.stream->done < event.number) return kNotReady;
    return see(event.stream, event.number);
  }
  int synchronize(Stream* stream) {
    std::unique_lock lock(mutex_);
    const uint64_t number = stream->given;
    for (const auto& work : stream->waiting) {
      // Waiting expedites all work except the engine's kernels.
      if (work->result.empty()) work->due = {};
    }
    given_.notify_one();
    ++waiters;
    progress_.wait(lock, [&] { return stream->done >= number; });
    --waiters;
    if (const auto since = std::exchange(stream->busy_since, {}))
      counts_.busy_ns += static_cast<uint64_t>((Clock::now() - *since).count());
    return see(stream, number);
  }
  void settle() {
    std::unique_lock lock(mutex_);
    progress_.wait(lock, [&] {
      return default_.waiting.empty() &&
             std::ranges::all_of(streams_, [](const auto& one) { return one->waiting.empty(); });
    });
  }

  // ---- Access by the fake NIC
  bool card_comes(uint64_t address, size_t bytes, bool writes) {
    if (card_fails.load() > 0) {
      --card_fails;
      return false;
    }
    card_bytes += bytes;
    const std::lock_guard lock(mutex_);
    compare(touching({address, address + bytes, writes}),
            "a card was at memory that a stream may still be at");
    return true;
  }
  void card_writes(uint64_t address, const uint8_t* source, size_t bytes) {
    const std::lock_guard lock(mutex_);
    written_.emplace_back(address, std::vector(source, source + bytes));
  }
  void flush_rdma_writes() {
    const std::lock_guard lock(mutex_);
    for (const auto& [address, bytes] : written_) std::ranges::copy(bytes, contents(address));
    written_.clear();
  }

  // ---- for tests
  void fail_copy(int after, bool late) {
    const std::lock_guard lock(mutex_);
    fail_after_ = after;
    fail_late_ = late;
  }
  void plant(const char* fault) {
    const std::lock_guard lock(mutex_);
    planted_ = fault;
    progress_.notify_all();
    given_.notify_one();
  }
  bool planted(const char* fault) {
    const std::lock_guard lock(mutex_);
    return planted_ == fault;
  }
  void fault(const std::string& what) {
    const std::lock_guard lock(mutex_);
    faults_ += what + "\n";
  }
  std::string take_faults() {
    const std::lock_guard lock(mutex_);
    return std::exchange(faults_, {});
  }
  FakeCounts take_counts() {
    const std::lock_guard lock(mutex_);
    counts_.calls = calls.exchange(0);
    return std::exchange(counts_, {});
  }

  std::atomic<uint64_t> calls{0};
  std::atomic<uint64_t> pinned_bytes{0};
  std::atomic<uint64_t> spare_bytes{kArenaBytes}, pinned_per_table_byte{512};
  std::atomic<int> waiters{0};
  std::atomic<int> card_fails{0};
  std::atomic<uint64_t> card_bytes{0};
  std::atomic<bool> batches{true};
  std::atomic<size_t> largest_batch{0};
  std::atomic<bool> context_refused{false};
  std::atomic<bool> capturing{false};

 private:
  bool goes_on(Work& work) {
    work.fails = fail_after_ >= 0 && fail_after_-- == 0;
    return !work.fails || fail_late_;
  }
  void count(Kind flat, uint64_t bytes) {
    if (flat == Kind::kRegisteredHost) counts_.registered_bytes += bytes;
    if (flat == Kind::kAllocatedHost) counts_.staged_bytes += bytes;
  }
  static std::shared_ptr<Work> touching(Range range) {
    auto work = std::make_shared<Work>();
    work->ranges = {range};
    return work;
  }
  // Records the fault `what` if `work` overlaps unsynchronised work of another stream.
  void compare(const std::shared_ptr<Work>& work, const std::string& what) {
    for (const auto& other : unseen_) {
      if (other->stream != work->stream) compare(work, other, what);
    }
  }
  void compare(const std::shared_ptr<Work>& a, const std::shared_ptr<Work>& b,
               const std::string& what) {
    if (!a->ranges || !b->ranges) {
      (a->ranges ? b : a)->beside.emplace_back(a->ranges ? a : b, what);
      return;
    }
    for (const Range& one : *a->ranges) {
      if (std::ranges::none_of(*b->ranges, [&](const Range& other) { return one.meets(other); }))
        continue;
      faults_ += what + "\n";
      return;
    }
  }
  void give(Stream* stream, std::shared_ptr<Work> work, std::chrono::microseconds after) {
    work->stream = stream;
    compare(work, "memory was given to a stream while another may still be at it");
    work->number = ++stream->given;
    work->due = Clock::now() + after;
    if (work->result.empty() && !stream->busy_since) stream->busy_since = Clock::now();
    stream->waiting.push_back(work);
    unseen_.push_back(std::move(work));
    given_.notify_one();
  }
  int see(Stream* stream, uint64_t number) {
    stream->seen = std::max(stream->seen, number);
    std::erase_if(unseen_, [](const auto& work) { return work->number <= work->stream->seen; });
    return stream->failed ? kIllegalAddress : 0;
  }
  // Returns any stream whose next work is due. If none is, `wake` says when to check again.
  Stream* next(Clock::time_point* wake) {
    std::vector<Stream*> ready;
    const auto look = [&](Stream* one) {
      if (one->waiting.empty()) return;
      const Work& work = *one->waiting.front();
      if (planted_ == (work.result.empty() ? "copies wait" : "engine waits")) return;
      if (work.due <= Clock::now()) ready.push_back(one);
      *wake = std::min(*wake, work.due);
    };
    look(&default_);
    for (const auto& one : streams_) look(one.get());
    return ready.empty() ? nullptr : ready[random_() % ready.size()];
  }
  // Returns the ranges sorted, with adjacent ones merged.
  static std::vector<Range> joined(std::vector<Range> ranges) {
    std::ranges::sort(ranges, {}, &Range::first);
    std::vector<Range> fewer;
    for (const Range& range : ranges) {
      if (fewer.empty() || fewer.back().end < range.first || fewer.back().written != range.written)
        fewer.push_back(range);
      fewer.back().end = std::max(fewer.back().end, range.end);
    }
    return fewer;
  }
  void run_kernel(const std::shared_ptr<Work>& work, std::unique_lock<std::mutex>& lock) {
    KernelRun run(map_, *work->launch);
    const bool copies = planted_ != "no copies", wrong_stride = planted_ == "wrong stride";
    const auto seed = static_cast<uint32_t>(random_());
    std::vector<Range> ranges;
    lock.unlock();
    if (!work->fails && !work->stream->failed) {
      ranges = joined(run.ranges(copies));
      run.wrong_stride = wrong_stride;
      if (copies) run.run(work->threads, seed);
    }
    lock.lock();
    if (!ranges.empty()) {
      for (const Kind kind : {Kind::kRegisteredHost, Kind::kAllocatedHost})
        count(kind, run.bytes_of(kind));
    }
    if (run.illegal) faults_ += "the kernel went outside registered or allocated memory\n";
    work->fails |= run.illegal;
    work->ranges = std::move(ranges);
    for (const auto& [other, what] : std::exchange(work->beside, {})) compare(work, other, what);
  }
  void work() {
    std::unique_lock lock(mutex_);
    while (true) {
      Clock::time_point wake = Clock::now() + std::chrono::seconds(1);
      Stream* const stream = next(&wake);
      if (stream == nullptr) {
        given_.wait_until(lock, wake);
        continue;
      }
      const std::shared_ptr<Work> work = stream->waiting.front();
      if (work->launch) {
        run_kernel(work, lock);
      } else {
        lock.unlock();  // The copy runs concurrently with the host's threads.
        if (!work->fails) memcpy(work->target, work->source, work->bytes);
        lock.lock();
      }
      stream->waiting.pop_front();
      stream->failed |= work->fails;
      ++stream->done;
      progress_.notify_all();
    }
  }

  uint8_t* device_;
  uint8_t* contents_;
  std::mutex mutex_;
  std::atomic<size_t> used_{0};
  // mutex_ guards the following members.
  MemoryMap map_;
  Stream default_;
  // Streams are never freed, because work may still point to them.
  std::vector<std::unique_ptr<Stream>> streams_;
  std::vector<std::shared_ptr<Work>> unseen_;
  // These writes by the NIC have not been flushed yet.
  std::vector<std::pair<uint64_t, std::vector<uint8_t>>> written_;
  std::string faults_;
  std::string planted_;
  FakeCounts counts_{};
  std::mt19937 random_{1};
  int fail_after_ = -1;
  bool fail_late_ = false;
  std::condition_variable given_;
  std::condition_variable progress_;
};

}  // namespace fake
