#include "memory/copier.h"

#include <algorithm>

#include "memory/host_limits.h"
#include "values/interrupt.h"

namespace kvstore {
namespace {

// Four copy threads typically saturate the memory bandwidth of a CPU socket. More would only take
// cores from the inference engine.
constexpr unsigned kThreadsMax = 4;
constexpr std::chrono::milliseconds kInterruptPollInterval{50};

}  // namespace

Copier::Copier(unsigned threads) {
  if (threads == 0) threads = std::min(HostLimits().cpus(), kThreadsMax);
  try {
    for (unsigned i = 1; i < threads; ++i) helpers_.emplace_back([this] { help(); });
  } catch (...) {
    stop();
    throw;
  }
}

Copier::~Copier() { stop(); }

void Copier::stop() {
  {
    const std::lock_guard lock(mutex_);
    stopping_ = true;
  }
  wake_.notify_all();
  for (std::thread& helper : helpers_) helper.join();
}

void Copier::run(size_t num_units, bool alone, const std::function<void(size_t)>& work) {
  if (alone || helpers_.empty() || num_units < 2) {
    for (size_t i = 0; i < num_units; ++i) work(i);
    return;
  }
  Job job{&work, num_units};
  {
    const std::lock_guard lock(mutex_);
    jobs_.push_back(&job);
  }
  wake_.notify_all();
  for (size_t i = job.next.fetch_add(1); i < num_units; i = job.next.fetch_add(1)) work(i);
  std::unique_lock lock(mutex_);
  std::erase(jobs_, &job);  // Dequeue the job, so that no more workers pick it up.
  while (!worker_finished_.wait_for(lock, kInterruptPollInterval,
                                    [&] { return job.num_active_workers == 0; })) {
    lock.unlock();
    // Only the calling thread can detect Ctrl-C, so it polls here on behalf of the worker threads.
    Interrupt::look();
    lock.lock();
  }
}

void Copier::help() {
  std::unique_lock lock(mutex_);
  while (true) {
    wake_.wait(lock, [this] { return stopping_ || !jobs_.empty(); });
    if (stopping_) return;
    Job* const job = jobs_.front();
    ++job->num_active_workers;
    lock.unlock();
    for (size_t i = job->next.fetch_add(1); i < job->num_units; i = job->next.fetch_add(1))
      (*job->work)(i);
    lock.lock();
    std::erase(jobs_, job);
    if (--job->num_active_workers == 0) worker_finished_.notify_all();
  }
}

}  // namespace kvstore
