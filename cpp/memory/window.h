// A Window keeps several requests of each large transfer in flight. A transfer has *lanes*, such as
// connections, and each lane moves one slice at a time.
//
// All transfers of a client share the window's workers. After each slice, a worker turns to the
// transfer that is most urgent: loads before saves, and then the fewest bytes left. The thread that
// calls run() works only on its own transfer, so a long transfer is slowed but never starved.
//
// Threads: several threads may call run() at once, also from within a step. Workers start on demand.
#pragma once

#include <condition_variable>
#include <cstdint>
#include <exception>
#include <functional>
#include <mutex>
#include <thread>
#include <vector>

#include "values/interrupt.h"

namespace kvstore {

class Window {
 public:
  // One transfer has at most kLanesMax lanes. There are more workers than a transfer usually has
  // lanes, so that a hung node does not occupy all of them. There are fewer than a node's pool has
  // connections, so that a lookup finds a free one.
  static constexpr size_t kLanesMax = 64, kWorkersMax = 24;

  Window() = default;
  ~Window();
  Window(const Window&) = delete;
  Window& operator=(const Window&) = delete;

  struct Work {
    size_t lanes = 1;
    uint64_t bytes = 0;
    bool is_save = false;
  };
  // A Step moves a lane's next slice and returns its size. Zero ends the lane.
  using Step = std::function<uint64_t(size_t lane)>;
  // Returns when all lanes have ended. If a step throws, no further step begins, and run() rethrows.
  void run(const Work& work, const Step& step);
  // Calls call(i) for each i below `count`, all at once if there are enough workers.
  void for_each(size_t count, const std::function<void(size_t)>& call);

 private:
  struct Job {
    const Step& step;
    Work left;
    uint64_t free_lanes;  // Bit i is set while lane i waits for a thread.
    size_t num_busy = 0;
    Interrupt* interrupt = Interrupt::mine;
    std::exception_ptr failure{};
    std::condition_variable stepped{};
  };
  void help();
  // REQUIRES (all methods below): mutex_ is held.
  void start_workers();
  Job* most_urgent() const;
  static void take_step(Job& job, std::unique_lock<std::mutex>& lock);

  std::mutex mutex_;  // This mutex guards the members below, and all jobs.
  std::vector<Job*> jobs_;
  bool stopping_ = false;
  std::condition_variable has_lanes_;
  std::vector<std::thread> workers_;
};

}  // namespace kvstore
