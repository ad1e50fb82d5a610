// Nodes use these messages to replicate blocks (docs/wire.md, since version 2):
//   1. Node A tells the master that a block may need another replica (ReplicaCandidate).
//   2. The master tells node B to copy the block (Order).
//   3. B fetches the block from A (Pull), stores it, and tells the master (OrderDone).
#pragma once

#include <array>
#include <cstdint>
#include <string>
#include <vector>

#include "values/types.h"
#include "wire/wire_messages.h"
#include "wire/wire_tenants.h"

namespace kvstore::wire {

// In one report to the master, a node lists at most this many blocks that may need another replica.
inline constexpr uint32_t kCandidatesMax = 2048;
// One message lists at most this many recently accessed blocks.
inline constexpr uint32_t kAccessedBlocksMax = 16384;
inline constexpr uint32_t kOrderKeysMax = 1024;
// In one message, the master gives a node at most this many requests to copy blocks.
inline constexpr uint32_t kOrdersMax = 1 << 16;

enum class CopyReason : uint8_t { kRepair, kDrain, kHot, kRequest };
inline constexpr uint8_t kCopyReasons = 4;
inline constexpr std::array<const char*, kCopyReasons> kCopyReasonNames{"repair", "drain", "hot",
                                                                        "request"};

// This enum tells other nodes how to reach a node.
enum class Route : uint8_t {
  kDirect,
  // The node runs on the master's host. Peers connect to the node's port at the master's address.
  kAtMaster,
  kOwnHost,  // The node listens on loopback, so only its own host can reach it.
};
inline constexpr uint8_t kRoutes = 3;

// A node sends its NodeState with each report, and the master passes it on to clients.
struct NodeState {
  uint32_t number = 0;
  NodeLoad load;
  Route route = Route::kDirect;
  // `copied_bytes` counts the bytes that this node has copied from other nodes since it started. It
  // is indexed by CopyReason.
  std::array<uint64_t, kCopyReasons> copied_bytes{};
  // This field counts the node's blocks that have too few replicas. The master fills it in, because
  // a node does not know what other nodes hold.
  uint64_t under_replicated_blocks = 0;
  uint64_t disk_capacity_bytes = 0;
  uint32_t disks_off = 0;
  void fields(auto& c) {
    c(number)(load)(route, kRoutes);
    for (uint64_t& bytes : copied_bytes) c(bytes);
    c(under_replicated_blocks)(disk_capacity_bytes)(disks_off);
  }
};

// ---- between a node and the master --------------------------------------------------------------

// A node sends a ReplicaCandidate to tell the master that a block may need another replica.
struct ReplicaCandidate {
  BlockKey key;
  uint64_t bytes = 0;
  Nanos age = 0;         // The age is the time since the block's last access.
  uint8_t replicas = 1;  // The block should have this many replicas.
  void fields(auto& c) { c(key)(bytes)(age)(replicas); }
  bool kept = false;  // It is true if this replica has a persistent pin. Only a scan sends it.
};
// A UsedBlock tells the master that a client has accessed a replicated block (since wire version
// 4).
struct UsedBlock {
  ReplicaCandidate block;
  uint16_t depth = 0;  // The depth is the block's position in its prompt.
  bool was_put = false;
  void fields(auto& c) { c(block)(depth)(was_put); }
};
// A HotBlock is a block that other hosts read often.
struct HotBlock {
  BlockKey key;
  uint64_t bytes = 0;
  // `reader` identifies the host that reads this block often. It is zero if the block is hot
  // because of the total reads from all remote hosts.
  uint64_t reader = 0;
  void fields(auto& c) { c(key)(bytes)(reader); }
};
struct OrderDone {
  uint64_t order = 0;
  uint32_t copied = 0;  // `copied` is the number of blocks that the node fetched and stored.
  // If true, the node could not copy all the requested blocks, and a retry may help.
  bool failed = false;
  void fields(auto& c) { c(order)(copied)(failed); }
  // After a partial failure, `arrived` lists the blocks that were copied successfully (since wire
  // version 4).
  std::vector<BlockKey> arrived{};
};
struct CopyDelta {
  // This number identifies the current attempt to drain the node. Zero means that the node is not
  // draining.
  uint32_t drain = 0;
  uint64_t hot_room_bytes = 0;
  // If the master has asked this node to list its blocks, `scan` is the id of that request.
  uint64_t scan = 0;
  std::vector<ReplicaCandidate> candidates;
  bool scan_ends = false;
  std::vector<HotBlock> hot;
  std::vector<OrderDone> done;
  void fields(auto& c) {
    c(drain)(hot_room_bytes)(scan).list(candidates, kCandidatesMax, 49)(scan_ends);
    c.list(hot, kCandidatesMax, 48).list(done, kOrdersMax, 13);
  }
  std::vector<UsedBlock> used{};
  // If true, this report is missing some block accesses, because the node's access log overflowed.
  bool uses_lost = false;
  // If true, draining the node moves its blocks on SSD as well as those in DRAM.
  bool drains_all = false;
  // An operator can ask which blocks would be lost without this node (a dry run of a drain).
  // `dry_run` is the id of that request, or zero if there is none.
  uint32_t dry_run = 0;
  void fields4(auto& c) {
    c.list(used, kAccessedBlocksMax, 52)(uses_lost)(drains_all)(dry_run);
    for (OrderDone& each : done) c.list(each.arrived);
  }
  // `losses` counts how often this process has lost many blocks at once (ChangeLog::note_loss()).
  uint64_t losses = 0;
  void fields5(auto& c) { c(losses); }
  void fields6(auto& c) {
    for (ReplicaCandidate& candidate : candidates) c(candidate.kept);
  }
};

struct Order {
  uint64_t id = 0;
  CopyReason reason = CopyReason::kRepair;
  std::string source;  // `source` is the address of the node to copy the blocks from.
  Route route = Route::kDirect;
  // `epoch` is the random id that the source node picked at startup.
  uint64_t epoch = 0;
  std::vector<BlockKey> keys;
  // `paths` lists the source node's addresses, if it has several. The list is serialized by
  // Reported::fields3().
  std::vector<std::string> paths{};
  // If true, the blocks have a persistent pin at the source. The destination then also asks for
  // those that it holds without one. The flag is serialized by Reported::fields6().
  bool pins = false;
  void fields(auto& c) {
    c(id)(reason, kCopyReasons)(source, 1024)(route, kRoutes)(epoch).list(keys);
  }
};
enum class DrainStage : uint8_t { kNone, kRunning, kDone, kNoDestination, kNoMaster, kFailed };
struct DrainProgress {
  DrainStage stage = DrainStage::kNone;
  uint64_t moved = 0;  // `moved` is the number of blocks copied off the draining node so far.
  uint64_t left = 0;  // `left` is the number of this node's blocks that still need another replica.
  // `only_here` is the number of blocks whose only replica is on the draining node, as of the last
  // count.
  uint64_t only_here = 0;
  void fields(auto& c) {
    c(stage, static_cast<uint8_t>(DrainStage::kFailed) + 1)(moved)(left)(only_here);
  }
};
// This struct counts the blocks that would be lost if a node left (since wire version 4).
struct DryRun {
  // `number` is the id of the dry run, or zero if the results are not ready yet.
  uint32_t number = 0;
  uint64_t blocks = 0;  // The node holds this many blocks.
  uint64_t only_here = 0, only_here_bytes = 0;
  // `young` counts the recently used blocks that exist only on this node. A drain leaves older
  // blocks behind, because other nodes would only evict them.
  uint64_t young = 0;
  // This field counts the blocks that would survive without this node, but with too few replicas.
  uint64_t under_replicated_blocks = 0;
  void fields(auto& c) {
    c(number)(blocks)(only_here)(only_here_bytes)(young)(under_replicated_blocks);
  }
};
struct CopyInstructions {
  // The master can ask a node to list the blocks that may need another replica. `scan` is the id of
  // that request, or zero if there is none.
  uint64_t scan = 0;
  // If true, the node limits each batch of scan results by block count, not by bytes. The master
  // sets this flag for every scan.
  bool counts = false;
  bool wants_candidates = false;
  // If true, replication is under way. The node should then poll the master often for blocks to
  // copy, even if it has nothing to report.
  bool busy = false;
  std::vector<Order> orders;
  // This field shows the progress of a drain. If the node is not draining, only `drain.left` is
  // set, and it counts the node's under-replicated blocks.
  DrainProgress drain;
  void fields(auto& c) {
    c(scan)(counts)(wants_candidates)(busy).list(orders, kOrdersMax, 26)(drain);
  }
  // If true, the node must list all its blocks. The master needs them for a dry run of a drain.
  bool scans_all = false;
  // This list tells a draining node which of its blocks have a replica on another healthy node. It
  // has one flag for each block that the node has just reported.
  std::vector<uint8_t> elsewhere{};
  // Clients have used these blocks on other nodes, so this node should mark its replicas as
  // recently used.
  std::vector<UsedBlock> used{};
  // A full node evicts blocks after they have been idle for some time. `eviction_age_min` is the
  // shortest such time among all nodes.
  Nanos eviction_age_min = kNever;
  DryRun dry_run{};
  void fields4(auto& c) {
    c(scans_all)
        .list(elsewhere, kCandidatesMax)
        .list(used, kAccessedBlocksMax, 52)(eviction_age_min)(dry_run);
  }
};

// ---- between two nodes --------------------------------------------------------------------------

// A node sends a `Pull` request to copy blocks from another node. The copy does not count as an
// access or a cache hit.
struct Pull {
  static constexpr Type kType = Type::kPull;
  std::vector<BlockKey> keys;
  // The source node stops adding blocks to its reply once their total size reaches this limit.
  uint64_t bytes_max = 0;
  void fields(auto& c) { c.list(keys)(bytes_max); }
  // If true, the source node keeps the blocks until the destination confirms with a `Ping` that it
  // has stored them. This way, no block is lost in transit.
  bool confirms = false;
  bool by_rdma = false;  // If true, the destination node can read the blocks by RDMA.
  void fields3(auto& c) { c(confirms)(by_rdma); }
};
// CopiedBlock holds the metadata that travels with a block to another node.
struct CopiedBlock {
  BlockKey key;
  std::string digest;  // The digest identifies the block's namespace.
  uint32_t version = 0;
  uint64_t length = 0;
  uint64_t part_bytes = 0;
  Checksums parts;
  std::string text;
  Nanos age = 0;
  uint16_t depth = 0;  // `depth` is the block's position in the prompt that last used it.
  uint8_t replicas = 1;
  bool kept = false;
  // If this block was removed and then put again, `put_again` is the time since that put (otherwise
  // zero). It proves to the receiving node that the block is newer than the removal.
  Nanos put_again = 0;
  Label label{};
  void fields(auto& c) {
    c(key)(digest, 32)(version)(length)(part_bytes).list(parts, kPartsMax);
    c(text, kTextKeyBytesMax)(age)(depth)(replicas)(kept)(put_again)(label);
  }
  // This is the time that the block's soft pin has left, or zero. Pulled::fields6() serializes it.
  Nanos soft_ttl = 0;
  // For a name, the time since a client put this value lies between these two bounds.
  Nanos put_age_min = 0, put_age_max = -kLongAgo;
};
// `Pulled` is the reply to a `Pull` request. Its payload is the concatenated bytes of the blocks.
struct Pulled {
  static constexpr Type kType = Type::kPulled;
  // `keys` is the number of keys answered, counted from the start of the request. The rest did not
  // fit in this reply.
  uint32_t keys = 0;
  std::vector<CopiedBlock> blocks;
  // A node limits the rate at which others copy its blocks. `pause` is how long the requester must
  // wait before asking for more.
  Nanos pause = 0;
  void fields(auto& c) { c(keys).list(blocks, kBatchBlocksMax, 92)(pause); }
  // With RDMA, the reply carries no block data. The requester reads these byte ranges directly from
  // the source node's memory.
  std::vector<Extent> extents{};
  void fields3(auto& c) { c.list(extents, kExtentsMax); }
  void fields6(auto& c) {
    for (CopiedBlock& block : blocks) c(block.soft_ttl)(block.put_age_min)(block.put_age_max);
  }
};

// ---- from clients and tools ---------------------------------------------------------------------

// A `Drain` request starts or cancels moving a node's blocks to other nodes, or asks for the
// progress.
struct Drain {
  static constexpr Type kType = Type::kDrain;
  enum class Action : uint8_t { kLook, kBegin, kCancel };
  Action action = Action::kLook;
  void fields(auto& c) { c(action, static_cast<uint8_t>(Action::kCancel) + 1); }
  // If true, no blocks are moved. The request only counts the blocks that would be lost without
  // this node.
  bool dry_run = false;
  void fields4(auto& c) { c(dry_run); }
};
struct Draining {
  static constexpr Type kType = Type::kDraining;
  DrainProgress progress;
  void fields(auto& c) { c(progress); }
  DryRun dry_run{};
  void fields4(auto& c) { c(dry_run); }
};

// A `Replicate` request asks the master for more replicas of some blocks. It gives either a
// destination node or the desired number of replicas.
struct Replicate {
  static constexpr Type kType = Type::kReplicate;
  std::vector<BlockKey> keys;
  std::string node;
  uint8_t replicas = 1;
  void fields(auto& c) { c.list(keys)(node, 1024)(replicas); }
};
struct Replicating {
  static constexpr Type kType = Type::kReplicating;
  uint32_t ordered = 0;  // `ordered` is the number of block copies that the master has scheduled.
  std::string refusal;   // `refusal` is the error message, or empty if the request was accepted.
  void fields(auto& c) { c(ordered)(refusal); }
  // If true, some keys were skipped because earlier copies are still under way.
  bool is_busy = false;
  void fields6(auto& c) { c(is_busy); }
};

}  // namespace kvstore::wire
