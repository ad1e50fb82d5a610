// A node's start in a cluster with blocks that have outlived the last process, and the removals that
// it has missed while it was away.
//
//   wait for a master to record the node → serve the kept pool and the lower tier → report them
//
// A missed removal is applied when it comes, and acknowledged once no restart can undo it.
// Threads: any, but one at a time in advance(). No clock or socket in here: `now` is an argument.
#pragma once

#include <set>

#include "member/log_event.h"
#include "node/node.h"
#include "wire/wire_cluster.h"

namespace kvstore {

class Restoration {
 public:
  Restoration(Node& node, LogEvent log, Nanos now);

  // These two return true if advance() has work.
  bool on_missed(std::span<const wire::Missed> missed, Nanos now);
  // With `caught_up`, the master has sent every clear and removal that the node has missed.
  bool on_reply(bool caught_up, const Address& master, Nanos now);
  // It comes before on_reply(), and also returns true if advance() has work.
  bool on_registered(const wire::Reported& reply, Nanos now);
  void describe(wire::Join* join, Nanos now) const;  // It says which roster should know the node.
  uint64_t stale_mark();     // It is for a report. This process does not apply its own mark.
  Nanos advance(Nanos now);  // It may take long, and returns when to call it again.

  // A master has found these disks to be outdated copies, by their ids. The node must stop.
  void on_outdated(std::span<const uint64_t> disks);
  std::vector<size_t> outdated_disks() const;  // as indices in Tier::ids()

  bool is_durable(uint64_t missed) const;
  bool is_reported();  // The masters have all blocks that the node has restored.

 private:
  void apply(const wire::Missed& missed, Nanos now);
  void begin_empty(bool with_memory);

  Node& node_;
  const LogEvent log_;
  const Nanos pool_expires_;
  std::atomic<bool> caught_up_{false};
  std::atomic<uint64_t> round_{0};  // the first that has the restored blocks
  std::atomic<bool> is_reported_;
  mutable std::mutex mutex_;
  // Guarded by mutex_.
  std::map<uint64_t, bool> durable_;  // by the names of missed removals
  std::vector<wire::Missed> undurable_;
  uint64_t membership_id_ = 0, mark_seen_ = 0;
  Nanos warned_at_ = 0, registered_at_ = 0;
  std::vector<size_t> outdated_;
};

}  // namespace kvstore
