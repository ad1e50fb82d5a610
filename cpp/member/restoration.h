// A node can restart with its old blocks, in DRAM or on SSD. Clients may have removed some of those
// blocks while the node was down. Restoration keeps the removed blocks from coming back.
//
//   1. The restarted node joins the cluster, but serves no old blocks yet.
//   2. A master registers the node, and sends the clear and remove requests that the node missed.
//   3. The node applies them, and then serves and reports the remaining blocks.
//   4. Once a removal is durable, the node acknowledges it.
//
// The class is thread-safe, except that calls to advance() must not overlap. The class uses no
// clock or socket: callers pass `now`.
#pragma once

#include <set>

#include "member/log_event.h"
#include "node/node.h"
#include "wire/wire_cluster.h"

namespace kvstore {

class Restoration {
 public:
  Restoration(Node& node, LogEvent log, Nanos now);

  // Applies the remove and unpin requests that the node missed while offline. Returns true if the
  // caller should now run advance(), which makes the changes durable. Puts that the node has missed
  // spare the values that it has got since `heard_at`, the time of its last report before the absence.
  bool on_missed(std::span<const wire::Missed> missed, Nanos heard_at, Nanos now);
  // Drops the values that these puts on other nodes have replaced. Their times count from `base`.
  // Returns the answers for the master that has sent them, with times on this node's clock.
  wire::NamedPuts on_puts(const wire::NamedPuts& named, Nanos base, bool is_dated = true);
  // Handles a master's reply, and returns true if the caller should run advance(). Set `caught_up`
  // once the node has heard of all removals that happened while it was down.
  bool on_reply(bool caught_up, const Address& master, Nanos now);
  // Handles a master's confirmation that this node is durably registered. Call this before
  // on_reply(). Returns true if the caller should run advance().
  bool on_registered(const wire::Reported& reply, Nanos now);
  // Masters that share no state do not know each other's removals. So the old blocks stay hidden while
  // two masters name different memberships, and for a moment while an expected master has named none.
  void expect(size_t master);
  // Pass an `id` of 0 for a master that has no state or is unreachable. Returns true if the caller
  // should run advance().
  bool on_membership(size_t master, uint64_t id);
  // Adds the id of the node's last cluster to the join request, so that a master can tell a
  // returning node from a new one.
  void describe(wire::Join* join, Nanos now) const;
  // A node may ask the masters to mark its disks as stale (node/stale_mark.h). This function
  // returns the id of that request, or zero if there is none.
  uint64_t stale_mark();
  // Runs the next steps of recovery after a restart, and returns the time at which to call it
  // again. It may block while removals are written to the SSD.
  Nanos advance(Nanos now);

  // Call this when a master finds that `disks` were restored from an old snapshot. They may contain
  // deleted blocks, so the node must stop.
  void on_outdated(std::span<const uint64_t> disks);
  // Returns the disks that a master rejected because they were restored from an old snapshot. The
  // values are indices into Tier::ids().
  std::vector<size_t> outdated_disks() const;

  bool is_durable(uint64_t missed) const;
  bool is_reported();  // Returns true once all restored blocks have been reported to the masters.

 private:
  void apply(const wire::Missed& missed, Nanos now);
  void drop_stale_blocks(bool with_memory);
  Nanos masters_agree_at(Nanos now);

  Node& node_;
  const LogEvent log_;
  const Nanos pool_expires_;
  // `caught_up_` is true once one master has sent its removals, and `serves_` once all agree.
  std::atomic<bool> caught_up_{false}, serves_{false};
  // `round_` is the number of the first round of reports after all blocks were restored.
  std::atomic<uint64_t> round_{0};
  std::atomic<bool> is_reported_;
  mutable std::mutex mutex_;  // mutex_ guards the fields below.
  // `durable_` maps the id of each remove request to true once the removal would survive a crash.
  std::map<uint64_t, bool> durable_;
  std::vector<wire::Missed> undurable_;
  uint64_t membership_id_ = 0, mark_seen_ = 0;
  std::map<size_t, std::optional<uint64_t>> memberships_;  // The key is the master's index.
  Nanos warned_at_ = 0, registered_at_ = 0, awaits_masters_until_ = 0;
  bool warned_of_masters_ = false;
  std::vector<size_t> outdated_;
};

}  // namespace kvstore
