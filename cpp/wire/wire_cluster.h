// Clients and nodes send these messages to a master to locate blocks, join the cluster and report
// what they hold (docs/wire.md).
#pragma once

#include <cstdint>
#include <string>
#include <vector>

#include "values/disk_history.h"
#include "values/types.h"
#include "wire/wire_chains.h"
#include "wire/wire_copies.h"
#include "wire/wire_eviction.h"
#include "wire/wire_messages.h"
#include "wire/wire_operators.h"
#include "wire/wire_tenants.h"

namespace kvstore::wire {

inline constexpr uint32_t kNodesMax = 1 << 16;
// One StripeReport carries at most this many keys.
inline constexpr uint32_t kReportKeysMax = kBatchBlocksMax;
inline constexpr uint32_t kEvictionRecordsMax = 1 << 20;

// NodeCounts holds the statistics that a node reports for monitoring.
struct NodeCounts {
  uint64_t used_bytes = 0;
  uint64_t blocks = 0;
  uint64_t requested = 0;  // This many blocks were looked up since the node started.
  uint64_t hits = 0;
  uint64_t disk_bytes = 0;  // The blocks on the SSD tier total this many bytes.
  uint64_t disk_id = 0;  // The SSD tier's id survives restarts. Zero means that there is no tier.
  bool disk_on = false;
  void fields(auto& c) { c(used_bytes)(blocks)(requested)(hits)(disk_bytes)(disk_id)(disk_on); }
};

struct ClusterNode {
  uint32_t number = 0;  // The master assigns this number when the node joins, and never reuses it.
  uint64_t epoch = 0;
  std::string address;
  std::string host;  // Nodes on the same machine have the same `host`.
  uint64_t capacity_bytes = 0;
  bool suspect = false;  // The node has not reported recently, so clients read from it last.
  NodeCounts counts;
  void fields(auto& c) {
    c(number)(epoch)(address, 1024)(host, 1024)(capacity_bytes)(suspect)(counts);
  }
  std::vector<std::string> paths{};  // A node with several addresses lists them here.
  void fields3(auto& c) { c.list(paths, kPathsMax, 4, kAddressBytesMax); }
  uint16_t version = 0;  // The node speaks this wire version. Zero means unknown.
  bool keeps = false;    // The node's blocks can survive a restart, on SSD or in a preserved pool.
  void fields4(auto& c) { c(version)(keeps); }
  bool fenced = false;  // The node may have missed removals, so clients must not read from it.
};

// ---- locating blocks ----------------------------------------------------------------------------

struct Locate {
  static constexpr Type kType = Type::kLocate;
  std::vector<BlockKey> keys;
  bool run = true;           // The lookup stops at the first key that no node holds.
  bool counted = false;      // The lookup is a prefix match, and counts in the hit statistics.
  uint64_t map_version = 0;  // The caller has this version of the node map.
  void fields(auto& c) { c.list(keys)(run)(counted)(map_version); }
  bool wants_states = false;  // The reply must include node states even if the map is unchanged.
  void fields2(auto& c) { c(wants_states); }
  std::vector<uint32_t> slow{};  // The caller avoids these nodes because they are slow.
  // The hit statistics count `block_tokens` tokens per key, and at most `held_max` hits, which is
  // the length of the prefix that all other ranks hold.
  uint32_t block_tokens = 0, held_max = UINT32_MAX;
  // A counted match also sends the skipped prefix before `keys`, which is not looked up.
  std::vector<BlockKey> head{};
  void fields3(auto& c) { c.list(slow, kNodesMax)(block_tokens)(held_max).list(head); }
  // The caller needs the full membership for a removal or an upsert.
  bool wants_membership = false;
  // If `groups` is set, the request acts as a MatchGroups, and `run` equals `counted`. The reply's
  // `runs` is then filled only for a counted match. It locates the first group's shards for `rank`
  // at the preferred tensor-parallel size.
  std::vector<Group> groups{};
  bool gaps = false;
  uint16_t rank = 0;
  std::vector<uint32_t> without{};  // The match ignores these nodes, which the caller cannot reach.
  void fields4(auto& c) {
    c(wants_membership).list(groups, kGroupsMax, 44)(gaps)(rank).list(without, kNodesMax);
  }
};
struct HeldRun {
  uint32_t blocks = 0;
  std::vector<uint32_t> nodes;  // Each of these nodes holds every block of the run.
  uint32_t on_disk = 0;         // The last `on_disk` entries of `nodes` hold the blocks on SSD.
  void fields(auto& c) { c(blocks).list(nodes, kNodesMax)(on_disk); }
};
// Located lists the holders of the requested keys, or of their cached prefix. `nodes` is filled
// only if the caller's node map is outdated. `settled` is false while the index is incomplete,
// because the master has just started or a node has just joined.
struct Located {
  static constexpr Type kType = Type::kLocated;
  std::vector<HeldRun> runs;
  uint64_t map_version = 0;
  std::vector<ClusterNode> nodes;
  bool settled = true;
  void fields(auto& c) {
    c.list(runs, kBatchBlocksMax, 12)(map_version).list(nodes, kNodesMax, 78)(settled);
  }
  std::vector<NodeState> states{};  // The list is either empty or covers all nodes.
  bool behind = false;              // Another master is in contact with more nodes than this one.
  void fields2(auto& c) { c.list(states, kNodesMax, 91)(behind); }
  void fields3(auto& c) {
    for (NodeState& state : states) c(state.load.spare_bytes);
    for (ClusterNode& node : nodes) node.fields3(c);
  }
  uint64_t member_records = 0;  // All masters with the same membership compute this same digest.
  // Some members are no longer listed, so removals must be deferred for them.
  bool any_forgotten = false;
  // The membership is persisted and has been loaded, and all members speak wire version 4 or later.
  bool durable = false;
  // `nodes` may be incomplete for this much longer. This field and the next two are set only if the
  // request had wants_membership.
  Nanos complete_in = 0;
  // Removals in this namespace must be deferred for the members with these epochs.
  std::vector<uint64_t> forgotten{};
  // `quiet` is true if lookups see every member's blocks, and no copy between nodes is pending.
  bool quiet = false;
  // `writers` and `holders` are set only if the request had KV groups and the index is complete.
  std::vector<Writers> writers{};
  std::vector<uint32_t> holders{};  // These nodes hold the blocks that the group match found.
  uint32_t hits = 0;                // The master counted this many hits for the request.
  void fields4(auto& c) {
    for (ClusterNode& node : nodes) node.fields4(c);
    c(member_records)(any_forgotten)(durable)(complete_in).list(forgotten, kNodesMax)(quiet);
    c.list(writers, kGroupsMax, 4).list(holders, kNodesMax)(hits);
  }
  bool stores_removals = false;  // The master stores removals durably for members that are down.
  void fields5(auto& c) {
    for (ClusterNode& node : nodes) c(node.fenced);
    c(stores_removals);
  }
};

using Nodes = Bare<Type::kNodes>;
struct NodesAre {
  static constexpr Type kType = Type::kNodesAre;
  std::vector<ClusterNode> nodes;
  uint64_t keys = 0;  // The master's index contains this many keys.
  uint64_t index_bytes = 0;
  uint64_t requested = 0;  // Prefix matches have asked for this many blocks.
  uint64_t hits = 0;
  void fields(auto& c) { c.list(nodes, kNodesMax, 78)(keys)(index_bytes)(requested)(hits); }
  std::vector<NodeState> states{};  // There is one entry per node.
  void fields2(auto& c) { c.list(states, kNodesMax, 91); }
  std::vector<uint32_t> slow{};  // Clients have recently avoided these nodes as slow.
  // These nodes are in a warm restart that has not timed out yet.
  std::vector<uint32_t> restarting{};
  // The node map's version is an even number while nodes may still be joining a new master.
  uint64_t map_version = 1;
  void fields3(auto& c) {
    c.list(slow, kNodesMax).list(restarting, kNodesMax);
    for (ClusterNode& node : nodes) node.fields3(c);
    c(map_version);
  }
  std::vector<uint32_t> absent{};  // Removals do not wait for these nodes.
  void fields5(auto& c) { c.list(absent, kNodesMax); }
};

// ---- namespaces --------------------------------------------------------------------------------

inline constexpr uint32_t kNamespacesMax = 1 << 20;

struct NamespaceVersion {
  std::string digest;
  uint32_t version = 0;
  void fields(auto& c) { c(digest, 32)(version); }
};

// ---- removals for members that are away (wire 4) -----------------------------------------------

// Defer asks the master to store a removal, and to deliver it to each listed member when it
// returns.
struct Defer {
  static constexpr Type kType = Type::kDefer;
  bool unpins = false;  // The request ends the keys' persistent pins instead of removing blocks.
  std::vector<BlockKey> keys;
  std::vector<uint64_t> members;  // Members are identified by their epochs.
  void fields(auto& c) { c(unpins).list(keys).list(members, kNodesMax); }
};
struct Deferred {
  static constexpr Type kType = Type::kDeferred;
  std::string error;  // The error is empty if the master has stored the removal.
  // The master computes this membership digest after storing the removal.
  uint64_t member_records = 0;
  void fields(auto& c) { c(error)(member_records); }
};
// Missed delivers a removal to a member that was away when it happened.
struct Missed {
  // Since wire version 5, `digest` may be one of these words. The node then drops all its blocks,
  // or all blocks on its disks.
  static constexpr const char *kEverything = "everything", *kDisks = "disks";
  uint64_t name = 0;
  std::string digest;  // The digest identifies the namespace.
  bool unpins = false;
  // The removal covers the whole namespace, because there were too many keys to store.
  bool all = false;
  std::vector<BlockKey> keys;
  void fields(auto& c) { c(name)(digest, 32)(unpins)(all).list(keys); }
};
inline constexpr uint32_t kMissedMax = 1 << 20, kStorageIdsMax = 512;

// ---- node reports -------------------------------------------------------------------------------

struct Join {
  static constexpr Type kType = Type::kJoin;
  ClusterNode self;
  void fields(auto& c) { c(self); }
  void fields3(auto& c) { self.fields3(c); }
  std::vector<uint64_t> storage{};  // These ids identify the node's disks and preserved pool.
  void fields4(auto& c) { c.list(storage, kStorageIdsMax); }
  std::vector<DiskHistory> disks{};
  // A node that rejoins after an absence sends the id of the stored membership it belonged to.
  uint64_t membership_id = 0;
  std::string release{};  // The node runs this kvstore release, such as "0.5.0".
  void fields5(auto& c) { c.list(disks, kStorageIdsMax, 20)(membership_id)(release, 64); }
};
struct Joined {
  static constexpr Type kType = Type::kJoined;
  uint32_t node = 0;
  void fields(auto& c) { c(node); }
  // The namespace versions let the node apply missed clears before it reports any block.
  std::vector<NamespaceVersion> namespaces{};
  void fields3(auto& c) { c.list(namespaces, kNamespacesMax, 8); }
  std::vector<std::string> paths{};  // A master with several addresses lists them here.
  std::vector<Missed> missed{};      // The node applies these removals before it reports any block.
  void fields4(auto& c) {
    c.list(paths, kPathsMax, 4, kAddressBytesMax).list(missed, kMissedMax, 18);
  }
  // These disks of the node are stale, because another copy of them has been in service since. The
  // join is refused if `outdated` or `twin` is set.
  std::vector<uint64_t> outdated{};
  // A running member at this address has a disk with the same id as one of the node's.
  std::string twin{};
  void fields5(auto& c) { c.list(outdated, kStorageIdsMax)(twin, kAddressBytesMax); }
};

// A StripeReport lists the changes to one stripe of a node's block table, in order. A resync
// instead sends the stripe's full contents in several reports, with `begins` set on the first and
// `ends` on the last.
struct StripeReport {
  uint32_t stripe = 0;
  bool begins = false;
  bool ends = false;
  StripeItems<BlockKey> keys;
  StripeItems<uint8_t> held;  // Each entry is that key's TierKind: 0 gone, 1 DRAM or 2 SSD.
  void fields(auto& c) { c(stripe)(begins)(ends).list(keys).list(held, kReportKeysMax); }
};
// Restart describes the progress of a warm restart, in which a node's pool outlives its process.
struct Restart {
  // A node's final report sets how many nanoseconds the next process has to return with the pool.
  int64_t away_for = 0;
  bool restoring = false;  // The node has not yet reported all blocks of the previous process.
  bool has_kept = false;   // The node has taken over blocks from the previous process.
  void fields(auto& c) { c(away_for)(restoring)(has_kept); }
};
struct Report {
  static constexpr Type kType = Type::kReport;
  uint32_t node = 0;
  NodeCounts counts;
  bool leaves = false;  // The node is leaving, and sends no further report.
  std::vector<StripeReport> stripes;
  std::vector<NamespaceVersion> namespaces;  // Only new and cleared namespaces are listed.
  uint64_t updates_seen = 0;                 // The node echoes this value from the last Reported.
  void fields(auto& c) {
    c(node)(counts)(leaves).list(stripes, kStripes * 1024, 14);
    c.list(namespaces, kNamespacesMax, 8)(updates_seen);
  }
  NodeState state{};
  CopyDelta copies{};
  bool wants_quotas = false;
  std::vector<NamespaceUse> uses{};  // Only namespaces whose usage has changed are listed.
  void fields2(auto& c) { c(state)(copies)(wants_quotas).list(uses, kNamespacesMax, 60); }
  // The node sends all its token revocations whenever any of them has changed.
  std::vector<Revocation> revocations{};
  // The node echoes this value from Reported once it enforces those revocations.
  uint64_t revocations_seen = 0;
  std::vector<MasterMatches> matches{};  // The node relays these hit statistics from other masters.
  Restart restart{};
  std::vector<EvictionRecord> eviction_records{};
  uint8_t policy = 0;
  // A node that accepts eviction plans reports its capacity and mean block size. Others send zeros.
  uint64_t planned_bytes = 0, block_bytes = 0;
  // The node relays these prompts from standby masters to the leader.
  std::vector<Prompt> prompts{};
  void fields3(auto& c) {
    c.list(revocations, kTenantsMax, 8)(revocations_seen).list(matches, kRelayedMastersMax, 16);
    c(restart).list(eviction_records, kEvictionRecordsMax, 9)(policy);
    c(planned_bytes)(block_bytes)(state.load.spare_bytes);
    for (NamespaceUse& use : uses) c(use.dram_evictions)(use.ssd_evictions);
    c.list(prompts, kPromptKeysMax, 5);
  }
  // The node acknowledges these missed removals (Missed::name) once a restart cannot undo them.
  std::vector<uint64_t> applied{};
  // `follows_plan` and `gain_ppm` repeat `is_active` and `gain_ppm` of the node's latest
  // EvictionPlan.
  bool follows_plan = false;
  int64_t gain_ppm = 0;
  void fields4(auto& c) {
    c.list(applied, kMissedMax)(follows_plan)(gain_ppm);
    for (Prompt& prompt : prompts) prompt.fields4(c);
    copies.fields4(c);
    for (MasterMatches& of_master : matches) of_master.fields4(c);
  }
  std::vector<DiskHistory> disks{};  // Each disk's history is cut to its latest entry.
  bool stops = false;  // The process has stopped serving, and this is its final report.
  // A node whose journal cannot record removals asks the master to store this mark, which makes the
  // node empty its disks after a restart (node/stale_mark.h).
  uint64_t stale_mark = 0;
  uint32_t disks_full = 0;  // This many SSD folders are on a full file system.
  void fields5(auto& c) {
    c.list(disks, kStorageIdsMax, 20)(stops)(stale_mark)(disks_full);
    for (MasterMatches& of_master : matches) of_master.fields5(c);
  }
};
struct Reported {
  static constexpr Type kType = Type::kReported;
  bool known = true;  // If the master does not know the node, the node must join again.
  // These namespaces were cleared elsewhere, so the node must drop their older versions.
  std::vector<NamespaceVersion> namespaces;
  uint64_t updates_seen = 0;
  void fields(auto& c) { c(known).list(namespaces, kNamespacesMax, 8)(updates_seen); }
  CopyInstructions copies{};
  uint64_t term = 0;  // This is the latest leadership term that the master knows.
  bool leads = true;  // The master is the leader in `term`.
  // The master's namespace versions are current, so it cannot have missed a clear.
  bool knows_versions = true;
  bool has_quotas = false;  // The node asked for the quotas, and the master knows them.
  std::vector<Quota> quotas{};
  uint64_t capacity_bytes = 0;  // The capacity is the sum over all nodes.
  void fields2(auto& c) {
    c(copies)(term)(leads)(knows_versions)(has_quotas)
        .list(quotas, kTenantsMax, 52)(capacity_bytes);
  }
  // The master sends all token revocations, unless the node has already seen them.
  std::vector<Revocation> revocations{};
  // This version number of the revocation list is zero until the master has loaded the list.
  uint64_t revocations_seen = 0;
  MasterMatches matches{};  // The node relays these hit statistics to the other masters.
  EvictionPlan evictions{};
  // A standby master sends the prompts matched since its last reply, for the node to relay to the
  // leader.
  std::vector<Prompt> prompts{};
  void fields3(auto& c) {
    c.list(revocations, kTenantsMax, 8)(revocations_seen)(matches)(evictions);
    for (Order& order : copies.orders) c.list(order.paths, kPathsMax, 4, kAddressBytesMax);
    c.list(prompts, kPromptKeysMax, 5);
  }
  uint64_t member_records = 0;  // This is the same membership digest as in Located.
  // The node is a stored member, and has now been sent every removal and clear that it has missed.
  bool recorded = false;
  std::vector<Missed> missed{};
  void fields4(auto& c) {
    c(member_records)(recorded).list(missed, kMissedMax, 18)(evictions.gain_ppm);
    for (Prompt& prompt : prompts) prompt.fields4(c);
    copies.fields4(c);
    matches.fields4(c);
  }
  uint64_t membership_id = 0;  // The id is set once the node is part of a persisted membership.
  uint64_t stale_mark = 0;     // The master echoes the report's stale mark once it has stored it.
  void fields5(auto& c) {
    c(membership_id)(stale_mark);
    matches.fields5(c);
  }
};

}  // namespace kvstore::wire
