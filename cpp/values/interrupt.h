// Ctrl-C, as those see it who wait below the bindings: they look here a few times a second.
//
// Threads: only the thread whose call it is can find out; those that help it see what it found.
#pragma once

#include <atomic>
#include <functional>

namespace kvstore {

class Interrupt {
 public:
  // Of the call this thread is in; null: nobody interrupts it.
  static inline thread_local Interrupt* mine = nullptr;

  // REQUIRES: no lock is held: a signal's handler may call whatever it likes.
  static bool look() { return mine != nullptr && mine->seen(); }
  // Runs a wait inside a call that is usually short, so that the caller can release its GIL.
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
