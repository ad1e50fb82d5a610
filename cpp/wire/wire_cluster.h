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
  uint64_t requested = 0;  // `requested` is the number of blocks looked up since the node started.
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
  // If true, the node has not reported recently, so clients prefer other replicas.
  bool suspect = false;
  NodeCounts counts;
  void fields(auto& c) {
    c(number)(epoch)(address, 1024)(host, 1024)(capacity_bytes)(suspect)(counts);
  }
  std::vector<std::string> paths{};  // A node with several addresses lists them here.
  void fields3(auto& c) { c.list(paths, kPathsMax, 4, kAddressBytesMax); }
  uint16_t version = 0;  // The node speaks this wire version. Zero means unknown.
  // If true, the node's blocks can survive a restart, for example on SSD.
  bool keeps = false;
  void fields4(auto& c) { c(version)(keeps); }
  // If true, clients must not read from this node, because it may have missed requests to remove
  // blocks.
  bool fenced = false;
};

// ---- locating blocks ----------------------------------------------------------------------------

struct Locate {
  static constexpr Type kType = Type::kLocate;
  std::vector<BlockKey> keys;
  bool run = true;           // If true, the lookup stops at the first missing block.
  bool counted = false;      // If true, the lookup counts as a prefix match in the hit statistics.
  uint64_t map_version = 0;  // This is the version of the node list that the client has cached.
  void fields(auto& c) { c.list(keys)(run)(counted)(map_version); }
  // If true, the reply includes each node's NodeState even if the client's node list is up to date.
  bool wants_states = false;
  void fields2(auto& c) { c(wants_states); }
  std::vector<uint32_t> slow{};  // The caller avoids these nodes because they are slow.
  // These fields are used only for the hit statistics. `block_tokens` is the number of tokens per
  // block. At most `held_max` blocks count as hits, because a block is useless if another rank
  // lacks it.
  uint32_t block_tokens = 0, held_max = UINT32_MAX;
  // `head` holds the prompt's leading keys, which the client does not need looked up. They let the
  // eviction policy see the whole prompt, and are sent only if the `counted` flag is set.
  std::vector<BlockKey> head{};
  void fields3(auto& c) { c.list(slow, kNodesMax)(block_tokens)(held_max).list(head); }
  // The client asks for the complete list of the cluster's nodes, because it is about to remove or
  // overwrite blocks on all of them.
  bool wants_membership = false;
  // `groups` lists the KV cache groups to match, as in a MatchGroups request. A request with groups
  // must set both the `run` and `counted` flags, or neither.
  std::vector<Group> groups{};
  bool gaps = false;
  // `rank` is the caller's tensor-parallel rank. If `groups` is set, the reply says where this
  // rank's blocks of the first KV group are stored.
  uint16_t rank = 0;
  std::vector<uint32_t> without{};  // The match ignores these nodes, which the caller cannot reach.
  void fields4(auto& c) {
    c(wants_membership).list(groups, kGroupsMax, 44)(gaps)(rank).list(without, kNodesMax);
  }
};
struct HeldRun {
  uint32_t blocks = 0;
  // `nodes` lists the nodes that hold this whole range of blocks.
  std::vector<uint32_t> nodes;
  uint32_t on_disk = 0;  // The last `on_disk` entries of `nodes` hold the blocks on SSD.
  void fields(auto& c) { c(blocks).list(nodes, kNodesMax)(on_disk); }
};
// The `Located` reply says which nodes hold the requested blocks. It includes the cluster's node
// list if the client's copy is outdated.
struct Located {
  static constexpr Type kType = Type::kLocated;
  std::vector<HeldRun> runs;
  uint64_t map_version = 0;
  std::vector<ClusterNode> nodes;
  // If false, the master's index is still incomplete, because the master has just started or a node
  // has just joined.
  bool settled = true;
  void fields(auto& c) {
    c.list(runs, kBatchBlocksMax, 12)(map_version).list(nodes, kNodesMax, 78)(settled);
  }
  std::vector<NodeState> states{};  // `states` has one entry per node, or is empty.
  bool behind = false;  // If true, another master can reach more nodes than this master can.
  void fields2(auto& c) { c.list(states, kNodesMax, 91)(behind); }
  void fields3(auto& c) {
    for (NodeState& state : states) c(state.load.spare_bytes);
    for (ClusterNode& node : nodes) node.fields3(c);
  }
  // This is a hash of the cluster's membership. Masters that agree on the membership send the same
  // value.
  uint64_t member_records = 0;
  // If true, some nodes are down but may return with their blocks. A client that removes blocks
  // must then also send a Defer request, so that those nodes remove them later.
  bool any_forgotten = false;
  // If true, clients can rely on the node list, because the master has loaded it from persistent
  // storage. This also requires wire version 4 or later on all nodes.
  bool durable = false;
  // The next three fields are set only if the request had the wants_membership flag.
  //
  // `complete_in` is the time left for nodes to join this master. Until it is zero, the node list
  // may be incomplete.
  Nanos complete_in = 0;
  // This field lists the ids (epochs) of nodes that are down but may return with blocks of this
  // namespace.
  std::vector<uint64_t> forgotten{};
  // If true, the client can trust a miss, because the master sees every node's blocks and no block
  // is in transit between nodes.
  bool quiet = false;
  // The next two fields hold the result of a prefix match across KV groups. They are empty while
  // the master's index is incomplete.
  std::vector<Writers> writers{};
  std::vector<uint32_t> holders{};  // `holders` lists the nodes that hold the matched blocks.
  uint32_t hits = 0;                // The master counted this many hits for the request.
  void fields4(auto& c) {
    for (ClusterNode& node : nodes) node.fields4(c);
    c(member_records)(any_forgotten)(durable)(complete_in).list(forgotten, kNodesMax)(quiet);
    c.list(writers, kGroupsMax, 4).list(holders, kNodesMax)(hits);
  }
  // If true, the master persists the block removals that a node misses while it is down, and
  // replays them when the node rejoins.
  bool stores_removals = false;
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
  // These nodes are restarting with their DRAM pool preserved, and the master still expects them
  // back.
  std::vector<uint32_t> restarting{};
  // `map_version` is the version of the node list. An even number means that the list may be
  // incomplete, as when the master has just started.
  uint64_t map_version = 1;
  void fields3(auto& c) {
    c.list(slow, kNodesMax).list(restarting, kNodesMax);
    for (ClusterNode& node : nodes) node.fields3(c);
    c(map_version);
  }
  // This field lists the nodes that are marked as down. Requests to remove blocks do not wait for
  // them.
  std::vector<uint32_t> absent{};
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

// A `Defer` request asks the master to persist a block removal on behalf of nodes that are down.
// Each listed node receives the removal when it rejoins.
struct Defer {
  static constexpr Type kType = Type::kDefer;
  // If true, the blocks are not removed, and only their persistent pins are released.
  bool unpins = false;
  std::vector<BlockKey> keys;
  // Each node is identified by its epoch, the random id that it picks at startup.
  std::vector<uint64_t> members;
  void fields(auto& c) { c(unpins).list(keys).list(members, kNodesMax); }
};
struct Deferred {
  static constexpr Type kType = Type::kDeferred;
  std::string error;  // The error is empty if the master has persisted the deferred block removal.
  // This is a hash of the cluster's current node list. If the list changed during a block removal,
  // the client may have missed a node, so it repeats the removal.
  uint64_t member_records = 0;
  void fields(auto& c) { c(error)(member_records); }
};
// A `Missed` entry tells a rejoining node which blocks were removed while it was down.
struct Missed {
  // These are special values of `digest` (since wire version 5). kEverything tells the node to drop
  // all its blocks. kDisks tells it to drop only the blocks on SSD.
  static constexpr const char *kEverything = "everything", *kDisks = "disks";
  uint64_t name = 0;
  std::string digest;  // The digest identifies the namespace.
  bool unpins = false;
  // If true, the node must drop the whole namespace, because more blocks were removed than the
  // master could record.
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
  // These ids identify the storage that survives a restart of the node: its disks, and its DRAM
  // pool if that is preserved.
  std::vector<uint64_t> storage{};
  void fields4(auto& c) { c.list(storage, kStorageIdsMax); }
  std::vector<DiskHistory> disks{};
  // The masters keep a persistent list of the cluster's nodes. `membership_id` is the id of the
  // list that this node last belonged to.
  uint64_t membership_id = 0;
  std::string release{};  // The node runs this kvstore release, such as "0.5.0".
  void fields5(auto& c) { c.list(disks, kStorageIdsMax, 20)(membership_id)(release, 64); }
};
struct Joined {
  static constexpr Type kType = Type::kJoined;
  uint32_t node = 0;
  void fields(auto& c) { c(node); }
  // `namespaces` holds the current version of each namespace. The joining node drops blocks of
  // older versions, because they have been invalidated.
  std::vector<NamespaceVersion> namespaces{};
  void fields3(auto& c) { c.list(namespaces, kNamespacesMax, 8); }
  std::vector<std::string> paths{};  // A master with several addresses lists them here.
  // These blocks were removed while the node was down. The node drops them before it reports what
  // it holds.
  std::vector<Missed> missed{};
  void fields4(auto& c) {
    c.list(paths, kPathsMax, 4, kAddressBytesMax).list(missed, kMissedMax, 18);
  }
  // This field lists the joining node's disks that hold outdated data, such as an old snapshot. If
  // it lists any, the master has refused the join.
  std::vector<uint64_t> outdated{};
  // If set, the master has refused the join because another node already uses the same disk id.
  // `twin` is that node's address.
  std::string twin{};
  void fields5(auto& c) { c.list(outdated, kStorageIdsMax)(twin, kAddressBytesMax); }
};

// A StripeReport lists, in order, the changes to one stripe (partition) of a node's block table.
struct StripeReport {
  uint32_t stripe = 0;
  // A full resync of the block list may take several reports. These two flags mark the first and
  // the last report.
  bool begins = false;
  bool ends = false;
  StripeItems<BlockKey> keys;
  StripeItems<uint8_t> held;  // Each entry is that key's TierKind: 0 gone, 1 DRAM or 2 SSD.
  void fields(auto& c) { c(stripe)(begins)(ends).list(keys).list(held, kReportKeysMax); }
};
// Restart describes the progress of a warm restart, in which a node's pool outlives its process.
struct Restart {
  // In its last report before a warm restart, a node asks the master to wait this many nanoseconds
  // for the new process to join.
  int64_t away_for = 0;
  // If true, the node has had a warm restart, and is still reporting the blocks that it inherited
  // from its previous process.
  bool restoring = false;
  bool has_kept = false;  // If true, the node has taken over blocks from its previous process.
  void fields(auto& c) { c(away_for)(restoring)(has_kept); }
};
struct Report {
  static constexpr Type kType = Type::kReport;
  uint32_t node = 0;
  NodeCounts counts;
  bool leaves = false;  // If true, the node is leaving the cluster, and this is its last report.
  std::vector<StripeReport> stripes;
  // `namespaces` lists the namespaces that are new or have a new version.
  std::vector<NamespaceVersion> namespaces;
  // The node sends back the counter from the master's last reply, so that the master can skip the
  // namespace updates that the node already has.
  uint64_t updates_seen = 0;
  void fields(auto& c) {
    c(node)(counts)(leaves).list(stripes, kStripes * 1024, 14);
    c.list(namespaces, kNamespacesMax, 8)(updates_seen);
  }
  NodeState state{};
  CopyDelta copies{};
  bool wants_quotas = false;
  std::vector<NamespaceUsage> usage{};  // Only namespaces whose usage has changed are listed.
  void fields2(auto& c) { c(state)(copies)(wants_quotas).list(usage, kNamespacesMax, 60); }
  // The node sends all its token revocations whenever any of them has changed.
  std::vector<Revocation> revocations{};
  // This is the version of the token revocation list that the node has applied.
  uint64_t revocations_seen = 0;
  std::vector<MasterMatches> matches{};  // The node relays these hit statistics from other masters.
  Restart restart{};
  std::vector<EvictionRecord> eviction_records{};
  uint8_t policy = 0;
  // These fields are the node's capacity and mean block size. They are zero unless the node uses
  // the adaptive eviction policy.
  uint64_t planned_bytes = 0, block_bytes = 0;
  // `prompts` lists prompts that clients looked up on standby masters. The node relays them to the
  // leader, whose eviction policy needs to see all traffic.
  std::vector<Prompt> prompts{};
  void fields3(auto& c) {
    c.list(revocations, kTenantsMax, 8)(revocations_seen).list(matches, kRelayedMastersMax, 16);
    c(restart).list(eviction_records, kEvictionRecordsMax, 9)(policy);
    c(planned_bytes)(block_bytes)(state.load.spare_bytes);
    for (NamespaceUsage& use : usage) c(use.dram_evictions)(use.ssd_evictions);
    c.list(prompts, kPromptKeysMax, 5);
  }
  // The node acknowledges deferred block removals by their ids (Missed::name), once it has applied
  // them durably.
  std::vector<uint64_t> applied{};
  // The next two fields are copied from the last EvictionPlan that the node received.
  bool follows_plan = false;
  int64_t gain_ppm = 0;
  void fields4(auto& c) {
    c.list(applied, kMissedMax)(follows_plan)(gain_ppm);
    for (Prompt& prompt : prompts) prompt.fields4(c);
    copies.fields4(c);
    for (MasterMatches& of_master : matches) of_master.fields4(c);
  }
  // `disks` holds the latest journal position of each of the node's disks.
  std::vector<DiskHistory> disks{};
  bool stops = false;  // If true, the node has stopped serving, and this is its last report.
  // A nonzero value means that some block deletions are not in the SSD journal yet. If the node
  // restarts in this state, the master makes it empty its disks, so that deleted blocks cannot
  // reappear (node/stale_mark.h).
  uint64_t stale_mark = 0;
  // This is the number of SSD cache directories whose file system is full.
  uint32_t disks_full = 0;
  void fields5(auto& c) {
    c.list(disks, kStorageIdsMax, 20)(stops)(stale_mark)(disks_full);
    for (MasterMatches& of_master : matches) of_master.fields5(c);
  }
};
struct Reported {
  static constexpr Type kType = Type::kReported;
  bool known = true;  // If false, the master does not know the node, which must then join again.
  // These namespaces have a new version, so the node must drop their older blocks.
  std::vector<NamespaceVersion> namespaces;
  uint64_t updates_seen = 0;
  void fields(auto& c) { c(known).list(namespaces, kNamespacesMax, 8)(updates_seen); }
  CopyInstructions copies{};
  uint64_t term = 0;  // This is the latest leadership term that the master knows.
  bool leads = true;  // If true, this master is the leader in `term`.
  // If true, the master knows the current version of every namespace.
  bool knows_versions = true;
  bool has_quotas = false;  // If true, the `quotas` field is filled in.
  std::vector<Quota> quotas{};
  uint64_t capacity_bytes = 0;  // The capacity is the sum over all nodes.
  void fields2(auto& c) {
    c(copies)(term)(leads)(knows_versions)(has_quotas)
        .list(quotas, kTenantsMax, 52)(capacity_bytes);
  }
  // The master sends all token revocations, unless the node has already seen them.
  std::vector<Revocation> revocations{};
  // This is the version of the master's list of revoked tokens, or zero if the list is not loaded
  // yet.
  uint64_t revocations_seen = 0;
  MasterMatches matches{};  // The node relays these hit statistics to the other masters.
  EvictionPlan evictions{};
  // `prompts` lists the prompts that clients recently looked up on this standby master. The node
  // relays them to the leader, which plans evictions.
  std::vector<Prompt> prompts{};
  void fields3(auto& c) {
    c.list(revocations, kTenantsMax, 8)(revocations_seen)(matches)(evictions);
    for (Order& order : copies.orders) c.list(order.paths, kPathsMax, 4, kAddressBytesMax);
    c.list(prompts, kPromptKeysMax, 5);
  }
  // This is a hash of the cluster's membership, as in the `Located` reply.
  uint64_t member_records = 0;
  // If true, the node has fully joined: the master has persisted its membership, and has sent every
  // deletion that the node missed while it was down.
  bool recorded = false;
  std::vector<Missed> missed{};
  void fields4(auto& c) {
    c(member_records)(recorded).list(missed, kMissedMax, 18)(evictions.gain_ppm);
    for (Prompt& prompt : prompts) prompt.fields4(c);
    copies.fields4(c);
    matches.fields4(c);
  }
  // `membership_id` identifies the masters' persistent node list. It is zero until this node has
  // been added to the list.
  uint64_t membership_id = 0;
  // The master sends back Report::stale_mark once it has durably marked the node's disks as stale.
  uint64_t stale_mark = 0;
  void fields5(auto& c) {
    c(membership_id)(stale_mark);
    matches.fields5(c);
  }
};

}  // namespace kvstore::wire
