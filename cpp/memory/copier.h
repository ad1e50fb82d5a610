// Copier is a thread pool that runs a large batch of copies in parallel. The calling thread takes
// part in the work.
// Threads: several threads may call run() at once.
#pragma once

#include <atomic>
#include <condition_variable>
#include <cstddef>
#include <deque>
#include <functional>
#include <mutex>
#include <thread>
#include <vector>

#include "memory/window.h"

namespace kvstore {

class Copier {
 public:
  // `threads` includes the thread that calls run(). A value of 0 chooses a count from the CPUs
  // available to the process.
  explicit Copier(unsigned threads);
  ~Copier();
  Copier(const Copier&) = delete;
  Copier& operator=(const Copier&) = delete;

  unsigned threads() const { return static_cast<unsigned>(helpers_.size()) + 1; }

  // Calls work(i) for each i in [0, num_units), and waits for all calls to finish. Set `alone` to
  // use only the calling thread, which is faster for copies below a few hundred KiB.
  void run(size_t num_units, bool alone, const std::function<void(size_t)>& work);
  // Returns the larger pool of threads, for work that mostly waits for the network, a disk or a GPU.
  Window& window() { return window_; }

 private:
  struct Job {
    const std::function<void(size_t)>* work;
    size_t num_units;
    std::atomic<size_t> next{0};
    // `num_active_workers` counts the worker threads running the job. mutex_ guards it.
    size_t num_active_workers = 0;
  };
  void help();
  void stop();

  Window window_;
  std::mutex mutex_;
  // mutex_ guards the members below.
  std::deque<Job*> jobs_;
  bool stopping_ = false;
  std::condition_variable wake_;
  std::condition_variable worker_finished_;
  std::vector<std::thread> helpers_;
};

}  // namespace kvstore
