// Requests that the master's Python side answers, on their way there and back.
// Threads: any.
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
  // A tool's request and its answer are JSON texts. A client's clear is the least version that it
  // asks for, and its answer is the version that was stored, or 0 if none could be.
  using Value = std::variant<std::string, uint32_t>;
  struct Call {
    uint64_t name = 0;
    std::string tenant;  // of the caller's token
    std::string digest;  // of the caller's namespace
    Value request;
  };
  uint64_t ask(Call call) {
    const std::lock_guard lock(mutex_);
    call.name = ++last_;
    waiting_.push_back(std::move(call));
    asked_.signal();
    return last_;
  }
  int event_fd() const { return asked_.fd(); }  // It is readable while somebody waits.
  std::vector<Call> take() {
    const std::lock_guard lock(mutex_);
    asked_.quiet();
    return std::exchange(waiting_, {});
  }
  void answer(uint64_t name, Value value) {
    const std::lock_guard lock(mutex_);
    answers_[name] = std::move(value);
    if (answers_.size() > kAnswersKept) answers_.erase(answers_.begin());  // Its caller has gone.
  }
  std::optional<Value> answered(uint64_t name) {  // once
    const std::lock_guard lock(mutex_);
    auto found = answers_.extract(name);
    return found ? std::optional(std::move(found.mapped())) : std::nullopt;
  }

 private:
  static constexpr size_t kAnswersKept = 1024;
  Event asked_;
  std::mutex mutex_;
  // Guarded by mutex_.
  uint64_t last_ = 0;
  std::vector<Call> waiting_;
  std::map<uint64_t, Value> answers_;
};

}  // namespace kvstore
