// The Orders class handles the replication instructions that a node gets from the leading master.
// It reports the node's blocks to that leader, and queues the block copies that the leader
// requests.
//
// The node uses election terms to detect that the leader has changed:
//   1. The node obeys master A, which was elected in term 4.
//   2. Master B replies with term 5, so the node cancels all work for A.
//   3. The node now treats A as a standby, even if A still claims to lead.
//
// All methods are thread-safe. A `master` argument is the index of the node's connection to that
// master, and is below kMastersMax. The class uses no clock or socket: callers pass `now`.
#pragma once

#include <array>
#include <mutex>
#include <optional>

#include "member/log_event.h"
#include "member/pulls.h"
#include "member/replica_scan.h"
#include "wire/wire_cluster.h"

namespace kvstore {

class Orders {
 public:
  Orders(Node& node, Pulls& pulls, LogEvent log)
      : node_(node), pulls_(pulls), log_(std::move(log)) {}

  // Returns false if the node is already connected to this master by another address.
  bool on_connect(size_t master, uint64_t epoch);
  void on_disconnect(size_t master);

  // Returns the replication part of the next report. Standby masters get only some of its fields.
  wire::CopyDelta delta(size_t master, Nanos now);
  // Handles a master's reply to a report, and returns true if the node has new work to do. Pass the
  // drain id from that report as `drain`.
  bool on_reply(size_t master, const Address& address, wire::Reported reported, uint16_t version,
                uint32_t drain, Nanos now);
  bool follows(size_t master) const;  // Returns true if the node regards `master` as the leader.
  bool follows_other(size_t master) const;
  // Returns true if `master` is the leader and has asked for frequent reports.
  bool busy(size_t master) const;
  // Returns true if `master` is the leader and is waiting for the next batch of this node's block
  // list. The leader uses the list to count replicas.
  bool has_scan_batch_due(size_t master) const;
  // Returns how many of this node's blocks have too few replicas, as last counted by the leader.
  uint64_t under_replicated_blocks() const;
  uint64_t blocks_to_repair() const;     // Returns how many of those blocks the leader would copy.
  uint8_t num_leaders(Nanos now) const;  // Returns how many masters have just claimed to lead.

  // To count replicas, the leader may ask for a list of this node's blocks. This function builds
  // that list, which is slow on a large node.
  void list_blocks(Nanos now);

  // Returns the progress of this node's drain, and whether the caller should keep waiting. The
  // caller should wait while the drain runs, and for a limited time during a leader election, or
  // if the leader has left blocks to move.
  std::pair<wire::DrainProgress, bool> drain_progress(Nanos now) const;

 private:
  // REQUIRES: mutex_ is held for both methods below.
  void follow(std::optional<size_t> leader, uint64_t term);
  void unfollow(size_t master);

  Node& node_;
  Pulls& pulls_;
  const LogEvent log_;
  mutable std::mutex mutex_;
  // mutex_ guards the fields below.
  std::array<uint64_t, kMastersMax> epochs_{};
  // terms_ holds the latest election term that each master has sent.
  std::array<uint64_t, kMastersMax> terms_{};
  // A master counts as a leader until this time, unless its next reply says otherwise.
  std::array<Nanos, kMastersMax> leads_until_{};
  std::optional<size_t> leader_;
  uint64_t term_ = 0, refused_term_ = 0;
  // num_leader_changes_ counts leader changes, so that list_blocks() can discard work that it did
  // for a former leader. Comparing request ids is not enough, because two leaders may use the same
  // id.
  uint64_t num_leader_changes_ = 0;
  Nanos replied_at_ = 0;  // replied_at_ is the time of the leader's last reply.
  // instructions_ holds the leader's latest instructions, except for the copy orders.
  wire::CopyInstructions instructions_;
  // The leader sends these counts of under-replicated blocks. While there is no leader, the node
  // keeps the last values.
  uint64_t under_replicated_blocks_ = 0, blocks_to_repair_ = 0;
  ReplicaScan scan_;
};

}  // namespace kvstore
