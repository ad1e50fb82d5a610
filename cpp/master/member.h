// A Member is one row of the master's member table (members.h), and represents one node process.
// Each component of the master keeps its per-node state in a struct here.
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

// MemberStripes is IndexFeed's state for one member.
struct MemberStripes {
  struct Stripe {
    std::optional<Index::Incarnation> current;
    // While a node resends its block list, the new index entries are tagged with this id. The old
    // entries stay visible until the list is complete, so lookups do not miss.
    std::optional<Index::Incarnation> filling;
  };
  // This mutex guards the next three fields. It comes after Members::lock() in the lock order.
  std::mutex mutex;
  std::vector<Stripe> stripes{kStripes};
  size_t num_complete = 0;
  bool ended = false;
  std::atomic<bool> all_complete{false};
  // This counts how often the node has joined, so that reports on an older connection are refused.
  std::atomic<uint64_t> joins{0};
};

struct UnderReplicatedBlock {
  BlockKey key;
  uint64_t bytes = 0;
  Nanos used_at = 0;
  // `replicas` is the desired number of replicas. Zero marks a one-off copy that is not retried.
  uint8_t replicas = 0;
  wire::CopyReason reason{};
  uint8_t failures = 0;
};

// MemberOrders is the state that CopyOrders keeps for one member.
struct MemberOrders {
  std::vector<wire::Order> unsent;
  // These totals cover the unfinished copy orders to (in) and from (out) this member.
  uint64_t keys_in = 0, bytes_in = 0, keys_out = 0, bytes_out = 0;
};

// MemberCopies is CopyScheduler's state for one member.
struct MemberCopies {
  // This flag is set at the node's first report, if the node speaks wire version 2 or later.
  bool known = false;
  bool restarts = false, restoring = false;
  // This flag is set if the node's previous process announced a warm restart.
  bool resumes = false;
  uint64_t hot_room_bytes = 0;
  // This queue holds other nodes' accesses to blocks that this node also stores. The master's next
  // reply delivers them to this node.
  std::vector<wire::UsedBlock> used_elsewhere;

  enum class Pass : uint8_t { kNone, kRecount, kRepair, kDrainCount, kDrainCopy, kDryRun };
  struct ReplicaScan {
    Pass pass = Pass::kNone;
    uint64_t number = 0;
    Nanos began = 0;
    // While the node is draining, count.young is the number of blocks that still need copying.
    wire::DryRun count{};
  } scan;
  Nanos scan_due = kNever;
  // If set, the next replica scan copies the under-replicated blocks instead of just counting them.
  bool repair_due = false;
  wire::DryRun dry_run;  // dry_run holds the result of the drain's latest dry run.

  // The queue holds the blocks that wait to be copied from this node.
  struct Queue {
    std::deque<UnderReplicatedBlock> blocks, failed;
    Nanos retry_at = kNever, backoff = 0;
    uint64_t num_failures = 0;
  } queue;
  // This is the number of under-replicated blocks attributed to this node. Each block is attributed
  // to only one node, so the counts add up to the cluster's total.
  uint64_t num_under_replicated = 0;

  struct Drain {
    uint32_t number = 0;  // `number` identifies the drain, and is zero if the node is not draining.
    bool is_whole = false, since_join = false;
    // The drain has already copied or skipped every block that was last used before this time.
    Nanos covered_until = std::numeric_limits<Nanos>::min();
    unsigned rounds = 0;
    bool copied = false, failed = false;  // These flags describe the drain's current round.
    wire::DrainProgress progress{};
  } drain;
};

// MemberRecord is MemberRegistry's state for one member.
struct MemberRecord {
  // These ids identify the node's disks, and its DRAM pool if that survives restarts.
  std::vector<uint64_t> storage;
  // The map gives the last reported journal position of each disk, by disk id.
  std::map<uint64_t, DiskPosition> positions;
  // `unchecked` is a Join request that still needs validation, because the master could not read
  // its state store when the node joined.
  std::optional<wire::Join> unchecked;
  // This pointer expires when the node's current connection closes.
  std::weak_ptr<const void> connection;
  uint64_t changes_seen = 0;
  bool has_changed = false, is_stored = false;
  // An absent node is offline and hidden from clients. If it rejoins, it gets a new Member object.
  bool is_absent = false;
  // The node has been sent these missed block removals on its current connection, but has not
  // acknowledged them yet.
  std::set<uint64_t> missed_sent;
};

// MemberUsage is Tenancy's state for one member.
struct MemberUsage {
  // A member's usage counts towards the cluster's totals only while the member keeps reporting.
  bool counted = false;
  std::map<std::string, wire::NamespaceUsage> by_namespace;
};

// MemberHints is EvictionPlanner's state for one member. The planner's mutex guards it.
struct MemberHints {
  // The capacity is zero unless the node accepts eviction hints and has reported recently.
  uint64_t capacity_bytes = 0;
  uint64_t block_bytes = 0;  // block_bytes is the mean size of the node's blocks.
  uint64_t ssd_bytes = 0, free_bytes = 0;
  Nanos reported_at = 0;
  std::vector<wire::EvictionHint> unsent;
  // These count the blocks that the node should evict first: those that it has not been told about
  // yet, and those named in the latest reply.
  uint64_t num_unsent = 0, num_sent = 0;
  // coming_bytes estimates the size of the blocks that this node is about to be told to evict
  // first. It may be read without the mutex.
  std::atomic<uint64_t> coming_bytes{0};
};

// Members::lock() guards all fields except `stripes` and `hints`.
struct Member {
  wire::ClusterNode node;  // node.number never changes. node.version is zero for a gRPC node.
  uint64_t host = 0;       // `host` caches host_id(node.host).
  // state.load is unknown before the first report, and for nodes of wire version 1.
  wire::NodeState state;
  Nanos reported_at = 0;
  // `lost` is true once the node has been unresponsive long enough to trigger re-replication.
  bool lost = false;
  Nanos slow_until = 0, restarts_until = 0;
  // The value is empty for nodes before wire version 3, which do not support token revocation.
  std::optional<uint64_t> revocations_seen;
  PolicyKind policy = PolicyKind::kLru;
  bool follows_plan = false;
  int64_t gain_ppm = 0;
  std::string release;  // Nodes before wire version 5 do not report their release.
  uint32_t disks_full = 0;

  MemberStripes stripes;
  MemberRecord record;
  MemberCopies copies;
  MemberOrders orders;
  MemberUsage usage;
  MemberHints hints;

  bool drains() const { return copies.drain.number != 0; }
  bool is_source() const { return copies.known && !node.suspect && !copies.restarts; }
  bool is_destination() const { return is_source() && !drains(); }
  bool counts_as_replica() const { return !lost && !drains(); }
};

using MemberTable = std::map<NodeNumber, std::shared_ptr<Member>>;

}  // namespace kvstore
