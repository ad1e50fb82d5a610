// These messages copy blocks between nodes, since wire version 2 (docs/wire.md):
//   1. A node reports an ReplicaCandidate for a block that may need another replica.
//   2. The master sends an Order to the destination that it chooses.
//   3. The destination sends a Pull to the source, commits the block, and reports OrderDone.
#pragma once

#include <array>
#include <cstdint>
#include <string>
#include <vector>

#include "values/types.h"
#include "wire/wire_messages.h"
#include "wire/wire_tenants.h"

namespace kvstore::wire {

// One node report proposes at most this many blocks for replication.
inline constexpr uint32_t kCandidatesMax = 2048;
// One message lists at most this many recently accessed blocks.
inline constexpr uint32_t kUsesMax = 16384;
inline constexpr uint32_t kOrderKeysMax = 1024;
// One message carries at most this many orders to copy blocks between nodes.
inline constexpr uint32_t kOrdersMax = 1 << 16;

enum class CopyReason : uint8_t { kRepair, kDrain, kHot, kRequest };
inline constexpr uint8_t kCopyReasons = 4;
inline constexpr std::array<const char*, kCopyReasons> kCopyReasonNames{"repair", "drain", "hot",
                                                                        "request"};

// Route says how a peer must interpret a node's advertised address.
enum class Route : uint8_t {
  kDirect,
  // The node runs on the master's host, so peers combine the master's address with the node's port.
  kAtMaster,
  kOwnHost,  // The node listens on loopback, so only its own host can reach it.
};
inline constexpr uint8_t kRoutes = 3;

// A node sends its NodeState with each report, and the master passes it on to clients.
struct NodeState {
  uint32_t number = 0;
  NodeLoad load;
  Route route = Route::kDirect;
  // These counters give the bytes copied to this node from other nodes since it started, one per
  // CopyReason.
  std::array<uint64_t, kCopyReasons> copied_bytes{};
  // The master fills in this count, because a node does not know how many replicas its blocks have.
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

// With an ReplicaCandidate, a node tells the master that one of its blocks may need another replica.
struct ReplicaCandidate {
  BlockKey key;
  uint64_t bytes = 0;
  Nanos age = 0;         // The age is the time since the block's last access.
  uint8_t replicas = 1;  // The block should have this many replicas.
  void fields(auto& c) { c(key)(bytes)(age)(replicas); }
};
// A UsedBlock tells the master that a client has accessed a replicated block (since wire version
// 4).
struct UsedBlock {
  ReplicaCandidate block;
  uint16_t depth = 0;  // The depth is the block's position in its prompt.
  bool was_put = false;
  void fields(auto& c) { c(block)(depth)(was_put); }
};
// HotBlock reports a block that other hosts read often.
struct HotBlock {
  BlockKey key;
  uint64_t bytes = 0;
  // `reader` identifies the host that reads the block often. Zero stands for the combined reads of
  // all hosts.
  uint64_t reader = 0;
  void fields(auto& c) { c(key)(bytes)(reader); }
};
struct OrderDone {
  uint64_t order = 0;
  uint32_t copied = 0;  // This many blocks were copied.
  // If true, the node could not copy all the requested blocks, and a retry may help.
  bool failed = false;
  void fields(auto& c) { c(order)(copied)(failed); }
  // If the copy failed partway, these blocks did arrive and need no retry (since wire version 4).
  std::vector<BlockKey> arrived{};
};
struct CopyDelta {
  // This number identifies the current attempt to drain the node. Zero means that the node is not
  // draining.
  uint32_t drain = 0;
  uint64_t hot_room_bytes = 0;
  // `scan` is the id of the replica scan that found the blocks in `candidates`.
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
  // If true, the node's log of block accesses overflowed, so the `used` list is incomplete.
  bool uses_lost = false;
  // If true, draining the node moves its blocks on SSD as well as those in DRAM.
  bool drains_all = false;
  // This number identifies the current dry run of draining the node, or is zero if there is none.
  uint32_t dry_run = 0;
  void fields4(auto& c) {
    c.list(used, kUsesMax, 52)(uses_lost)(drains_all)(dry_run);
    for (OrderDone& each : done) c.list(each.arrived);
  }
};

struct Order {
  uint64_t id = 0;
  CopyReason reason = CopyReason::kRepair;
  std::string source;  // The destination pulls from the node at this address.
  Route route = Route::kDirect;
  // This is the source node's expected epoch, which changes whenever that node restarts.
  uint64_t epoch = 0;
  std::vector<BlockKey> keys;
  // If the source node has several addresses, they are listed here. Reported::fields3() encodes
  // this field.
  std::vector<std::string> paths{};
  void fields(auto& c) {
    c(id)(reason, kCopyReasons)(source, 1024)(route, kRoutes)(epoch).list(keys);
  }
};
enum class DrainStage : uint8_t { kNone, kRunning, kDone, kNoDestination, kNoMaster, kFailed };
struct DrainProgress {
  DrainStage stage = DrainStage::kNone;
  uint64_t moved = 0;  // This many blocks have been copied to other nodes.
  uint64_t left = 0;   // This many blocks still have too few replicas on other nodes.
  // `only_here` is the number of blocks whose only replica is on the draining node, as of the last
  // count.
  uint64_t only_here = 0;
  void fields(auto& c) {
    c(stage, static_cast<uint8_t>(DrainStage::kFailed) + 1)(moved)(left)(only_here);
  }
};
// DryRun counts the blocks that the cluster would lose without a node (since wire version 4).
struct DryRun {
  // This number identifies the dry run. It stays zero until all blocks have been counted.
  uint32_t number = 0;
  uint64_t blocks = 0;  // The node holds this many blocks.
  uint64_t only_here = 0, only_here_bytes = 0;
  // `young` is the number of blocks worth moving to another node. Such a block has no other
  // replica, and is recent enough that the other node would keep it.
  uint64_t young = 0;
  // This is the number of blocks that have some replicas on other nodes, but not enough.
  uint64_t under_replicated_blocks = 0;
  void fields(auto& c) {
    c(number)(blocks)(only_here)(only_here_bytes)(young)(under_replicated_blocks);
  }
};
struct CopyInstructions {
  // A new nonzero number tells the node to start scanning for blocks that may need another replica.
  uint64_t scan = 0;
  // If true, the master only wants to count the node's blocks. Nothing will be copied, so the usual
  // limit on the total size of the listed blocks does not apply.
  bool counts = false;
  bool wants_candidates = false;
  // If true, blocks are being copied somewhere in the cluster, so even an idle node should report
  // often. A node receives its copy orders only in the replies to its reports.
  bool busy = false;
  std::vector<Order> orders;
  // If the node is being drained, this field reports the progress.
  DrainProgress drain;
  void fields(auto& c) {
    c(scan)(counts)(wants_candidates)(busy).list(orders, kOrdersMax, 26)(drain);
  }
  // If true, the node must list all its blocks, so that the master can count how many would be lost
  // without the node.
  bool scans_all = false;
  // There is one entry for each block that the draining node has just reported. It is 1 if other
  // nodes now hold that block.
  std::vector<uint8_t> elsewhere{};
  std::vector<UsedBlock> used{};  // Replicas of these blocks were accessed on other nodes.
  // A full node evicts blocks once they have been idle for some time, its eviction age. This is the
  // shortest eviction age in the cluster.
  Nanos eviction_age_min = kNever;
  DryRun dry_run{};
  void fields4(auto& c) {
    c(scans_all)
        .list(elsewhere, kCandidatesMax)
        .list(used, kUsesMax, 52)(eviction_age_min)(dry_run);
  }
};

// ---- between two nodes --------------------------------------------------------------------------

// Pull fetches blocks from another node, without updating their last-access times or hit counts.
struct Pull {
  static constexpr Type kType = Type::kPull;
  std::vector<BlockKey> keys;
  // The source node stops adding blocks to its reply once their total size reaches this limit.
  uint64_t bytes_max = 0;
  void fields(auto& c) { c.list(keys)(bytes_max); }
  // If true, the source node must keep the blocks until the destination confirms with a Ping that
  // it has stored them. Otherwise a block in transit could briefly be on neither node.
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
  uint16_t depth = 0;  // This is the block's position in the prompt that last accessed it.
  uint8_t replicas = 1;
  bool kept = false;
  // For a block that was removed and later stored again, this is the time since it was stored
  // again. For other blocks it is zero.
  Nanos put_again = 0;
  Label label{};
  void fields(auto& c) {
    c(key)(digest, 32)(version)(length)(part_bytes).list(parts, kPartsMax);
    c(text, kTextKeyBytesMax)(age)(depth)(replicas)(kept)(put_again)(label);
  }
};
// `Pulled` is the reply to a `Pull` request. Its payload is the concatenated bytes of the blocks.
struct Pulled {
  static constexpr Type kType = Type::kPulled;
  // `keys` is the number of requested keys that this reply answers, counted from the first.
  uint32_t keys = 0;
  std::vector<CopiedBlock> blocks;
  // The destination waits this long before its next pull, to respect the source's rate limit.
  Nanos pause = 0;
  void fields(auto& c) { c(keys).list(blocks, kBatchBlocksMax, 92)(pause); }
  // With RDMA there is no payload, and the destination reads these extents of the source's pool.
  std::vector<Extent> extents{};
  void fields3(auto& c) { c.list(extents, kExtentsMax); }
};

// ---- from clients and tools ---------------------------------------------------------------------

// A `Drain` request starts or cancels moving a node's blocks to other nodes, or asks for the
// progress.
struct Drain {
  static constexpr Type kType = Type::kDrain;
  enum class Action : uint8_t { kLook, kBegin, kCancel };
  Action action = Action::kLook;
  void fields(auto& c) { c(action, static_cast<uint8_t>(Action::kCancel) + 1); }
  bool dry_run = false;  // A dry run only counts the blocks that would be lost.
  void fields4(auto& c) { c(dry_run); }
};
struct Draining {
  static constexpr Type kType = Type::kDraining;
  DrainProgress progress;
  void fields(auto& c) { c(progress); }
  DryRun dry_run{};
  void fields4(auto& c) { c(dry_run); }
};

// Replicate asks the master to copy blocks to `node`. If `node` is empty, the blocks are copied
// until `replicas` nodes hold them.
struct Replicate {
  static constexpr Type kType = Type::kReplicate;
  std::vector<BlockKey> keys;
  std::string node;
  uint8_t replicas = 1;
  void fields(auto& c) { c.list(keys)(node, 1024)(replicas); }
};
struct Replicating {
  static constexpr Type kType = Type::kReplicating;
  uint32_t ordered = 0;  // The master has ordered this many copies.
  std::string refusal;   // `refusal` is the error message, or empty if the request was accepted.
  void fields(auto& c) { c(ordered)(refusal); }
};

}  // namespace kvstore::wire
