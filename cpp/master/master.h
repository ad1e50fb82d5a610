// Master wires together the parts of a cluster's master. Start reading this folder here.
//   members.h           the table of member nodes; member.h defines a row
//   member_records.h    the stored membership; member_registry.h syncs it with the table
//   index.h             which members hold a key; index_feed.h fills it from their reports
//   copy_scheduler.h    repair, drains and other copies between nodes
//   named_put_relay.h   one value for a name that was put on two nodes
//   eviction_planner.h  the adaptive eviction policy for a cluster
//   tenancy.h           the tenants' usage and quotas
//   namespaces.h        the namespaces' versions
//   leadership.h        whether this master leads
//   service.h           the mapping from wire messages to calls of this class
// Python (kvstore/master/) adds gRPC, etcd, the status page and the flags.
//
// All methods are thread-safe, and callers pass in the current time. The class owns no socket. It
// starts one thread, which computes the hit-ratio curve.
#pragma once

#include "hit_stats/complaints.h"
#include "hit_stats/hit_stats.h"
#include "master/calls.h"
#include "master/copy_scheduler.h"
#include "master/eviction_planner.h"
#include "master/holdings.h"
#include "master/index_feed.h"
#include "master/leadership.h"
#include "master/member_registry.h"
#include "master/members.h"
#include "master/named_put_relay.h"
#include "master/namespaces.h"
#include "master/other_masters.h"
#include "master/tenancy.h"
#include "wire/revocations.h"

namespace kvstore {

// MemberStatus is a snapshot of one member, which can be used without the members' lock.
struct MemberStatus {
  wire::ClusterNode node;
  wire::NodeState state;
  Nanos reported_at = 0;
  // This flag is true if any client has recently reported the node as slow.
  bool slow = false;
  bool restarting = false;
  std::optional<uint64_t> revocations_seen;
  // `absent` is true if the node is marked as offline. `can_be_owed` is true if the master can save
  // the remove requests that the node misses while offline.
  bool absent = false, can_be_owed = false;
  std::string release{};
  uint32_t disks_full = 0;
  bool has_copy_work = false;
  wire::NodeHealth health{};
  // `restoring` is true until the master has heard of all blocks that the node has kept.
  bool restoring = false;
  std::optional<Nanos> crash_seen_at{};
};

class Master {
 public:
  Master(uint64_t seed, const SilenceLimits& limits, Nanos now);
  ~Master() { hit_stats.curve.stop(); }

  // ---- members
  struct Joined {
    wire::Joined reply;
    uint64_t join = 0;  // This sequence number increases each time the same node joins again.
  };
  // Handles a node's request to join. Returns nullopt if the caller must retry later. `connection`
  // must expire when the node disconnects.
  std::optional<Joined> join(const wire::Join& join, Nanos now,
                             std::weak_ptr<const void> connection = {});
  // Sets this master's addresses. Nodes receive them when they join, and use them for failover.
  void set_paths(std::vector<std::string> paths);
  void forget(NodeNumber number);  // Removes a member and all blocks that it has reported.
  // Detects nodes that have stopped reporting, and removes stale index entries. Returns the nodes
  // that have timed out and been removed from the cluster.
  std::vector<wire::ClusterNode> tick(Nanos now);
  std::vector<MemberStatus> members(Nanos now) const;
  uint64_t member_changes() const { return members_.changes(); }
  // Returns the version of the node list. Clients fetch the list again when the version changes.
  // The version's lowest bit is a flag, which is set if the master's index is complete.
  uint64_t map_version(Nanos now) const;
  // Returns true if the index is complete: all nodes have had time to join, and have reported all
  // their blocks.
  bool settled(Nanos now) const { return leadership.settled(now) && has_all_reports(); }
  bool has_all_reports() const { return members_.all_reported(); }
  void note_slow(std::span<const NodeNumber> nodes, Nanos now);
  void note_complaints(wire::Complaints said, Nanos now);
  // Tells a client whether the node list is complete, and which nodes are offline. A client must
  // know every node before it can remove or overwrite a block.
  void describe_membership(const std::string& digest, wire::Located* located, Nanos now) const;
  // Predicts which nodes a client will choose for storing a prompt. `host` is the client's host,
  // and `key` is the prompt's first uncached block.
  std::vector<NodeNumber> place(const BlockKey& key, size_t replicas, const std::string& host,
                                Nanos now) const;

  // ---- reports
  wire::Reported on_report(const wire::Report& report, std::span<const StripeDelta> deltas,
                           uint16_t version, uint64_t join, Nanos now);
  // The next two methods handle reports from nodes that connect over gRPC.
  bool on_counts(NodeNumber number, const wire::NodeCounts& counts, Nanos now);
  IndexFeed::Applied on_stripes(NodeNumber number, std::span<const StripeDelta> deltas);

  // ---- the rest
  // Registers a client's namespace, which does not expire while the returned handle is held.
  Tenancy::Handle open_namespace(const std::string& digest, const std::string& record);
  // Tells each node that reports to end the namespace's timed pins. The order is not repeated.
  void end_timed_pins(const std::string& digest);
  wire::Replicating replicate(const wire::Replicate& request, Nanos now);
  void set_leadership(uint64_t term, Nanos leads_until, Nanos knows_versions_until, Nanos now);
  std::shared_ptr<Follower> follow() { return feed_.follow(); }
  // Returns the cache-hit statistics of all masters, or only of this master if `own` is true. The
  // result may include tenants other than `tenant`, so the caller must filter it.
  wire::HitStatsReply read_hit_stats(bool own, Nanos now, const std::string& tenant = {}) const;
  OtherMasters::Counts matched_in_cluster(Nanos now) const;
  OtherMasters::Counts matched_here() const;

  // The components below do their own locking.
  Index index;
  MemberRegistry registry{members_};
  Leadership leadership;
  Namespaces namespaces;
  Tenancy tenancy;
  EvictionPlanner evictions{index, tenancy};
  EvictionRecords eviction_records;
  ClusterHoldings holdings{index, tenancy, namespaces, members_};
  HitStats hit_stats{holdings, eviction_records, true};
  Calls calls;
  OtherMasters other_masters;
  ClientComplaints complaints;
  const std::shared_ptr<Revocations> revocations = std::make_shared<Revocations>();

 private:
  // REQUIRES: Members::lock() is held for on_event() and update().
  void on_event(Member& member, Members::Event event);
  void update(Member& member, const wire::Report& report, uint16_t version, Nanos now);
  void note_eviction_records(const wire::Report& report, std::span<const StripeDelta> deltas,
                             uint16_t version, Nanos now);
  void relay(const wire::Report& report, uint16_t version, wire::Reported* reply, Nanos now);

  // This random id distinguishes the process from other masters, and from its own earlier runs.
  const uint64_t name_ = random_id().high | 1;
  Members members_;
  std::vector<std::string> paths_;  // Members::lock() guards this field.
  IndexFeed feed_{index};
  CopyScheduler copies_{index, members_};
  NamedPutRelay named_puts_{index, members_, registry};
};

}  // namespace kvstore
