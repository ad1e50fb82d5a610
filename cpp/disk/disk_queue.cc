#include "disk/disk_queue.h"

#include <sys/mman.h>
#include <unistd.h>

#include <algorithm>
#include <bit>
#include <cerrno>
#include <chrono>
#include <condition_variable>
#include <deque>
#include <mutex>
#include <new>
#include <thread>

namespace kvstore {
namespace {

constexpr int kThreads = 16;  // Each thread runs one request, so this is also the queue depth.
constexpr std::chrono::seconds kEndTimeout{2};

// Runs a request to completion, continuing after short reads and writes. Returns 0 or an errno.
int move_bytes(const DiskRequest& request) {
  uint64_t done = 0;
  while (done < request.memory.size()) {
    uint8_t* const memory = request.memory.data() + done;
    const size_t left = request.memory.size() - done;
    const auto at = static_cast<off_t>(request.offset + done);
    const ssize_t moved = request.write ? pwrite(request.file, memory, left, at)
                                        : pread(request.file, memory, left, at);
    if (moved < 0 && errno == EINTR) continue;
    if (moved < 0) return errno;
    if (moved == 0) return EIO;  // The file was truncated.
    done += static_cast<uint64_t>(moved);
  }
  return 0;
}

// ThreadQueue is the portable fallback for io_uring: a pool of threads that do blocking I/O.
class ThreadQueue final : public DiskQueue {
 public:
  ThreadQueue() : shared_(std::make_shared<Shared>()) {
    try {
      for (int i = 0; i < kThreads; ++i) {
        // The I/O threads hold a shared_ptr to their state, because a thread that is stuck on a
        // hung disk can outlive the queue.
        std::thread([shared = shared_] { serve(*shared); }).detach();
        const std::lock_guard lock(shared_->mutex);
        ++shared_->num_threads;
      }
    } catch (...) {
      end();
      throw;
    }
  }
  ~ThreadQueue() override { end(); }
  ThreadQueue(const ThreadQueue&) = delete;
  ThreadQueue& operator=(const ThreadQueue&) = delete;

  const char* name() const override { return "threads"; }
  void start(std::vector<DiskRequest> requests) override {
    const std::lock_guard lock(shared_->mutex);
    for (DiskRequest& request : requests) shared_->waiting.push_back(std::move(request));
    shared_->wanted.notify_all();
  }

 private:
  struct Shared {
    std::mutex mutex;
    // The mutex guards the members below.
    std::deque<DiskRequest> waiting;
    int num_threads = 0;
    bool ending = false;
    std::condition_variable wanted;
    std::condition_variable ended;
  };

  void end() {
    std::unique_lock lock(shared_->mutex);
    shared_->ending = true;
    shared_->wanted.notify_all();
    shared_->ended.wait_for(lock, kEndTimeout, [this] { return shared_->num_threads == 0; });
  }

  static void serve(Shared& shared) {
    std::unique_lock lock(shared.mutex);
    while (true) {
      shared.wanted.wait(lock, [&] { return shared.ending || !shared.waiting.empty(); });
      if (shared.waiting.empty()) break;  // A stopping queue first finishes all submitted requests.
      {
        const DiskRequest request = std::move(shared.waiting.front());
        shared.waiting.pop_front();
        lock.unlock();
        request.done(move_bytes(request));
      }
      lock.lock();
    }
    --shared.num_threads;
    shared.ended.notify_all();
  }

  const std::shared_ptr<Shared> shared_;
};

}  // namespace

DiskMemory::DiskMemory(size_t bytes)
    : size_(bytes),
      memory_(nullptr, Free{std::align_val_t{bytes < kDiskHugePageBytes ? kDiskAlign
                                                                        : kDiskHugePageBytes}}) {
  memory_.reset(static_cast<uint8_t*>(operator new(bytes, memory_.get_deleter().alignment)));
  // Huge pages are only an optimization, so a failure of madvise() is ignored.
  if (bytes >= kDiskHugePageBytes) madvise(memory_.get(), bytes, MADV_HUGEPAGE);
}

void DiskMemory::Free::operator()(uint8_t* memory) const { operator delete(memory, alignment); }

std::shared_ptr<DiskMemory> DiskMemoryPool::take(size_t bytes) {
  const size_t wanted = std::bit_ceil(std::max(bytes, kDiskAlign));
  std::unique_ptr<DiskMemory> memory;
  {
    const std::lock_guard lock(mutex_);
    const auto at = std::find_if(spare_.rbegin(), spare_.rend(), [&](const auto& spare) {
      return spare->bytes().size() == wanted;
    });  // The search runs backwards, to find the most recently used buffer.
    if (at != spare_.rend()) {
      memory = std::move(*at);
      spare_.erase(std::next(at).base());
      kept_ -= wanted;
    }
  }
  if (memory == nullptr) memory = std::make_unique<DiskMemory>(wanted);
  return {memory.release(), [pool = shared_from_this()](DiskMemory* done) {
            pool->give(std::unique_ptr<DiskMemory>(done));
          }};
}

void DiskMemoryPool::give(std::unique_ptr<DiskMemory> memory) {
  if (memory->bytes().size() > kept_max_) return;
  std::unique_lock lock(mutex_);
  // The oldest buffers make room, because their sizes may no longer be in demand.
  while (kept_ + memory->bytes().size() > kept_max_) {
    std::unique_ptr<DiskMemory> oldest = std::move(spare_.front());
    spare_.erase(spare_.begin());
    kept_ -= oldest->bytes().size();
    lock.unlock();  // Returning the pages to the OS is slow.
    oldest.reset();
    lock.lock();
  }
  kept_ += memory->bytes().size();
  spare_.push_back(std::move(memory));
}

std::unique_ptr<DiskQueue> open_thread_queue() { return std::make_unique<ThreadQueue>(); }

}  // namespace kvstore
