// Interrupt lets blocking C++ code notice Ctrl-C in the Python caller. Waiting loops poll it a few
// times a second.
//
// Threads: only the thread that made the call can check for signals. Worker threads see its result.
#pragma once

#include <atomic>
#include <functional>

namespace kvstore {

class Interrupt {
 public:
  // `mine` belongs to the call that this thread is running, and is null if that is not
  // interruptible.
  static inline thread_local Interrupt* mine = nullptr;

  // Returns whether this thread's call has been interrupted.
  // REQUIRES: no lock is held, because a Python signal handler may run arbitrary code.
  static bool look() { return mine != nullptr && mine->seen(); }
  // Runs `wait`, and lets the bindings release the GIL meanwhile. Use it for blocking inside a call
  // that is normally short enough to keep the GIL.
  static void block(const std::function<void()>& wait) {
    mine == nullptr ? wait() : mine->run_blocking(wait);
  }
  bool seen() {
    if (mine == this && !raised_.load() && ask()) raised_.store(true);
    return raised_.load();
  }

 protected:
  ~Interrupt() = default;
  virtual bool ask() = 0;
  virtual void run_blocking(const std::function<void()>& wait) { wait(); }
  std::atomic<bool> raised_{false};
};

}  // namespace kvstore
