// Orders is the node's counterpart to the master's CopyScheduler. It answers the leader's replica
// scans, reports block accesses, and queues the leader's copy orders.
//
// Terms fence off a deposed leader:
//   1. The node follows master A, the leader of term 4.
//   2. Master B replies with term 5, so the node drops A's scan and queued orders.
//   3. A still claims to be the leader. The node accepts only client-requested copies from A.
//
// All methods are thread-safe. A master is identified by its Reporter's index, which is below
// kMastersMax. The class uses no clock or socket: callers pass `now`.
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
  // Applies a master's reply to a report. Returns true if there are new blocks to copy or a replica
  // scan to prepare. `drain` identifies the drain that was running when the report was sent.
  bool on_reply(size_t master, const Address& address, wire::Reported reported, uint16_t version,
                uint32_t drain, Nanos now);
  bool follows(size_t master) const;  // Returns true if the node regards `master` as the leader.
  // Returns true if `master` is the leader and has asked for frequent reports.
  bool busy(size_t master) const;
  // Returns true if `master` is the leader and is waiting for the next batch of a replica scan.
  bool has_scan_batch_due(size_t master) const;
  // Returns how many under-replicated blocks the leader has counted at this node.
  uint64_t under_replicated_blocks() const;

  // Lists the node's blocks if a new replica scan needs them. This is slow on a large node.
  void list_blocks(Nanos now);

  // Returns the drain's progress, and whether shutdown should keep waiting for it. A drain needs a
  // leader, so waiting ends if there is none and no election is expected.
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
  std::array<uint64_t, kMastersMax> terms_{};  // terms_ has the latest term from each master.
  std::optional<size_t> leader_;
  uint64_t term_ = 0, refused_term_ = 0;
  // This counts the changes of leader. It distinguishes copy orders and replica scans that have the
  // same id but came from different leaders.
  uint64_t num_leaders_ = 0;
  Nanos replied_at_ = 0;  // replied_at_ is the time of the leader's last reply.
  // instructions_ holds the leader's latest instructions, except for the copy orders.
  wire::CopyInstructions instructions_;
  // This is the last count received from the leader. It is kept while there is no leader.
  uint64_t under_replicated_blocks_ = 0;
  ReplicaScan scan_;
};

}  // namespace kvstore
