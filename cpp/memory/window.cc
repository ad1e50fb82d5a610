#include "memory/window.h"

#include <algorithm>
#include <atomic>
#include <bit>

namespace kvstore {
namespace {

constexpr std::chrono::milliseconds kCtrlCPoll{50};

// While it exists, a worker's waits end when the transfer's caller has seen Ctrl-C.
class CallersInterrupt final : public Interrupt {
 public:
  explicit CallersInterrupt(Interrupt* callers) : callers_(callers) {
    if (callers != nullptr) mine = this;
  }
  ~CallersInterrupt() { mine = nullptr; }
  CallersInterrupt(const CallersInterrupt&) = delete;
  CallersInterrupt& operator=(const CallersInterrupt&) = delete;

 private:
  bool ask() override { return callers_->seen(); }
  Interrupt* const callers_;
};

}  // namespace

Window::~Window() {
  {
    const std::lock_guard lock(mutex_);
    stopping_ = true;
  }
  has_lanes_.notify_all();
  for (std::thread& worker : workers_) worker.join();
}

void Window::run(const Work& work, const Step& step) {
  const size_t lanes = std::min(work.lanes, kLanesMax);
  if (lanes <= 1) {
    while (step(0) > 0) {
    }
    return;
  }
  Job job{step, {lanes, work.bytes, work.is_save}, ~uint64_t{0} >> (kLanesMax - lanes)};
  std::unique_lock lock(mutex_);
  jobs_.push_back(&job);
  start_workers();
  for (size_t lane = 1; lane < lanes; ++lane) has_lanes_.notify_one();
  while (job.free_lanes != 0 || job.num_busy > 0) {
    if (job.free_lanes != 0) {
      take_step(job, lock);
    } else if (job.stepped.wait_for(lock, kCtrlCPoll) == std::cv_status::timeout) {
      lock.unlock();
      Interrupt::look();  // Only the calling thread can detect Ctrl-C, so it polls for the workers.
      lock.lock();
    }
  }
  std::erase(jobs_, &job);
  if (job.failure) std::rethrow_exception(job.failure);
}

void Window::for_each(size_t count, const std::function<void(size_t)>& call) {
  std::atomic<size_t> next{0};
  // With no bytes left, these calls begin before the slices into which they may be cut.
  run({count}, [&](size_t) -> uint64_t {
    const size_t i = next.fetch_add(1);
    if (i < count) call(i);
    return i < count ? 1 : 0;
  });
}

void Window::start_workers() {
  size_t wanted = 0;
  for (const Job* const job : jobs_) wanted += job->left.lanes - 1;
  try {
    while (workers_.size() < std::min(wanted, kWorkersMax))
      workers_.emplace_back([this] { help(); });
  } catch (...) {
    return;  // No more threads can be started, so the lanes share those that exist.
  }
}

Window::Job* Window::most_urgent() const {
  Job* best = nullptr;
  const auto rank = [](const Job* job) { return std::pair(job->left.is_save, job->left.bytes); };
  for (Job* const job : jobs_) {
    if (job->free_lanes != 0 && (best == nullptr || rank(job) < rank(best))) best = job;
  }
  return best;
}

void Window::take_step(Job& job, std::unique_lock<std::mutex>& lock) {
  const auto lane = static_cast<size_t>(std::countr_zero(job.free_lanes));
  job.free_lanes &= job.free_lanes - 1;
  ++job.num_busy;
  lock.unlock();
  uint64_t moved = 0;
  std::exception_ptr failure;
  try {
    moved = job.step(lane);
  } catch (...) {
    failure = std::current_exception();
  }
  lock.lock();
  --job.num_busy;
  job.left.bytes -= std::min(job.left.bytes, moved);
  if (moved > 0) job.free_lanes |= uint64_t{1} << lane;
  if (failure) job.failure = std::move(failure);
  if (job.failure) job.free_lanes = 0;
  if (job.num_busy == 0) job.stepped.notify_one();
}

void Window::help() {
  std::unique_lock lock(mutex_);
  while (!stopping_) {
    if (Job* const job = most_urgent()) {
      const CallersInterrupt interrupt(job->interrupt);
      take_step(*job, lock);
    } else {
      has_lanes_.wait(lock);
    }
  }
}

}  // namespace kvstore
