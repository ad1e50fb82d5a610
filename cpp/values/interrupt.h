// Interrupt lets blocking C++ code notice Ctrl-C in the Python caller. Waiting loops poll it a few
// times a second.
//
// Threads: only the calling Python thread checks for signals. It sets a flag that worker threads
// can read.
#pragma once

#include <atomic>
#include <functional>

namespace kvstore {

class Interrupt {
 public:
  // `mine` points to this thread's Interrupt. It is null if the current call cannot be interrupted.
  static inline thread_local Interrupt* mine = nullptr;

  // Returns whether this thread's call has been interrupted.
  // REQUIRES: no lock is held, because a Python signal handler may run arbitrary code.
  static bool look() { return mine != nullptr && mine->seen(); }
  // Releases the GIL while the `wait` callback runs. Use this for any blocking wait in code that
  // may hold the GIL.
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
