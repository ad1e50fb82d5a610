// A word of shared memory by which clients learn of a node's death as it begins.
//
// A dying process closes its sockets only after it has unmapped its memory. That is too late if it
// was killed for memory: the kernel then looks for the next victim, while the clients' mappings
// still keep the pool. So the word is a robust futex, which the kernel marks before all that.
#pragma once

#include <atomic>
#include <cstdint>
#include <functional>
#include <thread>

namespace kvstore {

using LivenessWord = std::atomic<uint32_t>;

// The node's side.
class LivenessMark {
 public:
  // The word is marked when the calling thread ends, in whatever way.
  // REQUIRES: this object and the word outlive that thread, which locks no robust mutex.
  void tie_to_this_thread(LivenessWord& word);

 private:
  void* entry_ = nullptr;  // the one entry of the kernel's list
  struct {                 // robust_list_head
    void** first;
    intptr_t word_offset;
    void* pending;
  } head_{};
};

// A client's side. A thread of its own calls `ended` once. The constructor throws system_error.
class LivenessWatch {
 public:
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
