// Members is the master's table of nodes, and its failure detector. A member that stops reporting
// goes through these states:
//   1. It becomes a *suspect*, which clients use last.
//   2. It is *lost*, and its blocks are re-replicated.
//   3. It expires (is *struck off*), and leaves the table.
// A member that reports again before step 3 keeps its blocks. A process with a new epoch is a new
// member, even at the same address.
//
// Callers must hold lock() unless noted. The class reads no clock: callers pass `now`.
#pragma once

#include <functional>

#include "master/member.h"

namespace kvstore {

// Returns true if two nodes have the same address. For a loopback address or a Unix socket, the
// nodes must also be on the same host.
bool share_address(const wire::ClusterNode& one, const wire::ClusterNode& other);

struct SilenceLimits {
  Nanos suspect = 3'000 * kMillisecond;
  Nanos lost = 5'000 * kMillisecond;
  Nanos expiry = 600'000 * kMillisecond;
};

class Members {
 public:
  enum class Event : uint8_t { kJoined, kRejoined, kSuspect, kLost, kBack, kGone };
  // For kGone, the callback runs after the member has been removed from the table.
  using OnEvent = std::function<void(Member&, Event)>;
  Members(const SilenceLimits& limits, OnEvent on_event)
      : limits_(limits), on_event_(std::move(on_event)) {}

  [[nodiscard]] std::unique_lock<std::mutex> lock() const { return std::unique_lock(mutex_); }
  const MemberTable& table() const { return *table_; }
  // Returns the current table. It is copy-on-write, so it stays valid after the lock is released.
  std::shared_ptr<const MemberTable> snapshot() const { return table_; }
  Member* find(NodeNumber number) const;
  Member* with_epoch(uint64_t epoch) const;

  Member& join(wire::ClusterNode self, Nanos now);
  // Adds a node to the table. If `self.suspect` is set, the node is treated as unresponsive, and
  // its blocks do not count as replicas.
  Member& add(wire::ClusterNode self, Nanos now);
  void on_report(Member& member, Nanos now);
  // Detects the nodes that have stopped reporting. Returns those that have been silent long enough
  // to expire, which the caller must remove.
  std::vector<NodeNumber> tick(Nanos now);
  void remove(NodeNumber number);
  void note_change();  // Makes clients fetch the node list again.
  void publish();      // Updates the results of the methods below, which need no lock.

  uint64_t changes() const { return changes_.load(); }
  // Returns true if every responsive node has reported all its blocks.
  bool all_reported() const { return all_reported_.load(); }
  bool any_suspect() const { return any_suspect_.load(std::memory_order_relaxed); }
  // Returns whether any of these nodes is a member that still reports.
  bool any_responsive(std::span<const NodeNumber> nodes) const;

 private:
  const SilenceLimits limits_;
  const OnEvent on_event_;
  std::atomic<uint64_t> changes_{0};
  std::atomic<bool> all_reported_{true}, any_suspect_{false};
  // Lookups read responsive_, so it has a mutex that a repair's bookkeeping does not hold.
  mutable std::mutex responsive_mutex_;
  std::vector<NodeNumber> responsive_;  // The numbers are sorted.
  mutable std::mutex mutex_;
  // mutex_ guards the fields below.
  std::shared_ptr<const MemberTable> table_ = std::make_shared<MemberTable>();
  NodeNumber next_number_ = 1;
  std::optional<Nanos> ticked_at_;
};

}  // namespace kvstore
