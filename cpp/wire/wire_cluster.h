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
#include "wire/wire_health.h"
#include "wire/wire_messages.h"
#include "wire/wire_named_puts.h"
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
  uint64_t disk_bytes = 0;  // `disk_bytes` is the total size of the node's blocks on SSD.
  // `disk_id` identifies the node's persistent storage: its SSD tier, or else a DRAM pool that
  // survives restarts. Zero means that the node has neither.
  uint64_t disk_id = 0;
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
  bool run = true;       // If true, the lookup stops at the first missing block.
  bool counted = false;  // If true, the master includes this lookup in its hit statistics.
  // `map_version` is the version of the client's cached node list. If it is outdated, the master
  // sends a new list.
  uint64_t map_version = 0;
  void fields(auto& c) { c.list(keys)(run)(counted)(map_version); }
  // If true, the reply includes each node's NodeState even if the client's node list is up to date.
  bool wants_states = false;
  void fields2(auto& c) { c(wants_states); }
  std::vector<uint32_t> slow{};  // The caller avoids these nodes because they are slow.
  // The master uses these fields for its hit statistics. `block_tokens` is the number of tokens per
  // block. `held_max` limits the hit count to the prefix that the other TP ranks have cached.
  uint32_t block_tokens = 0, held_max = UINT32_MAX;
  // A lookup may start in the middle of a prompt. If `counted` is set, `head` then holds the
  // prompt's earlier keys, because the master's eviction policy needs the whole prompt.
  std::vector<BlockKey> head{};
  void fields3(auto& c) { c.list(slow, kNodesMax)(block_tokens)(held_max).list(head); }
  // The client asks for the complete list of the cluster's nodes, because it is about to remove or
  // overwrite blocks on all of them.
  bool wants_membership = false;
  // `groups` lists the model's KV cache groups, so that one request can look up the prompt in all
  // of them.
  std::vector<Group> groups{};
  bool gaps = false;
  // `rank` is the client's TP rank. If `groups` and `counted` are set, the reply says which nodes
  // hold this rank's blocks of the first KV group.
  uint16_t rank = 0;
  // `without` lists the nodes that the client cannot reach. The master ignores their blocks when it
  // looks up the KV groups.
  std::vector<uint32_t> without{};
  void fields4(auto& c) {
    c(wants_membership).list(groups, kGroupsMax, 44)(gaps)(rank).list(without, kNodesMax);
  }
};
struct HeldRun {
  uint32_t blocks = 0;
  // `nodes` lists the nodes that hold this whole range of blocks.
  std::vector<uint32_t> nodes;
  // `on_disk` is the number of nodes that hold these blocks on SSD instead of in DRAM. Those nodes
  // come last in `nodes`.
  uint32_t on_disk = 0;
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
  // `states` describes each node's current state, such as its load. The master sends it on request,
  // and with every new node list.
  std::vector<NodeState> states{};
  bool behind = false;  // If true, another master can reach more nodes than this master can.
  void fields2(auto& c) { c.list(states, kNodesMax, 91)(behind); }
  void fields3(auto& c) {
    for (NodeState& state : states) c(state.load.spare_bytes);
    for (ClusterNode& node : nodes) node.fields3(c);
  }
  // `member_records` is a hash of the cluster's node list. Masters with the same list send the same
  // hash.
  uint64_t member_records = 0;
  // If true, some offline nodes may still hold blocks. A client that removes blocks must then tell
  // the master, which tells those nodes when they return.
  bool any_forgotten = false;
  // If true, the master keeps the node list in persistent storage, and the nodes use wire version 4
  // or later. Clients can then rely on the list once `complete_in` is zero.
  bool durable = false;
  // The master fills in `complete_in`, `forgotten` and `quiet` only if the client asks for them
  // with Locate::wants_membership.
  //
  // A master that has just started may not know all the nodes yet. `complete_in` is how much longer
  // it waits for them to join. Zero means that its node list is complete.
  Nanos complete_in = 0;
  // `forgotten` holds the ids (epochs) of offline nodes that the master has dropped from its node
  // list. Those nodes may still hold blocks of the client's namespace.
  std::vector<uint64_t> forgotten{};
  // A cluster is "quiet" if all nodes are healthy, none has an SSD, and no blocks are waiting to be
  // replicated. A client can then trust the master's index to list every stored block.
  bool quiet = false;
  // writers[i] is the lookup result for KV group i. The list is empty while the master is still
  // building its index.
  std::vector<Writers> writers{};
  std::vector<uint32_t> holders{};  // `holders` lists the nodes that hold the matched blocks.
  // `hits` is the number of block hits that this lookup added to the master's statistics.
  uint32_t hits = 0;
  void fields4(auto& c) {
    for (ClusterNode& node : nodes) node.fields4(c);
    c(member_records)(any_forgotten)(durable)(complete_in).list(forgotten, kNodesMax)(quiet);
    c.list(writers, kGroupsMax, 4).list(holders, kNodesMax)(hits);
  }
  // If true, the master can persist a "remove these blocks" request for a node that is down. The
  // node receives the request when it rejoins.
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
  uint64_t keys = 0;  // `keys` is the number of block keys in the master's index.
  uint64_t index_bytes = 0;
  // `requested` is the number of blocks that clients have looked up in prefix matches, summed over
  // all masters.
  uint64_t requested = 0;
  uint64_t hits = 0;
  void fields(auto& c) { c.list(nodes, kNodesMax, 78)(keys)(index_bytes)(requested)(hits); }
  std::vector<NodeState> states{};  // states[i] is the state of nodes[i].
  void fields2(auto& c) { c.list(states, kNodesMax, 91); }
  std::vector<uint32_t> slow{};  // Clients have recently avoided these nodes as slow.
  // These nodes are restarting with their DRAM pool preserved, and the master still expects them
  // back.
  std::vector<uint32_t> restarting{};
  // `map_version` is the version of the node list. Its lowest bit is a flag: 0 means that the list
  // may be incomplete, for example because the master has just started.
  uint64_t map_version = 1;
  void fields3(auto& c) {
    c.list(slow, kNodesMax).list(restarting, kNodesMax);
    for (ClusterNode& node : nodes) node.fields3(c);
    c(map_version);
  }
  // `absent` lists the nodes that are marked as down. A client does not wait for these nodes when
  // it removes blocks.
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

// When a client removes blocks, some nodes may be down. The client then sends `Defer` to the
// master. The master saves the keys, and tells those nodes to remove the blocks when they rejoin.
struct Defer {
  static constexpr Type kType = Type::kDefer;
  // This request normally removes blocks. If `unpins` is true, it only releases their persistent
  // pins (those made with keep=True).
  bool unpins = false;
  std::vector<BlockKey> keys;
  // `members` lists the offline nodes by epoch. An epoch is the id that a node picks at startup.
  std::vector<uint64_t> members;
  void fields(auto& c) { c(unpins).list(keys).list(members, kNodesMax); }
};
struct Deferred {
  static constexpr Type kType = Type::kDeferred;
  // `error` says why the master could not save the client's request. It is empty on success.
  std::string error;
  // `member_records` is a hash of the current node list. If the list changed while blocks were
  // being removed, the client may have missed a node, so it repeats the removal.
  uint64_t member_records = 0;
  void fields(auto& c) { c(error)(member_records); }
};
// A `Missed` entry tells a rejoining node which blocks were removed while it was down.
struct Missed {
  // These are special values for `digest` (since wire version 5). kEverything tells the node to
  // drop all its blocks. kDisks tells it to drop only those on SSD.
  static constexpr const char *kEverything = "everything", *kDisks = "disks";
  uint64_t name = 0;
  std::string digest;  // The digest identifies the namespace.
  bool unpins = false;
  // If true, this request applies to every block of the namespace. The master sets this flag when
  // there are too many keys to list.
  bool all = false;
  std::vector<BlockKey> keys;
  void fields(auto& c) { c(name)(digest, 32)(unpins)(all).list(keys); }
  // If this list is not empty, the keys were not removed, but put on other nodes with these values.
  std::vector<uint32_t> content_ids{};
  void fields6(auto& c) { c.list(content_ids, kBatchBlocksMax); }
  bool has_puts() const { return !content_ids.empty(); }
};
inline constexpr uint32_t kMissedMax = 1 << 20, kStorageIdsMax = 512;

// ---- node reports -------------------------------------------------------------------------------

struct Join {
  static constexpr Type kType = Type::kJoin;
  ClusterNode self;
  void fields(auto& c) { c(self); }
  void fields3(auto& c) { self.fields3(c); }
  // `storage` holds the ids of the node's disks. If the DRAM pool survives restarts, its id is
  // included too.
  std::vector<uint64_t> storage{};
  void fields4(auto& c) { c.list(storage, kStorageIdsMax); }
  std::vector<DiskHistory> disks{};
  // `membership_id` is normally zero. After a long disconnection, a node sets it to the cluster's
  // id to say "I was a member before, so my blocks may be stale".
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
  // `missed` lists the blocks that clients removed while the node was down. The node must drop its
  // copies before it reports its blocks to the master.
  std::vector<Missed> missed{};
  void fields4(auto& c) {
    c.list(paths, kPathsMax, 4, kAddressBytesMax).list(missed, kMissedMax, 18);
  }
  // The master refuses a node whose disk is out of date, for example because the disk was restored
  // from a snapshot. `outdated` holds the ids of such disks.
  std::vector<uint64_t> outdated{};
  // If set, the master has refused the join because another node already uses the same disk id.
  // `twin` is that node's address.
  std::string twin{};
  void fields5(auto& c) { c.list(outdated, kStorageIdsMax)(twin, kAddressBytesMax); }
  void fields6(auto& c) {
    for (Missed& each : missed) each.fields6(c);
  }
};

// A node's block table is split by key into 64 parts, called stripes. A StripeReport lists the
// changes to one of them, in order.
struct StripeReport {
  uint32_t stripe = 0;
  // Sometimes a node resends its full list of blocks, which may take several reports. `begins`
  // marks the first of those reports, and `ends` marks the last.
  bool begins = false;
  bool ends = false;
  StripeItems<BlockKey> keys;
  // held[i] says where the block keys[i] is now: 0 for gone, 1 for DRAM, 2 for SSD (see TierKind).
  StripeItems<uint8_t> held;
  void fields(auto& c) { c(stripe)(begins)(ends).list(keys).list(held, kReportKeysMax); }
};
// A node can restart without losing its cached blocks. This struct reports the progress of such a
// restart to the master.
struct Restart {
  // A node that is about to restart with its DRAM preserved asks the master to wait for it.
  // `away_for` is how long to wait, in nanoseconds.
  int64_t away_for = 0;
  // If true, the node has restarted, and has not yet reported all the blocks that survived in DRAM
  // or on SSD.
  bool restoring = false;
  // If true, some of the node's blocks in DRAM survived the restart, and no disk started empty.
  bool has_kept = false;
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
  // The master gives each namespace update a sequence number. `updates_seen` is the last number
  // that the node has received, so the master sends only newer updates.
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
  // The node sends its whole list of revoked access tokens whenever the list changes.
  std::vector<Revocation> revocations{};
  // The master keeps a list of revoked access tokens. `revocations_seen` is the version of that
  // list that the node last received.
  uint64_t revocations_seen = 0;
  // Masters do not connect to each other, so nodes relay hit statistics between them. `matches`
  // holds the statistics that this node has received from other masters.
  std::vector<MasterMatches> matches{};
  Restart restart{};
  std::vector<EvictionRecord> eviction_records{};
  uint8_t policy = 0;
  // `planned_bytes` is the node's DRAM capacity, and `block_bytes` is its mean block size. Both are
  // zero if the node is draining or does not use adaptive eviction.
  uint64_t planned_bytes = 0, block_bytes = 0;
  // The leading master plans evictions, so it must see every prompt that clients look up. Some
  // lookups go to standby masters. The node forwards those prompts to the leader in this field.
  std::vector<Prompt> prompts{};
  void fields3(auto& c) {
    c.list(revocations, kTenantsMax, 8)(revocations_seen).list(matches, kRelayedMastersMax, 16);
    c(restart).list(eviction_records, kEvictionRecordsMax, 9)(policy);
    c(planned_bytes)(block_bytes)(state.load.spare_bytes);
    for (NamespaceUsage& use : usage) c(use.dram_evictions)(use.ssd_evictions);
    c.list(prompts, kPromptKeysMax, 5);
  }
  // A node that rejoins must catch up on the block removals that it missed. `applied` lists the ids
  // (Missed::name) of the removals that are now complete and durable.
  std::vector<uint64_t> applied{};
  // If true, the node is currently following the master's eviction plan.
  bool follows_plan = false;
  // `gain_ppm` is how much adaptive eviction improves the hit ratio over LRU, in parts per million.
  // The value comes from the leading master.
  int64_t gain_ppm = 0;
  void fields4(auto& c) {
    c.list(applied, kMissedMax)(follows_plan)(gain_ppm);
    for (Prompt& prompt : prompts) prompt.fields4(c);
    copies.fields4(c);
    for (MasterMatches& of_master : matches) of_master.fields4(c);
  }
  // `disks` says how far the node has written each disk's journal. The master uses this later to
  // recognise an old snapshot of a disk.
  std::vector<DiskHistory> disks{};
  bool stops = false;  // If true, the node has stopped serving, and this is its last report.
  // If an SSD is too slow to record deletions, deleted blocks could reappear after a restart. To
  // prevent that, the node sends a nonzero `stale_mark`, which means "wipe my disks if I restart"
  // (node/stale_mark.h).
  uint64_t stale_mark = 0;
  // `disks_full` is the number of SSD cache directories whose file system is full.
  uint32_t disks_full = 0;
  void fields5(auto& c) {
    c.list(disks, kStorageIdsMax, 20)(stops)(stale_mark)(disks_full);
    copies.fields5(c);
    for (MasterMatches& of_master : matches) of_master.fields5(c);
  }
  // Clients have made these puts under names at this node. Only one master hears of each.
  std::vector<NamedPuts> named_puts{};
  NodeHealth health{};
  // If true, the node stops for good after a finished drain, so nobody should wait for it.
  bool retires = false;
  void fields6(auto& c) {
    copies.fields6(c);
    c.list(named_puts, kNamedPutsMax, 8);
    c(health)(retires);
    for (NamespaceUsage& use : usage) c(use.timed_pin_bytes);
    for (MasterMatches& of_master : matches) of_master.complaints.fields6(c);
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
  uint64_t term = 0;  // `term` is the latest leader election term that this master has seen.
  bool leads = true;  // If true, this master is the leader in `term`.
  // If true, the master knows the current version of every namespace.
  bool knows_versions = true;
  bool has_quotas = false;  // If true, the `quotas` field is filled in.
  std::vector<Quota> quotas{};
  uint64_t capacity_bytes = 0;  // `capacity_bytes` is the total capacity of the cluster's nodes.
  void fields2(auto& c) {
    c(copies)(term)(leads)(knows_versions)(has_quotas)
        .list(quotas, kTenantsMax, 52)(capacity_bytes);
  }
  // The master sends its whole list of revoked access tokens if the node's copy is out of date.
  std::vector<Revocation> revocations{};
  // `revocations_seen` is the version of the master's list of revoked access tokens. It is zero
  // until the master has loaded the list.
  uint64_t revocations_seen = 0;
  // `matches` holds this master's hit statistics. The receiving node relays them to other masters.
  MasterMatches matches{};
  EvictionPlan evictions{};
  // A standby master uses this field to send recently requested prompts to a node. That node
  // forwards them to the leading master, which needs them to plan evictions.
  std::vector<Prompt> prompts{};
  void fields3(auto& c) {
    c.list(revocations, kTenantsMax, 8)(revocations_seen)(matches)(evictions);
    for (Order& order : copies.orders) c.list(order.paths, kPathsMax, 4, kAddressBytesMax);
    c.list(prompts, kPromptKeysMax, 5);
  }
  // `member_records` is a hash of the cluster's node list. Nodes forward the hash to clients. A
  // client can then validate its cached node list even while the masters are down.
  uint64_t member_records = 0;
  // If true, the node has fully joined. The master has saved it in the node list, and has told it
  // which blocks were removed while it was down.
  bool recorded = false;
  std::vector<Missed> missed{};
  void fields4(auto& c) {
    c(member_records)(recorded).list(missed, kMissedMax, 18)(evictions.gain_ppm);
    for (Prompt& prompt : prompts) prompt.fields4(c);
    copies.fields4(c);
    matches.fields4(c);
  }
  // `membership_id` identifies the cluster. The master sends zero until it has saved this node in
  // its persistent node list.
  uint64_t membership_id = 0;
  // The master echoes Report::stale_mark here, to confirm that it has saved the mark durably.
  uint64_t stale_mark = 0;
  void fields5(auto& c) {
    c(membership_id)(stale_mark);
    matches.fields5(c);
  }
  std::vector<NamedPuts> named_puts{};  // Clients have made these puts at other nodes.
  // The leader would copy this many of the node's under-replicated blocks. The rest are too old.
  uint64_t blocks_to_repair = 0;
  // An operator has asked to end the timed pins in the namespaces with these digests.
  std::vector<std::string> ends_timed_pins{};
  // The master has had no room for some dates of this node's names, so the node must list its own.
  bool wants_dates = false;
  void fields6(auto& c) {
    for (Order& order : copies.orders) c(order.pins);
    for (EvictionHint& hint : evictions.hints)
      c(hint.occasion, EvictionHint::kOccasions)(hint.age_us);
    for (Missed& each : missed) each.fields6(c);
    c.list(named_puts, kNamedPutsMax, 8);
    c(blocks_to_repair).list(ends_timed_pins, kNamespacesMax, 4, 32)(wants_dates);
    matches.complaints.fields6(c);
  }
};

}  // namespace kvstore::wire
