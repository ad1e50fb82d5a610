#include "memory/liveness.h"

#include <linux/futex.h>
#include <sys/syscall.h>
#include <unistd.h>

#include <cerrno>
#include <chrono>
#include <climits>
#include <utility>

namespace kvstore {
namespace {

void wake_all(const LivenessWord& word) { syscall(SYS_futex, &word, FUTEX_WAKE, INT_MAX); }

}  // namespace

// An error from set_robust_list is ignored, because clients still notice the node's death when its
// sockets close.
void LivenessMark::tie_to_this_thread(LivenessWord& word) {
  static_assert(sizeof head_ == sizeof(robust_list_head));
  entry_ = &head_;
  head_ = {&entry_, reinterpret_cast<intptr_t>(&word) - reinterpret_cast<intptr_t>(&entry_),
           nullptr};
  word.store(static_cast<uint32_t>(syscall(SYS_gettid)) | FUTEX_WAITERS);
  syscall(SYS_set_robust_list, &head_, sizeof head_);
}

LivenessWatch::LivenessWatch(const LivenessWord& word, std::function<void()> ended)
    : word_(word), thread_([this, ended = std::move(ended)] {
        for (uint32_t seen = word_.load(); (seen & FUTEX_OWNER_DIED) == 0 && !stopping_.load();
             seen = word_.load()) {
          const bool woken = syscall(SYS_futex, &word_, FUTEX_WAIT, seen, nullptr) == 0;
          if (!woken && errno != EAGAIN && errno != EINTR) break;
        }
        waiting_.store(false);
        if (!owner_ended()) return;
        // When the node dies, the kernel wakes only one waiting client, so that client wakes the
        // rest.
        wake_all(word_);
        ended();
      }) {}

LivenessWatch::~LivenessWatch() {
  stopping_.store(true);
  // The watcher thread misses a wake-up if it has not entered FUTEX_WAIT yet, so keep trying.
  while (waiting_.load()) {
    wake_all(word_);
    std::this_thread::sleep_for(std::chrono::microseconds(50));
  }
  thread_.join();
}

bool LivenessWatch::owner_ended() const { return (word_.load() & FUTEX_OWNER_DIED) != 0; }

}  // namespace kvstore
