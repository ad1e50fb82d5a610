// The counts that a client has not yet sent to its node or master. No caller waits for them to go.
// Threads: any. It reads no clock: `now` is an argument.
#pragma once

#include <functional>
#include <mutex>

#include "values/timing.h"
#include "wire/wire_demand.h"

namespace kvstore {

class Tallies {
 public:
  // Returns whether to wake the keeper. Otherwise its next round sends them, so that many small
  // calls share a message. A prompt does not wait. A tally that finds no room is dropped whole.
  bool add(wire::Tally tally, Nanos now) {
    const std::lock_guard lock(mutex_);
    const size_t keys = tally.num_keys();
    if (num_keys_ + keys > wire::kTallyKeysMax) return true;
    num_keys_ += keys;
    std::ranges::move(tally.lookups, std::back_inserter(waiting_.lookups));
    std::ranges::move(tally.prompts, std::back_inserter(waiting_.prompts));
    for (size_t i = 0; i < kNumUnread; ++i) waiting_.unread[i] += tally.unread[i];
    waiting_.prompt_tokens.add(tally.prompt_tokens);
    waiting_.complaints.add(tally.complaints);
    if (now < quiet_until_ && num_keys_ < kBatchKeys && tally.prompts.empty()) return false;
    quiet_until_ = now + timing.keeper_busy;
    return true;
  }
  // Calls `send` if anything waits, after a send that is under way has ended. They wait on if it
  // returns false, which says that they have not left.
  void flush(const std::function<bool(wire::Tally&)>& send) {
    const std::lock_guard sending(sending_);
    std::unique_lock lock(mutex_);
    wire::Tally tally = std::exchange(waiting_, {});
    num_keys_ = 0;
    lock.unlock();
    if (tally.empty()) return;
    if (!send(tally)) add(std::move(tally), 0);
  }

 private:
  static constexpr size_t kBatchKeys = 4096;
  std::mutex sending_;  // It is taken before mutex_.
  std::mutex mutex_;
  // Guarded by mutex_.
  wire::Tally waiting_;
  size_t num_keys_ = 0;
  Nanos quiet_until_ = 0;
};

}  // namespace kvstore
