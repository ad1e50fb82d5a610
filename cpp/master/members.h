// The master's one table of members, and their life:
//
//   join → reports → silent: *suspect*, used last → *lost*, its replicas are restored → struck off
//
// A member that reports again has lost nothing. Another epoch at its address is another member.
// Threads: any. Callers hold lock(), but for the calls that say otherwise. No clock in here: `now`
//   is an argument.
#pragma once

#include <functional>

#include "master/member.h"

namespace kvstore {

// Nodes on two hosts may both have a loopback address, or the path of a unix socket.
bool share_address(const wire::ClusterNode& one, const wire::ClusterNode& other);

struct SilenceLimits {
  Nanos suspect = 3'000 * kMillisecond;
  Nanos lost = 5'000 * kMillisecond;
  Nanos struck_off = 600'000 * kMillisecond;
};

class Members {
 public:
  enum class Event : uint8_t { kJoined, kRejoined, kSuspect, kLost, kBack, kGone };
  using OnEvent = std::function<void(Member&, Event)>;  // A member that is gone is in no table.
  Members(const SilenceLimits& limits, OnEvent on_event)
      : limits_(limits), on_event_(std::move(on_event)) {}

  [[nodiscard]] std::unique_lock<std::mutex> lock() const { return std::unique_lock(mutex_); }
  const MemberTable& table() const { return *table_; }
  // It stays as it is, so it may be kept after the lock is released.
  std::shared_ptr<const MemberTable> snapshot() const { return table_; }
  Member* find(NodeNumber number) const;
  Member* with_epoch(uint64_t epoch) const;

  Member& join(wire::ClusterNode self, Nanos now);
  Member& add(wire::ClusterNode self, Nanos now);  // A suspect is lost from the start.
  void on_report(Member& member, Nanos now);
  std::vector<NodeNumber> tick(Nanos now);  // Returns those that are to be struck off.
  void remove(NodeNumber number);
  void note_change();  // Clients are to fetch the list again.
  void publish();      // It updates what the next calls return.

  // Without the lock.
  uint64_t changes() const { return changes_.load(); }
  bool all_reported() const { return all_reported_.load(); }  // The index has all but the suspects.
  bool any_suspect() const { return any_suspect_.load(std::memory_order_relaxed); }

 private:
  const SilenceLimits limits_;
  const OnEvent on_event_;
  std::atomic<uint64_t> changes_{0};
  std::atomic<bool> all_reported_{true}, any_suspect_{false};
  mutable std::mutex mutex_;
  // Guarded by mutex_.
  std::shared_ptr<const MemberTable> table_ = std::make_shared<MemberTable>();
  NodeNumber next_number_ = 1;
  std::optional<Nanos> ticked_at_;
};

}  // namespace kvstore
