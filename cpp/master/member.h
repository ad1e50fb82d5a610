// One row of the master's table of members (members.h): one process of a node. Each part of the
// master keeps what it knows of that process here.
#pragma once

#include <atomic>
#include <deque>
#include <map>
#include <memory>
#include <mutex>
#include <optional>
#include <set>

#include "master/index.h"
#include "policy/policy.h"
#include "wire/wire_cluster.h"

namespace kvstore {

// Of IndexFeed.
struct MemberStripes {
  struct Stripe {
    std::optional<Index::Incarnation> current;
    std::optional<Index::Incarnation> filling;  // It is resynchronised beside the current one.
  };
  std::mutex mutex;  // It guards the next three, and is taken inside that of the members.
  std::vector<Stripe> stripes{kStripes};
  size_t num_complete = 0;
  bool ended = false;
  std::atomic<bool> all_complete{false};
  std::atomic<uint64_t> joins{0};  // Only the last one's connection may report.
};

// A block that lacks replicas.
struct UnderReplicatedBlock {
  BlockKey key;
  uint64_t bytes = 0;
  Nanos used_at = 0;
  uint8_t replicas = 0;  // wanted; zero if a failed copy is not tried again
  wire::CopyReason reason{};
  uint8_t failures = 0;
};

// Of CopyOrders.
struct MemberOrders {
  std::vector<wire::Order> unsent;
  uint64_t keys_in = 0, bytes_in = 0, keys_out = 0, bytes_out = 0;  // in orders that are not done
};

// Of CopyScheduler.
struct MemberCopies {
  bool known = false;  // It has reported in wire 2 or later.
  bool restarts = false, restoring = false;
  bool resumes = false;  // It follows a process that has announced its restart.
  uint64_t hot_room_bytes = 0;
  std::vector<wire::UsedBlock> used_elsewhere;  // not sent yet

  enum class Pass : uint8_t { kNone, kRecount, kRepair, kDrainCount, kDrainCopy, kDryRun };
  struct ReplicaScan {
    Pass pass = Pass::kNone;
    uint64_t number = 0;
    Nanos began = 0;
    wire::DryRun count{};  // A drain's `young` are the short blocks that it has yet to copy.
  } scan;
  Nanos scan_due = kNever;
  bool repair_due = false;  // Otherwise that survey only counts.
  wire::DryRun dry_run;     // the last one's result

  // The blocks to copy from this node.
  struct Queue {
    std::deque<UnderReplicatedBlock> blocks, failed;
    Nanos retry_at = kNever, backoff = 0;
    uint64_t num_failures = 0;
  } queue;
  uint64_t num_under_replicated = 0;  // of the short blocks, those that it answers for

  struct Drain {
    uint32_t number = 0;  // It is zero unless the node drains.
    bool is_whole = false, since_join = false;
    // Each block that was last used before this has been copied or given up.
    Nanos covered_until = std::numeric_limits<Nanos>::min();
    unsigned rounds = 0;
    bool copied = false, failed = false;  // in this round
    wire::DrainProgress progress{};
  } drain;
};

// Of Enrolment.
struct MemberRecord {
  std::vector<uint64_t> storage;               // as in wire::Join
  std::map<uint64_t, DiskPosition> positions;  // of its disks, as last reported
  std::optional<wire::Join> unchecked;         // It has joined so before the roster was read.
  std::weak_ptr<const void> connection;        // It expires when that of the last join ends.
  uint64_t changes_seen = 0;
  bool has_changed = false, is_stored = false;
  bool is_absent = false;          // Clients are not told of it. If it returns, it gets a new row.
  std::set<uint64_t> missed_sent;  // on this connection, and not applied yet
};

// Of Tenancy.
struct MemberUses {
  bool counted = false;  // It is in the cluster's sums, which a suspect is not.
  std::map<std::string, wire::NamespaceUse> by_namespace;
};

// Of EvictionPlanner, whose mutex guards it.
struct MemberHints {
  uint64_t capacity_bytes = 0;  // It is zero unless the node takes plans, and has reported lately.
  uint64_t block_bytes = 0;     // the mean
  uint64_t ssd_bytes = 0, free_bytes = 0;
  Nanos reported_at = 0;
  std::vector<wire::EvictionHint> unsent;
  uint64_t num_unsent = 0, num_sent = 0;  // of the victims since its last report
  // What those victims will free. It may be read without the mutex.
  std::atomic<uint64_t> coming_bytes{0};
};

// The members' mutex guards all but `stripes` and `verdicts`.
struct Member {
  wire::ClusterNode node;  // Its number is constant. Its version is zero if it uses gRPC.
  uint64_t host = 0;       // the host_id()
  wire::NodeState state;   // Its load is unknown before its first report, and in wire 1.
  Nanos reported_at = 0;
  bool lost = false;  // It has been silent for so long that its replicas are restored.
  Nanos slow_until = 0, restarts_until = 0;
  std::optional<uint64_t> revocations_seen;  // A node before wire 3 takes none.
  PolicyKind policy = PolicyKind::kLru;
  bool follows_plan = false;
  int64_t gain_ppm = 0;
  std::string release;  // It is empty before wire 5.
  uint32_t disks_full = 0;

  MemberStripes stripes;
  MemberRecord record;
  MemberCopies copies;
  MemberOrders orders;
  MemberUses uses;
  MemberHints hints;

  bool drains() const { return copies.drain.number != 0; }
  bool is_source() const { return copies.known && !node.suspect && !copies.restarts; }
  bool is_destination() const { return is_source() && !drains(); }
  bool counts_as_replica() const { return !lost && !drains(); }
};

using MemberTable = std::map<NodeNumber, std::shared_ptr<Member>>;

}  // namespace kvstore
