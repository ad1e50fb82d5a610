// The wire: what clients and nodes say to a master (docs/wire.md): where blocks are, who is in, and
// what a node holds.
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
inline constexpr uint32_t kReportKeysMax = kBatchBlocksMax;  // of one stripe, in one message
inline constexpr uint32_t kEvictionRecordsMax = 1 << 20;

// What a node counts, for whoever looks at a cluster.
struct NodeCounts {
  uint64_t used_bytes = 0;
  uint64_t blocks = 0;
  uint64_t requested = 0;  // blocks, since its start
  uint64_t hits = 0;
  uint64_t disk_bytes = 0;  // of blocks in its SSD tier
  uint64_t disk_id = 0;     // of that tier, the same after a restart; 0: it has none
  bool disk_on = false;
  void fields(auto& c) { c(used_bytes)(blocks)(requested)(hits)(disk_bytes)(disk_id)(disk_on); }
};

struct ClusterNode {
  uint32_t number = 0;  // of this life; never used again for another
  uint64_t epoch = 0;
  std::string address;
  std::string host;  // its machine
  uint64_t capacity_bytes = 0;
  bool suspect = false;  // silent for a while: read last
  NodeCounts counts;
  void fields(auto& c) {
    c(number)(epoch)(address, 1024)(host, 1024)(capacity_bytes)(suspect)(counts);
  }
  std::vector<std::string> paths{};  // as in Welcome
  void fields3(auto& c) { c.list(paths, kPathsMax, 4, kAddressBytesMax); }
  uint16_t version = 0;  // of the wire that it speaks; zero: unknown
  bool keeps = false;    // Blocks may outlive its process, on a disk or in a kept pool.
  void fields4(auto& c) { c(version)(keeps); }
  bool fenced = false;  // The node may have missed removals, so clients must not read from it.
};

// ---- where it is -------------------------------------------------------------------------------

