// These messages copy blocks between nodes, since wire version 2 (docs/wire.md):
//   1. A node reports an Offer for a block that may need another replica.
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

inline constexpr uint32_t kOffersMax = 2048;  // One report carries at most this many offers.
inline constexpr uint32_t kUsesMax = 16384;   // One message lists at most this many used blocks.
inline constexpr uint32_t kOrderKeysMax = 1024;
inline constexpr uint32_t kOrdersMax = 1 << 16;  // One message carries at most this many orders.

enum class CopyReason : uint8_t { kRepair, kDrain, kHot, kRequest };
inline constexpr uint8_t kCopyReasons = 4;
inline constexpr std::array<const char*, kCopyReasons> kCopyReasonNames{"repair", "drain", "hot",
                                                                        "request"};

// Route says how a peer must interpret a node's advertised address.
enum class Route : uint8_t {
  kDirect,
  kAtMaster,  // The node runs on the master's host, so only the address's port is used.
  kOwnHost,   // The node listens on loopback, so only its own host can reach it.
};
inline constexpr uint8_t kRoutes = 3;

// A node sends its NodeState with each report, and the master passes it on to clients.
struct NodeState {
  uint32_t number = 0;
  NodeLoad load;
  Route route = Route::kDirect;
  // The node has received these bytes from other nodes since it started, indexed by CopyReason.
  std::array<uint64_t, kCopyReasons> copied_bytes{};
  uint64_t under_replicated_blocks = 0;  // This count comes from the master.
  uint64_t disk_capacity_bytes = 0;
  uint32_t disks_off = 0;
  void fields(auto& c) {
    c(number)(load)(route, kRoutes);
    for (uint64_t& bytes : copied_bytes) c(bytes);
    c(under_replicated_blocks)(disk_capacity_bytes)(disks_off);
  }
};

// ---- between a node and the master --------------------------------------------------------------

// An Offer reports a block that may need another replica to the master.
struct Offer {
  BlockKey key;
  uint64_t bytes = 0;
  Nanos age = 0;         // The age is the time since the block's last access.
  uint8_t replicas = 1;  // The block should have this many replicas.
  void fields(auto& c) { c(key)(bytes)(age)(replicas); }
};
// UsedBlock reports a put or read of a block that should be replicated (since wire version 4).
struct UsedBlock {
  Offer block;
  uint16_t depth = 0;  // The depth is the block's position in its hash chain.
  bool was_put = false;
  void fields(auto& c) { c(block)(depth)(was_put); }
};
// HotBlock reports a block that other hosts read often.
struct HotBlock {
  BlockKey key;
  uint64_t bytes = 0;
  uint64_t reader = 0;  // This is the reading host's host_id(), or zero for all hosts combined.
  void fields(auto& c) { c(key)(bytes)(reader); }
};
struct OrderDone {
  uint64_t order = 0;
  uint32_t copied = 0;  // This many blocks were copied.
  bool failed = false;  // The order did not finish, so a retry may copy more blocks.
  void fields(auto& c) { c(order)(copied)(failed); }
  // Since wire version 4, a failed order lists the blocks that did arrive and need no retry.
  std::vector<BlockKey> arrived{};
};
struct CopyDelta {
  uint32_t drain = 0;  // Each drain has a new number. Zero means that the node is not draining.
  uint64_t hot_room_bytes = 0;
  uint64_t scan = 0;  // The offers belong to the replica scan with this number.
  std::vector<Offer> offers;
  bool scan_ends = false;
  std::vector<HotBlock> hot;
  std::vector<OrderDone> done;
  void fields(auto& c) {
    c(drain)(hot_room_bytes)(scan).list(offers, kOffersMax, 49)(scan_ends);
    c.list(hot, kOffersMax, 48).list(done, kOrdersMax, 13);
  }
  std::vector<UsedBlock> used{};
  // `used` is incomplete, because the node's log of used blocks overflowed.
  bool uses_lost = false;
  bool drains_all = false;  // The drain also covers the SSD tier.
  uint32_t dry_run = 0;     // Each dry run of a drain has a new number. Zero means none is running.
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
  uint64_t epoch = 0;  // The source node must have this epoch.
  std::vector<BlockKey> keys;
  // A source with several addresses has them listed here. Reported::fields3() encodes this field.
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
  // At the last count, this many of the `left` blocks had no other replica.
  uint64_t only_here = 0;
  void fields(auto& c) {
    c(stage, static_cast<uint8_t>(DrainStage::kFailed) + 1)(moved)(left)(only_here);
  }
};
// DryRun counts the blocks that the cluster would lose without a node (since wire version 4).
struct DryRun {
  uint32_t number = 0;  // The dry run's number is zero until counting has finished.
  uint64_t blocks = 0;  // The node holds this many blocks.
  uint64_t only_here = 0, only_here_bytes = 0;
  // This many of the `only_here` blocks are recent enough for another node to keep them.
  uint64_t young = 0;
  // This many blocks have replicas on other nodes, but too few.
  uint64_t under_replicated_blocks = 0;
  void fields(auto& c) {
    c(number)(blocks)(only_here)(only_here_bytes)(young)(under_replicated_blocks);
  }
};
struct CopyInstructions {
  uint64_t scan = 0;  // The node must run the replica scan with this number, unless it is zero.
  // The master only counts the offered blocks, so their total size does not limit a report.
  bool counts = false;
  bool wants_offers = false;
  bool busy = false;  // Copies are under way in the cluster, so idle nodes report often too.
  std::vector<Order> orders;
  DrainProgress drain;  // The progress refers to the drain number in the node's report.
  void fields(auto& c) { c(scan)(counts)(wants_offers)(busy).list(orders, kOrdersMax, 26)(drain); }
  bool scans_all = false;  // The replica scan serves a dry run, so it covers all blocks.
  // Each entry is 1 if other nodes now hold the corresponding block that a draining node offered.
  std::vector<uint8_t> elsewhere{};
  std::vector<UsedBlock> used{};    // Replicas of these blocks were accessed on other nodes.
  Nanos eviction_age_min = kNever;  // This is the lowest eviction age among the full nodes.
  DryRun dry_run{};
  void fields4(auto& c) {
    c(scans_all).list(elsewhere, kOffersMax).list(used, kUsesMax, 52)(eviction_age_min)(dry_run);
  }
};

