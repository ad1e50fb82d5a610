// A Member is one row of the master's member table (members.h), and represents one node process.
// Each component of the master keeps its per-node state in a struct here.
#pragma once

#include <array>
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
    // While a node is resending its block list, the new index entries are tagged with this id.
    std::optional<Index::Incarnation> filling;
  };
  // This mutex guards the next three fields. It comes after Members::lock() in the lock order.
  std::mutex mutex;
  std::vector<Stripe> stripes{kStripes};
  size_t num_complete = 0;
  bool ended = false;
  std::atomic<bool> all_complete{false};
  // `joins` increases each time the node joins or is marked as offline. The master uses it to
  // refuse reports from an older connection.
  std::atomic<uint64_t> joins{0};
};

struct UnderReplicatedBlock {
  BlockKey key;
  uint64_t bytes = 0;
  Nanos used_at = 0;
  // This is the number of replicas that the block should have. It is zero if the master just wants
  // one extra copy, without retries.
  uint8_t replicas = 0;
  wire::CopyReason reason{};
  uint8_t failures = 0;
  bool kept = false;              // It is true if the source's replica has a persistent pin.
  bool was_used = false;          // It is true if a use of the block has asked for this copy.
  bool needs_free_space = false;  // It is true if a full node would evict the block at once.
  // These nodes were told to copy the block, but did not keep it. Unused entries are zero.
  std::array<NodeNumber, 3> passed_over_by{};
};

// MemberOrders is the state that CopyOrders keeps for one member.
struct MemberOrders {
  std::vector<wire::Order> unsent;
  // These fields count the keys and bytes of unfinished copies. `_in` means copies to this node,
  // and `_out` means copies from it.
  uint64_t keys_in = 0, bytes_in = 0, keys_out = 0, bytes_out = 0;
};

// MemberCopies is CopyScheduler's state for one member.
struct MemberCopies {
  // `known` becomes true at the node's first report. It stays false for a node of wire version 1,
  // which cannot take part in copies.
  bool known = false;
  bool restarts = false, restoring = false;
  // `resumes` is true while the node is coming back from a warm restart.
  bool resumes = false;
  uint64_t hot_room_bytes = 0;
  // This is the least free space that the node has reported since it last gained room.
  uint64_t least_free_bytes = UINT64_MAX;
  // This is the last time at which the node had hardly more free space than least_free_bytes.
  Nanos without_new_room_at = 0;
  // A Backoff spaces out the scans that a recurring fault asks for.
  struct Backoff {
    Nanos next_at = 0, delay = 0;
  };
  // `needs_rescan` is true if another node has failed to copy a block that this node must repair,
  // or has gained room for it.
  bool needs_rescan = false;
  Backoff rescan_backoff;
  struct Losses {
    // These are the node's latest CopyDelta::losses, and the value that started the last repair.
    uint64_t reported = 0, repaired = 0;
    Backoff backoff;
  } losses;
  // This list tells the node which of its blocks were just used on other nodes. It is sent with the
  // master's next reply.
  std::vector<wire::UsedBlock> used_elsewhere;

  enum class Pass : uint8_t { kNone, kRecount, kRepair, kDrainCount, kDrainCopy, kDryRun };
  struct ReplicaScan {
    Pass pass = Pass::kNone;
    uint64_t number = 0;
    Nanos began = 0;
    // This field holds the totals that the scan has counted so far.
    wire::DryRun count{};
    bool has_pin_only_here = false;  // A block with a persistent pin has no other replica.
  } scan;
  Nanos scan_due = kNever;
  // If true, the next scan of this node repairs its under-replicated blocks. If false, the scan
  // only counts them.
  bool repair_due = false;
  wire::DryRun dry_run;  // dry_run holds the result of the drain's latest dry run.

  // The queue holds the blocks that wait to be copied from this node.
  struct Queue {
    std::deque<UnderReplicatedBlock> blocks, failed;
    Nanos retry_at = kNever, backoff = 0;
    uint64_t num_failures = 0;
  } queue;
  // `num_under_replicated` counts this node's blocks that have too few replicas. A block on several
  // nodes is counted at only one of them, so the counts add up to the cluster's total.
  uint64_t num_under_replicated = 0;
  // No other node would keep this many of those blocks, so the master does not copy them.
  uint64_t num_skipped = 0;

  struct Drain {
    uint32_t number = 0;  // `number` identifies the drain, and is zero if the node is not draining.
    bool is_whole = false, since_join = false;
    // The drain has already copied or skipped every block that was last used before this time.
    Nanos covered_until = std::numeric_limits<Nanos>::min();
    unsigned rounds = 0;
    // `copied` is true if the drain's latest round copied at least one block. `failed` is true if
    // the drain gave up on a block after repeated failures.
    bool copied = false, failed = false;
    bool pin_failed = false;           // It is true if the latest round gave up on a pinned block.
    std::set<NodeNumber> failed_at{};  // Each of these nodes has failed to take a pinned block.
    bool has_started_over = false;     // It is true once `failed_at` has been emptied.
    wire::DrainProgress progress{};
  } drain;
};

