// The background threads of one client. They do for all of its sessions what no caller should wait
// for: they reconnect, probe silent nodes, send what is owed, and fill page tables.
//
// There is a thread a session, up to kThreadsMax. Sessions whose node is known to be silent never
// occupy all of them, so frozen nodes do not hold up the upkeep of a healthy one for long.
// Threads: any.
#pragma once

#include <condition_variable>
#include <functional>
#include <list>
#include <mutex>
#include <thread>
#include <vector>

#include "values/types.h"

namespace kvstore {

class MaintenanceThread {
 public:
  enum class State : uint8_t { kIdle, kPending, kSilent };  // of a session, after a round

  ~MaintenanceThread();  // REQUIRES: every session has been removed.
  // Runs `round` now and then, never twice at once. Throws system_error if there is no thread.
  void add(const void* session, std::function<State()> round);
  void wake(const void* session);    // Its next round is due at once.
  void remove(const void* session);  // It waits for a round that is running.

 private:
  static constexpr size_t kThreadsMax = 4;
  struct Entry {
    const void* session;
    std::function<State()> round;
    Nanos due;
    bool running = false;
    bool silent = false;
  };
  void work();

  std::mutex mutex_;
  // Guarded by mutex_.
  std::list<Entry> entries_;
  size_t num_silent_running_ = 0;
  bool stopping_ = false;
  std::condition_variable changed_;
  std::vector<std::thread> threads_;
};

}  // namespace kvstore