// ---- between two nodes --------------------------------------------------------------------------

// Pull fetches blocks from another node, without updating their last-access times or hit counts.
struct Pull {
  static constexpr Type kType = Type::kPull;
  std::vector<BlockKey> keys;
  uint64_t bytes_max = 0;  // The reply stops after the block that reaches this total size.
  void fields(auto& c) { c.list(keys)(bytes_max); }
  // If `confirms` is set, the destination sends a Ping after its commit, and the source does not
  // evict the blocks before then. A block in transit is thus always visible on one of the two
  // nodes.
  bool confirms = false;
  bool by_rdma = false;  // The destination can read the source's slots directly by RDMA.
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
  uint16_t depth = 0;  // The block had this position in the hash chain of its last access.
  uint8_t replicas = 1;
  bool kept = false;
  // If the block was put again after a removal, this is the time since that put. Otherwise it is
  // zero.
  Nanos put_again = 0;
  Label label{};
  void fields(auto& c) {
    c(key)(digest, 32)(version)(length)(part_bytes).list(parts, kPartsMax);
    c(text, kTextKeyBytesMax)(age)(depth)(replicas)(kept)(put_again)(label);
  }
};
// Pulled is the reply to Pull. Its payload is the concatenated bytes of the blocks.
struct Pulled {
  static constexpr Type kType = Type::kPulled;
  uint32_t keys = 0;  // The reply covers this many leading keys of the request.
  std::vector<CopiedBlock> blocks;
  // The destination waits this long before its next pull, to respect the source's rate limit.
  Nanos pause = 0;
  void fields(auto& c) { c(keys).list(blocks, kBatchBlocksMax, 92)(pause); }
  // With RDMA there is no payload, and the destination reads these extents of the source's pool.
  std::vector<Extent> extents{};
  void fields3(auto& c) { c.list(extents, kExtentsMax); }
};

// ---- from clients and tools ---------------------------------------------------------------------

// Drain asks a node to start, cancel or report on moving its blocks to other nodes.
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
  std::string refusal;   // The reason for a refusal is empty if the request was accepted.
  void fields(auto& c) { c(ordered)(refusal); }
};

}  // namespace kvstore::wire