struct Locate {
  static constexpr Type kType = Type::kLocate;
  std::vector<BlockKey> keys;
  bool run = true;           // up to the first that nobody holds
  bool counted = false;      // a match: how much is found is told to whoever looks
  uint64_t map_version = 0;  // of the nodes the caller knows
  void fields(auto& c) { c.list(keys)(run)(counted)(map_version); }
  bool wants_states = false;  // also if the nodes are the same
  void fields2(auto& c) { c(wants_states); }
  std::vector<uint32_t> slow{};  // the nodes that the caller avoids
  // Of a counted one: the tokens that a key stands for, and how far the other ranks' shards go.
  uint32_t block_tokens = 0, held_max = UINT32_MAX;
  std::vector<BlockKey>
      head{};  // of a counted one: the chain before `keys`, which is not asked for
  void fields3(auto& c) { c.list(slow, kNodesMax)(block_tokens)(held_max).list(head); }
  bool wants_membership = false;  // for a removal or an upsert
  // With groups it is a MatchGroups, whose `counted` stands in `run` too. `runs` answers only a
  // counted one: for the first group's blocks, in the shards of this rank and its first size.
  std::vector<Group> groups{};
  bool gaps = false;
  uint16_t rank = 0;
  std::vector<uint32_t> without{};  // the nodes that the caller cannot reach
  void fields4(auto& c) {
    c(wants_membership).list(groups, kGroupsMax, 44)(gaps)(rank).list(without, kNodesMax);
  }
};
struct HeldRun {
  uint32_t blocks = 0;
  std::vector<uint32_t> nodes;  // that hold each of them
  uint32_t on_disk = 0;         // the last so many of these do on a disk
  void fields(auto& c) { c(blocks).list(nodes, kNodesMax)(on_disk); }
};
// All keys that were asked for, or the leading run. `nodes`: all, where the caller's are old.
// `settled`: else the master has just started, or a node joined, and does not know everything yet.
struct Located {
  static constexpr Type kType = Type::kLocated;
  std::vector<HeldRun> runs;
  uint64_t map_version = 0;
  std::vector<ClusterNode> nodes;
  bool settled = true;
  void fields(auto& c) {
    c.list(runs, kBatchBlocksMax, 12)(map_version).list(nodes, kNodesMax, 78)(settled);
  }
  std::vector<NodeState> states{};  // of all nodes, or none
  bool behind = false;              // Another master hears more of the nodes.
  void fields2(auto& c) { c.list(states, kNodesMax, 91)(behind); }
  void fields3(auto& c) {
    for (NodeState& state : states) c(state.load.spare_bytes);
    for (ClusterNode& node : nodes) node.fields3(c);
  }
  uint64_t member_records = 0;  // a digest of the members, which all masters compute alike
  bool any_forgotten = false;   // Removals must be deferred for some.
  bool durable = false;         // The members are stored and read, and all speak wire 4.
  // The rest is set if the roster was wanted.
  Nanos complete_in = 0;  // So much longer may members be missing from `nodes`.
  std::vector<uint64_t>
      forgotten{};     // the epochs of members to defer this namespace's removals for
  bool quiet = false;  // No member can have a block that it does not show, or is about to get one.
  // These two are set if groups were asked for, and it is `settled`.
  std::vector<Writers> writers{};
  std::vector<uint32_t> holders{};  // of the blocks that have a writer
  uint32_t hits = 0;                // that the master has counted for this question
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
  uint64_t keys = 0;  // in the index
  uint64_t index_bytes = 0;
  uint64_t requested = 0;  // blocks, by matches through this master
  uint64_t hits = 0;
  void fields(auto& c) { c.list(nodes, kNodesMax, 78)(keys)(index_bytes)(requested)(hits); }
  std::vector<NodeState> states{};  // one a node
  void fields2(auto& c) { c.list(states, kNodesMax, 91); }
  std::vector<uint32_t> slow{};        // the nodes that clients have lately avoided
  std::vector<uint32_t> restarting{};  // the nodes that have kept their pools, and are not overdue
  uint64_t map_version =
      1;  // as in Located. It is even while nodes may still be joining a new master.
  void fields3(auto& c) {
    c.list(slow, kNodesMax).list(restarting, kNodesMax);
    for (ClusterNode& node : nodes) node.fields3(c);
    c(map_version);
  }
  std::vector<uint32_t> absent{};  // Removals go on without these nodes.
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

// The master stores it, and hands it to each of these members when it returns.
struct Defer {
  static constexpr Type kType = Type::kDefer;
  bool unpins = false;  // It ends the keys' pins that belong to no session, and removes nothing.
  std::vector<BlockKey> keys;
  std::vector<uint64_t> members;  // their epochs
  void fields(auto& c) { c(unpins).list(keys).list(members, kNodesMax); }
};
struct Deferred {
  static constexpr Type kType = Type::kDeferred;
  std::string error;            // It is empty if the removal is stored.
  uint64_t member_records = 0;  // as in Located, and read after that
  void fields(auto& c) { c(error)(member_records); }
};
// A deferred removal on its way to a member.
struct Missed {
  // From wire 5 on these stand for a digest. The node drops all its blocks, or all on its disks.
  static constexpr const char *kEverything = "everything", *kDisks = "disks";
  uint64_t name = 0;
  std::string digest;  // of the namespace
  bool unpins = false;
  bool all = false;  // It stands for too many to keep, and applies to all of the namespace's keys.
  std::vector<BlockKey> keys;
  void fields(auto& c) { c(name)(digest, 32)(unpins)(all).list(keys); }
};
inline constexpr uint32_t kMissedMax = 1 << 20, kStorageIdsMax = 512;

// ---- what a node says --------------------------------------------------------------------------

struct Join {
  static constexpr Type kType = Type::kJoin;
  ClusterNode self;
  void fields(auto& c) { c(self); }
  void fields3(auto& c) { self.fields3(c); }
  std::vector<uint64_t> storage{};  // the ids of its disks, and of its pool if that is kept
  void fields4(auto& c) { c.list(storage, kStorageIdsMax); }
  std::vector<DiskHistory> disks{};
  uint64_t membership_id =
      0;                  // This process was a member of that roster, and has been absent since.
  std::string release{};  // such as "0.5.0"
  void fields5(auto& c) { c.list(disks, kStorageIdsMax, 20)(membership_id)(release, 64); }
};
struct Joined {
  static constexpr Type kType = Type::kJoined;
  uint32_t node = 0;
  void fields(auto& c) { c(node); }
  std::vector<NamespaceVersion>
      namespaces{};  // as in Reported, but before the node reports a block
  void fields3(auto& c) { c.list(namespaces, kNamespacesMax, 8); }
  std::vector<std::string> paths{};  // the master's addresses, if it has several
  std::vector<Missed> missed{};      // It applies these before it reports a block.
  void fields4(auto& c) {
    c.list(paths, kPathsMax, 4, kAddressBytesMax).list(missed, kMissedMax, 18);
  }
  // With these, the node is not let in. They name its disks of which another copy has served since.
  std::vector<uint64_t> outdated{};
  std::string twin{};  // It is the address of a running member that has one of the node's disks.
  void fields5(auto& c) { c.list(outdated, kStorageIdsMax)(twin, kAddressBytesMax); }
};

// What has changed in one stripe of a node's table, in its order; or a piece of all it holds, from
// the one that begins to the one that ends.
struct StripeReport {
  uint32_t stripe = 0;
  bool begins = false;
  bool ends = false;
  StripeItems<BlockKey> keys;
  StripeItems<uint8_t> held;  // one a key: 1 it has come, 0 it has gone
  void fields(auto& c) { c(stripe)(begins)(ends).list(keys).list(held, kReportKeysMax); }
};
// What a node says of a pool that outlives its process.
struct Restart {
  int64_t away_for = 0;  // In its last report: the next process has so long to come with the pool.
  bool restoring = false;  // It has not reported all blocks of the last process yet.
  bool has_kept = false;   // It has taken over such blocks.
  void fields(auto& c) { c(away_for)(restoring)(has_kept); }
};
struct Report {
  static constexpr Type kType = Type::kReport;
  uint32_t node = 0;
  NodeCounts counts;
  bool leaves = false;  // its last
  std::vector<StripeReport> stripes;
  std::vector<NamespaceVersion> namespaces;  // new ones, and those that were cleared
  uint64_t updates_seen = 0;                 // what `Reported` said last
  void fields(auto& c) {
    c(node)(counts)(leaves).list(stripes, kStripes * 1024, 14);
    c.list(namespaces, kNamespacesMax, 8)(updates_seen);
  }
  NodeState state{};
  CopyDelta copies{};
  bool wants_quotas = false;
  std::vector<NamespaceUse> uses{};  // those that have changed
  void fields2(auto& c) { c(state)(copies)(wants_quotas).list(uses, kNamespacesMax, 60); }
  std::vector<Revocation> revocations{};  // all that the node knows, if they have changed
  uint64_t revocations_seen = 0;          // what `Reported` said last; these are in force
  std::vector<MasterMatches> matches{};   // of other masters
  Restart restart{};
  std::vector<EvictionRecord> eviction_records{};
  uint8_t policy = 0;
  // Of a node that takes eviction plans: its memory, and the mean size of its blocks. Else zero.
  uint64_t planned_bytes = 0, block_bytes = 0;
  std::vector<Prompt> prompts{};  // of standbys, for the leader
  void fields3(auto& c) {
    c.list(revocations, kTenantsMax, 8)(revocations_seen).list(matches, kRelayedMastersMax, 16);
    c(restart).list(eviction_records, kEvictionRecordsMax, 9)(policy);
    c(planned_bytes)(block_bytes)(state.load.spare_bytes);
    for (NamespaceUse& use : uses) c(use.dram_evictions)(use.ssd_evictions);
    c.list(prompts, kPromptKeysMax, 5);
  }
  std::vector<uint64_t> applied{};  // the names of missed removals that a restart cannot undo
  bool follows_plan = false;        // These two are as in the node's latest EvictionPlan.
  int64_t gain_ppm = 0;
  void fields4(auto& c) {
    c.list(applied, kMissedMax)(follows_plan)(gain_ppm);
    for (Prompt& prompt : prompts) prompt.fields4(c);
    copies.fields4(c);
    for (MasterMatches& of_master : matches) of_master.fields4(c);
  }
  std::vector<DiskHistory> disks{};  // Each has only its last run.
  bool stops = false;                // This is the process's last report, and it serves no more.
  uint64_t stale_mark = 0;           // The master is to store this mark (node/stale_mark.h).
  uint32_t disks_full = 0;           // The file systems of so many SSD folders have no room.
  void fields5(auto& c) {
    c.list(disks, kStorageIdsMax, 20)(stops)(stale_mark)(disks_full);
    for (MasterMatches& of_master : matches) of_master.fields5(c);
  }
};
struct Reported {
  static constexpr Type kType = Type::kReported;
  bool known = true;                         // false: join anew
  std::vector<NamespaceVersion> namespaces;  // whose older versions have been cleared elsewhere
  uint64_t updates_seen = 0;
  void fields(auto& c) { c(known).list(namespaces, kNamespacesMax, 8)(updates_seen); }
  CopyInstructions copies{};
  uint64_t term = 0;           // the latest that this master knows of
  bool leads = true;           // in that term
  bool knows_versions = true;  // Else it may have missed a clear.
  bool has_quotas = false;     // They were wanted, and are known.
  std::vector<Quota> quotas{};
  uint64_t capacity_bytes = 0;  // of all nodes
  void fields2(auto& c) {
    c(copies)(term)(leads)(knows_versions)(has_quotas)
        .list(quotas, kTenantsMax, 52)(capacity_bytes);
  }
  std::vector<Revocation> revocations{};  // all, unless the node has seen them
  uint64_t revocations_seen = 0;          // It is zero while this master does not know them.
  MasterMatches matches{};                // for the other masters
  EvictionPlan evictions{};
  std::vector<Prompt> prompts{};  // a standby's since its last reply
  void fields3(auto& c) {
    c.list(revocations, kTenantsMax, 8)(revocations_seen)(matches)(evictions);
    for (Order& order : copies.orders) c.list(order.paths, kPathsMax, 4, kAddressBytesMax);
    c.list(prompts, kPromptKeysMax, 5);
  }
  uint64_t member_records = 0;  // as in Located
  // The node is a stored member, and has now been sent every removal and clear that it has missed.
  bool recorded = false;
  std::vector<Missed> missed{};
  void fields4(auto& c) {
    c(member_records)(recorded).list(missed, kMissedMax, 18)(evictions.gain_ppm);
    for (Prompt& prompt : prompts) prompt.fields4(c);
    copies.fields4(c);
    matches.fields4(c);
  }
  uint64_t membership_id = 0;  // It is set once the node is a member of a durable roster.
  uint64_t stale_mark = 0;     // It is the report's, once that is stored.
  void fields5(auto& c) {
    c(membership_id)(stale_mark);
    matches.fields5(c);
  }
};

}  // namespace kvstore::wire
