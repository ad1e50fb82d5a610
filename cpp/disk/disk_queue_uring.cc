// This file implements DiskQueue with one io_uring per queue. The build defines KVSTORE_IO_URING if
// it finds liburing.
#include "disk/disk_queue.h"

#ifdef KVSTORE_IO_URING

#include <liburing.h>

#include <atomic>
#include <cerrno>
#include <chrono>
#include <condition_variable>
#include <deque>
#include <memory>
#include <mutex>
#include <thread>

namespace kvstore {
namespace {

constexpr unsigned kRingEntries = 256;
constexpr std::chrono::seconds kRingTimeout{2};

class UringQueue final : public DiskQueue {
 public:
  // Returns null if io_uring is unavailable to this process.
  static std::unique_ptr<DiskQueue> open() {
    auto shared = std::make_shared<Shared>();
    if (io_uring_queue_init(kRingEntries, &shared->ring, 0) != 0) return nullptr;
    shared->open = true;
    if (!reads(shared->ring)) return nullptr;
    std::thread([shared] { reap(*shared); }).detach();
    return std::unique_ptr<DiskQueue>(new UringQueue(std::move(shared)));
  }
  ~UringQueue() override {
    std::unique_lock lock(shared_->mutex);
    shared_->ending = true;
    // A null request wakes the completion thread, so that it can exit.
    shared_->waiting.push_back(nullptr);
    hand_over(*shared_);
    shared_->ended.wait_for(lock, kRingTimeout, [this] { return shared_->over; });
  }
  UringQueue(const UringQueue&) = delete;
  UringQueue& operator=(const UringQueue&) = delete;

  const char* name() const override { return "io_uring"; }
  void start(std::vector<DiskRequest> requests) override {
    const std::lock_guard lock(shared_->mutex);
    for (DiskRequest& request : requests)
      shared_->waiting.push_back(std::make_unique<Moving>(std::move(request)));
    hand_over(*shared_);
  }

 private:
  struct Moving {
    DiskRequest request;
    uint64_t moved = 0;
  };
  // If a disk hangs, the completion thread may keep running after the queue is destroyed. The
  // thread and the queue therefore share ownership of this state.
  struct Shared {
    ~Shared() {
      if (open) io_uring_queue_exit(&ring);
    }
    io_uring ring{};
    bool open = false;
    // This counter is only a memory barrier. It ensures that the completion thread sees everything
    // that was written to a request before its submission.
    std::atomic<uint64_t> handed_over{0};
    // The mutex serializes submissions. Completions need no lock, as only one thread reads them.
    std::mutex mutex;
    // The mutex guards the members below.
    std::deque<std::unique_ptr<Moving>> waiting;
    // At most kRingEntries requests are in flight, so the completion queue cannot overflow.
    unsigned in_flight = 0;
    bool ending = false;
    bool over = false;
    std::condition_variable ended;
  };
  explicit UringQueue(std::shared_ptr<Shared> shared) : shared_(std::move(shared)) {}

  // Tests whether io_uring reads work, since Linux before 5.6 lacks them and seccomp may block
  // them. The test reads from an invalid descriptor, and expects EBADF.
  static bool reads(io_uring& ring) {
    io_uring_prep_read(io_uring_get_sqe(&ring), -1, nullptr, 0, 0);
    if (io_uring_submit(&ring) != 1) return false;
    io_uring_cqe* answer = nullptr;
    int waited = -EINTR;
    while (waited == -EINTR) waited = io_uring_wait_cqe(&ring, &answer);
    if (waited != 0) return false;
    const bool known = answer->res == -EBADF;
    io_uring_cqe_seen(&ring, answer);
    return known;
  }

  // Submits as many waiting requests as fit into the ring. REQUIRES: shared.mutex is held.
  static void hand_over(Shared& shared) {
    while (!shared.waiting.empty() && shared.in_flight < kRingEntries) {
      prepare(shared, shared.waiting.front().release());
      shared.waiting.pop_front();
      ++shared.in_flight;
    }
    shared.handed_over.fetch_add(1, std::memory_order_release);
    while (io_uring_sq_ready(&shared.ring) > 0 && io_uring_submit(&shared.ring) < 0)
      std::this_thread::yield();  // The kernel is short of memory, so yield and then submit again.
  }

  // Fills a submission entry for the remaining bytes of a request. A null request becomes a no-op
  // that wakes the completion thread.
  static void prepare(Shared& shared, Moving* moving) {
    io_uring_sqe* const entry = io_uring_get_sqe(&shared.ring);
    if (moving == nullptr) {
      io_uring_prep_nop(entry);
    } else {
      const DiskRequest& request = moving->request;
      const std::span<uint8_t> left = request.memory.subspan(moving->moved);
      const auto bytes = static_cast<unsigned>(left.size());
      const uint64_t at = request.offset + moving->moved;
      if (request.write) {
        io_uring_prep_write(entry, request.file, left.data(), bytes, at);
      } else {
        io_uring_prep_read(entry, request.file, left.data(), bytes, at);
      }
    }
    io_uring_sqe_set_data(entry, moving);
  }

  // Handles a completion. Returns false if the rest of the request must be submitted again.
  static bool finish(Moving& moving, int moved) {
    // ECANCELED is not a disk error, so the request is retried. io_uring returns it when the
    // submitting thread has exited.
    if (moved == -EINTR || moved == -EAGAIN || moved == -ECANCELED) return false;
    if (moved > 0) moving.moved += static_cast<uint64_t>(moved);
    if (moved > 0 && moving.moved < moving.request.memory.size()) return false;
    // A result of 0 bytes means that the file was truncated, which is reported as EIO.
    moving.request.done(moved > 0 ? 0 : moved == 0 ? EIO : -moved);
    return true;
  }

  static void reap(Shared& shared) {
    while (true) {
      io_uring_cqe* answer = nullptr;
      // The wait is repeated if a signal interrupts it.
      if (io_uring_wait_cqe(&shared.ring, &answer) != 0) continue;
      shared.handed_over.load(std::memory_order_acquire);
      std::unique_ptr<Moving> moving(static_cast<Moving*>(io_uring_cqe_get_data(answer)));
      const int moved = answer->res;
      io_uring_cqe_seen(&shared.ring, answer);
      if (moving != nullptr && finish(*moving, moved)) moving.reset();
      const std::lock_guard lock(shared.mutex);
      --shared.in_flight;
      if (moving != nullptr) shared.waiting.push_front(std::move(moving));
      hand_over(shared);
      if (!shared.ending || shared.in_flight > 0) continue;
      shared.over = true;
      shared.ended.notify_all();
      return;
    }
  }

  const std::shared_ptr<Shared> shared_;
};

}  // namespace

std::unique_ptr<DiskQueue> open_uring_queue() { return UringQueue::open(); }

}  // namespace kvstore

#else

namespace kvstore {
std::unique_ptr<DiskQueue> open_uring_queue() { return nullptr; }
}  // namespace kvstore

#endif
