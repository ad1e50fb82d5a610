// Restoration ensures that a node which restarts with old blocks, in a preserved pool or on SSD,
// serves none that the cluster removed in the meantime:
//   1. The node holds the restored blocks back, and joins.
//   2. A master records the node as a member, and sends the clears and removals that it missed.
//   3. The node applies those, and only then serves and reports the remaining blocks.
//   4. The node acknowledges each removal once no restart can undo it.
//
// Any thread may call the class, but only one at a time may call advance(). It uses no clock or
// socket: callers pass `now`.
#pragma once

#include <set>

#include "member/log_event.h"
#include "node/node.h"
#include "wire/wire_cluster.h"

namespace kvstore {

class Restoration {
 public:
  Restoration(Node& node, LogEvent log, Nanos now);

  // Applies the block removals that the node missed while offline. Returns true if the caller
  // should now run advance().
  bool on_missed(std::span<const wire::Missed> missed, Nanos now);
  // Handles a master's reply, and returns true if the caller should now run advance(). `caught_up`
  // means that the master has sent every namespace clear and block removal that the node missed.
  bool on_reply(bool caught_up, const Address& master, Nanos now);
  // Notes whether the master has persisted this node's membership and its StaleMark
  // (node/stale_mark.h). Call this before on_reply(). Returns true if the caller should now run
  // advance().
  bool on_registered(const wire::Reported& reply, Nanos now);
  // Fills in the membership ids of a Join request. They show a master that the node has been in
  // this cluster before, even if the master has since erased the node's record.
  void describe(wire::Join* join, Nanos now) const;
  // Returns the id of the StaleMark to report, or zero. A StaleMark asks the masters to have this
  // node's disks emptied at its next restart (node/stale_mark.h). It does not affect the running
  // process.
  uint64_t stale_mark();
  // Does the pending work, which may block on the SSD. Returns when to call it again.
  Nanos advance(Nanos now);

  // Records the ids of disks that a master has found to be outdated clones. The node must stop.
  void on_outdated(std::span<const uint64_t> disks);
  // Returns the disks that a master has found to be outdated clones, as indices into Tier::ids().
  std::vector<size_t> outdated_disks() const;

  bool is_durable(uint64_t missed) const;
  bool is_reported();  // Returns true once all restored blocks have been reported to the masters.

 private:
  void apply(const wire::Missed& missed, Nanos now);
  void begin_empty(bool with_memory);

  Node& node_;
  const LogEvent log_;
  const Nanos pool_expires_;
  std::atomic<bool> caught_up_{false};
  // round_ is the first round of reports that includes the restored blocks.
  std::atomic<uint64_t> round_{0};
  std::atomic<bool> is_reported_;
  mutable std::mutex mutex_;
  // mutex_ guards the fields below.
  // durable_ has an entry for each deferred block removal that the node has applied. The value is
  // true once the removal would survive a crash.
  std::map<uint64_t, bool> durable_;
  std::vector<wire::Missed> undurable_;
  uint64_t membership_id_ = 0, mark_seen_ = 0;
  Nanos warned_at_ = 0, registered_at_ = 0;
  std::vector<size_t> outdated_;
};

}  // namespace kvstore
