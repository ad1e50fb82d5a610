// Local clients detect a node's death early through a robust futex in shared memory. Waiting for
// its sockets to close would be too slow after an OOM kill.
//
// Without early detection, one OOM kill could cause another:
//   1. The node is killed, but its sockets take a while to close.
//   2. Meanwhile its clients still map the shared pool, so that memory is not freed.
//   3. Memory is still short, so the OOM killer kills another process.
//
// When a node is killed, the kernel signals its robust futex before closing its sockets. Clients
// can then unmap the node's shared memory at once, before the OOM killer picks another victim.
#pragma once

#include <atomic>
#include <cstdint>
#include <functional>
#include <thread>

namespace kvstore {

using LivenessWord = std::atomic<uint32_t>;

// This class asks the kernel to notify local clients when the node dies.
class LivenessMark {
 public:
  // Makes the kernel set FUTEX_OWNER_DIED in `word` when the calling thread exits for any reason.
  // REQUIRES: this object and `word` outlive the thread, and the thread locks no robust mutex.
  void tie_to_this_thread(LivenessWord& word);

 private:
  void* entry_ = nullptr;  // `entry_` is the only entry of the thread's robust futex list.
  struct {                 // This struct mirrors the kernel's robust_list_head.
    void** first;
    intptr_t word_offset;
    void* pending;
  } head_{};
};

// A client uses LivenessWatch to detect a node's death.
class LivenessWatch {
 public:
  // Starts a thread that calls `ended` when the node dies. Throws system_error if the thread cannot
  // start.
  LivenessWatch(const LivenessWord& word, std::function<void()> ended);
  ~LivenessWatch();
  LivenessWatch(const LivenessWatch&) = delete;
  LivenessWatch& operator=(const LivenessWatch&) = delete;
  bool owner_ended() const;

 private:
  const LivenessWord& word_;
  std::atomic<bool> stopping_{false}, waiting_{true};
  std::thread thread_;
};

}  // namespace kvstore
