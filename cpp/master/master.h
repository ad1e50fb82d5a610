// A master: its parts, wired together. This is the folder's entry point.
//   members.h           the one table of members; member.h has a row
//   member_records.h            the members as they are stored; member_registry.h keeps both in step
//   index.h             which members hold a key; index_feed.h fills it from their reports
//   copy_scheduler.h      repair, drains and other copies between nodes
//   eviction_planner.h  the adaptive policy for a cluster
//   tenancy.h           what tenants use, and their quotas
//   namespaces.h        the namespaces' versions
//   complaints.h        what clients say about nodes
//   leadership.h        whether this master leads
//   service.h           the wire's messages as calls of this class
// Python (kvstore/master/) adds gRPC, etcd, the status page and the flags.
//
// Threads: any. It has no socket, and only the curve of hit ratios has a thread. `now` is an argument.
#pragma once

#include "hit_stats/hit_stats.h"
#include "master/calls.h"
#include "master/complaints.h"
#include "master/copy_scheduler.h"
#include "master/eviction_planner.h"
#include "master/holdings.h"
#include "master/index_feed.h"
#include "master/leadership.h"
#include "master/member_registry.h"
#include "master/members.h"
#include "master/namespaces.h"
#include "master/other_masters.h"
#include "master/tenancy.h"
#include "wire/revocations.h"

namespace kvstore {

// A copy of what the table has of one member.
struct MemberStatus {
  wire::ClusterNode node;
  wire::NodeState state;
  Nanos reported_at = 0;
  bool slow = false;  // as the clients of any master find it
  bool restarting = false;
  std::optional<uint64_t> revocations_seen;
  bool absent = false, can_be_owed = false;  // These are as in Enrolment.
  std::string release{};
  uint32_t disks_full = 0;
};

class Master {
 public:
  Master(uint64_t seed, const SilenceLimits& limits, Nanos now);
  ~Master() { hit_stats.curve.stop(); }

  // ---- members
  struct Joined {
    wire::Joined reply;
    uint64_t join = 0;  // It names this join among the member's.
  };
  // Returns nothing if it must be asked again later. The member counts as running while `connection` lives.
  std::optional<Joined> join(const wire::Join& join, Nanos now,
                             std::weak_ptr<const void> connection = {});
  void set_paths(std::vector<std::string> paths);  // as in wire::Joined
  void forget(NodeNumber number);                  // with all that it has reported
  // It notices silence and sweeps the index, and returns the members that it has struck off.
  std::vector<wire::ClusterNode> tick(Nanos now);
  std::vector<MemberStatus> members(Nanos now) const;
  uint64_t member_changes() const { return members_.changes(); }
  // It is another after each change that clients should learn of, and odd while settled().
  uint64_t map_version(Nanos now) const;
  // It knows what every node holds: all have had the time to join, and have reported everything.
  bool settled(Nanos now) const { return leadership.settled(now) && has_all_reports(); }
  bool has_all_reports() const { return members_.all_reported(); }
  void note_slow(std::span<const NodeNumber> nodes, Nanos now);
  void note_complaints(wire::Complaints said, Nanos now);
  void describe_membership(const std::string& digest, wire::Located* located,
                           Nanos now) const;  // for a removal or an upsert
  // Where a client on this host would put a chain with this first new key.
  std::vector<NodeNumber> place(const BlockKey& key, size_t replicas, const std::string& host,
                                Nanos now) const;

  // ---- reports
  wire::Reported on_report(const wire::Report& report, std::span<const StripeDelta> deltas,
                           uint16_t version, uint64_t join, Nanos now);
  // A node that uses gRPC reports by these two.
  bool on_counts(NodeNumber number, const wire::NodeCounts& counts, Nanos now);
  IndexFeed::Applied on_stripes(NodeNumber number, std::span<const StripeDelta> deltas);

  // ---- the rest
  // A client's namespace does not end while it keeps the result.
  Tenancy::Handle open_namespace(const std::string& digest, const std::string& record);
  wire::Replicating replicate(const wire::Replicate& request, Nanos now);
  void set_leadership(uint64_t term, Nanos leads_until, Nanos knows_versions_until, Nanos now);
  std::shared_ptr<Follower> follow() { return feed_.follow(); }
  // Of all masters, unless `own`. With a tenant it may leave out the others'.
  wire::HitStatsReply read_hit_stats(bool own, Nanos now, const std::string& tenant = {}) const;
  OtherMasters::Counts matched_in_cluster(Nanos now) const;
  OtherMasters::Counts matched_here() const;

  // The parts that have a lock of their own.
  Index index;
  MemberRegistry registry{members_};
  Leadership leadership;
  Namespaces namespaces;
  Tenancy tenancy;
  EvictionPlanner evictions{index, tenancy};
  EvictionRecords eviction_records;
  ClusterHoldings holdings{index, tenancy, members_};
  HitStats hit_stats{holdings, eviction_records, true};
  Calls calls;
  OtherMasters other_masters;
  ClientComplaints complaints;
  const std::shared_ptr<Revocations> revocations = std::make_shared<Revocations>();

 private:
  // REQUIRES (both): the members' lock is held.
  void on_event(Member& member, Members::Event event);
  void update(Member& member, const wire::Report& report, uint16_t version, Nanos now);
  void note_eviction_records(const wire::Report& report, std::span<const StripeDelta> deltas,
                             uint16_t version, Nanos now);
  void relay(const wire::Report& report, uint16_t version, wire::Reported* reply, Nanos now);

  const uint64_t name_ = random_id().high | 1;  // among masters; it is another after each start
  Members members_;
  std::vector<std::string> paths_;  // The members' lock guards it.
  IndexFeed feed_{index};
  CopyScheduler copies_{index, members_};
};

}  // namespace kvstore
