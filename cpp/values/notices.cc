#include "values/notices.h"

#include <pthread.h>

#include <atomic>
#include <mutex>
#include <utility>

namespace kvstore {
namespace {

constexpr size_t kNoticesMax = 64;  // The queue is bounded in case the program never drains it.

struct Notices {
  std::mutex mutex;
  std::vector<Notice> waiting;  // The mutex guards this list.
  std::atomic<bool> any{false};
};

// Returns the process's queue of log messages. The queue is never destroyed, because other threads
// may still use it during exit.
Notices& notices() {
  static Notices* one = [] {
    pthread_atfork(nullptr, nullptr, [] { new (&notices()) Notices(); });
    return new Notices();
  }();
  return *one;
}

}  // namespace

void add_notice(const char* level, std::string text) {
  const std::lock_guard lock(notices().mutex);
  if (notices().waiting.size() < kNoticesMax) notices().waiting.push_back({level, std::move(text)});
  notices().any.store(true);
}

std::vector<Notice> take_notices() {
  if (!notices().any.load()) return {};
  const std::lock_guard lock(notices().mutex);
  notices().any.store(false);
  return std::exchange(notices().waiting, {});
}

}  // namespace kvstore