// MemberRecord is MemberRegistry's state for one member.
struct MemberRecord {
  // These ids identify the node's disks, and its DRAM pool if that survives restarts.
  std::vector<uint64_t> storage;
  // `positions` maps each disk's id to the last journal transaction that the node reported for it.
  std::map<uint64_t, DiskPosition> positions;
  // This holds the node's Join request until the master can validate it. It is set only if the
  // state store was unreadable when the node joined.
  std::optional<wire::Join> unchecked;
  // This pointer expires when the node's current connection closes.
  std::weak_ptr<const void> connection;
  uint64_t changes_seen = 0;
  bool has_changed = false, is_stored = false;
  // An absent node is offline and hidden from clients. If it rejoins, it gets a new Member object.
  bool is_absent = false;
  // These are the ids of the remove requests that the master has sent on the current connection. An
  // id is erased when the node acknowledges it.
  std::set<uint64_t> missed_sent;
};

// MemberUsage is Tenancy's state for one member.
struct MemberUsage {
  // This flag is true if the cluster's totals include this node's usage. It is false while the node
  // is unresponsive.
  bool counted = false;
  std::map<std::string, wire::NamespaceUsage> by_namespace;
  // The next reply tells the node to end the timed pins of these namespaces.
  std::vector<std::string> ends_timed_pins;
};

// MemberHints is EvictionPlanner's state for one member. The planner's mutex guards it.
struct MemberHints {
  // This is the amount of the node's DRAM for which the master plans evictions. It is zero for a
  // node that is draining, is unresponsive, or does not use the adaptive policy.
  uint64_t capacity_bytes = 0;
  uint64_t block_bytes = 0;  // block_bytes is the mean size of the node's blocks.
  uint64_t ssd_bytes = 0, free_bytes = 0;
  Nanos reported_at = 0;
  std::vector<wire::EvictionHint> unsent;
  uint64_t last_prompt = 0;  // The node's latest hint was for the prompt with this number.
  // These fields count the "evict first" hints for this node. `num_unsent` is for the master's next
  // reply, and `num_sent` is for its previous reply.
  uint64_t num_unsent = 0, num_sent = 0;
  // This field estimates how much space the node can free by following the master's latest eviction
  // hints. It may be read without a lock.
  std::atomic<uint64_t> coming_bytes{0};
};

// Members::lock() guards all fields except `stripes` and `hints`.
struct Member {
  wire::ClusterNode node;  // node.number never changes. node.version is zero for a gRPC node.
  uint64_t host = 0;       // `host` caches host_id(node.host).
  // `state` comes from the node's latest report. `state.load` is valid only if its `known` flag is
  // set.
  wire::NodeState state;
  Nanos reported_at = 0;
  // The master handled the node's latest message at this time. Unlike `reported_at`, it is exact.
  Nanos answered_at = 0;
  // Until this time, the index lists every block that the node may serve (named_put_relay.h).
  Nanos indexed_until = 0;
  bool lacks_dates = false;  // The node's queue of dates has overflowed (named_put_relay.h).
  // `lost` is true once the node has been unresponsive long enough to trigger re-replication.
  bool lost = false;
  Nanos slow_until = 0, restarts_until = 0;
  // This is the version number of the node's list of revoked tokens. It is nullopt for nodes older
  // than wire version 3, which have no such list.
  std::optional<uint64_t> revocations_seen;
  PolicyKind policy = PolicyKind::kLru;
  bool follows_plan = false;
  int64_t gain_ppm = 0;
  // This is the node's kvstore release. It is empty for nodes older than wire version 5.
  std::string release;
  uint32_t disks_full = 0;
  wire::NodeHealth health;
  uint64_t updates_seen = 0;  // This is Report::updates_seen of the node's latest report.
  bool has_stopped = false;   // It is true once the node has announced its end.
  // This process has taken the place of one that ended unannounced. The master noticed it at this time.
  std::optional<Nanos> crash_seen_at;

  MemberStripes stripes;
  MemberRecord record;
  MemberCopies copies;
  MemberOrders orders;
  MemberUsage usage;
  MemberHints hints;

  // Returns whether the leader has begun, or is about to begin, to count or copy this node's blocks.
  bool has_copy_work(Nanos now) const {
    return copies.scan.pass != MemberCopies::Pass::kNone || copies.scan_due <= now ||
           !copies.queue.blocks.empty() || orders.keys_out > 0;
  }
  bool drains() const { return copies.drain.number != 0; }
  bool is_source() const { return copies.known && !node.suspect && !copies.restarts; }
  bool is_destination() const { return is_source() && !drains(); }
  bool counts_as_replica() const { return !lost && !drains(); }
};

using MemberTable = std::map<NodeNumber, std::shared_ptr<Member>>;

}  // namespace kvstore
