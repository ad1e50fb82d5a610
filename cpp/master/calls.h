// This class lets the C++ server call the master's Python code:
//   1. A server thread queues a request with ask(), which makes event_fd() readable.
//   2. Python fetches the request with take(), and calls answer().
//   3. The server thread polls answered().
// All methods are thread-safe.
#pragma once

#include <cstdint>
#include <map>
#include <mutex>
#include <optional>
#include <string>
#include <utility>
#include <variant>
#include <vector>

#include "wire/sockets.h"

namespace kvstore {

class Calls {
 public:
  // A Value is a request or its answer. For an admin call, both are JSON strings.
  //
  // A request to clear a namespace holds the minimum for the namespace's new version. The answer
  // holds the new version, or 0 on failure.
  using Value = std::variant<std::string, uint32_t>;
  struct Call {
    uint64_t name = 0;
    std::string tenant;  // The tenant comes from the caller's token.
    std::string digest;  // The digest identifies the caller's namespace.
    Value request;
  };
  uint64_t ask(Call call) {
    const std::lock_guard lock(mutex_);
    call.name = ++last_;
    waiting_.push_back(std::move(call));
    asked_.signal();
    return last_;
  }
  // Returns a descriptor that is readable while requests are queued.
  int event_fd() const { return asked_.fd(); }
  std::vector<Call> take() {
    const std::lock_guard lock(mutex_);
    asked_.quiet();
    return std::exchange(waiting_, {});
  }
  void answer(uint64_t name, Value value) {
    const std::lock_guard lock(mutex_);
    answers_[name] = std::move(value);
    // If too many answers are uncollected, drop the oldest. Its caller has presumably disconnected.
    if (answers_.size() > kAnswersKept) answers_.erase(answers_.begin());
  }
  // Removes and returns the answer to a call, or returns nullopt if there is none yet.
  std::optional<Value> answered(uint64_t name) {
    const std::lock_guard lock(mutex_);
    auto found = answers_.extract(name);
    return found ? std::optional(std::move(found.mapped())) : std::nullopt;
  }

 private:
  static constexpr size_t kAnswersKept = 1024;
  Event asked_;
  std::mutex mutex_;
  // mutex_ guards the fields below.
  uint64_t last_ = 0;
  std::vector<Call> waiting_;
  std::map<uint64_t, Value> answers_;
};

}  // namespace kvstore
