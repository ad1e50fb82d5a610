// Wire 2: copies between nodes (docs/wire.md). Nodes offer blocks, the master gives orders, and the
// destination pulls from the source.
#pragma once

#include <array>
#include <cstdint>
#include <string>
#include <vector>

#include "values/types.h"
#include "wire/wire_messages.h"
#include "wire/wire_tenants.h"

namespace kvstore::wire {

inline constexpr uint32_t kOffersMax = 2048;     // in one report
inline constexpr uint32_t kUsesMax = 16384;      // in one report or reply
inline constexpr uint32_t kOrderKeysMax = 1024;  // of one order
inline constexpr uint32_t kOrdersMax = 1 << 16;  // in one message

enum class CopyReason : uint8_t { kRepair, kDrain, kHot, kRequest };
inline constexpr uint8_t kCopyReasons = 4;
inline constexpr std::array<const char*, kCopyReasons> kCopyReasonNames{"repair", "drain", "hot",
                                                                        "request"};

// How a node's address is to be read.
enum class Route : uint8_t {
  kDirect,
  kAtMaster,  // It is on the master's host: the address gives only the port.
  kOwnHost,   // It listens on loopback, so only its own host reaches it.
};
inline constexpr uint8_t kRoutes = 3;

// What a node says of itself with each report, and the master passes on.
struct NodeState {
  uint32_t number = 0;
  NodeLoad load;
  Route route = Route::kDirect;
  std::array<uint64_t, kCopyReasons> copied_bytes{};  // to it, since its start
  uint64_t under_replicated_blocks = 0;               // as the master has counted them
  uint64_t disk_capacity_bytes = 0;
  uint32_t disks_off = 0;
  void fields(auto& c) {
    c(number)(load)(route, kRoutes);
    for (uint64_t& bytes : copied_bytes) c(bytes);
    c(under_replicated_blocks)(disk_capacity_bytes)(disks_off);
  }
};

// ---- between a node and the master ---------------------------------------------------------------

// A block that may need another replica.
struct Offer {
  BlockKey key;
  uint64_t bytes = 0;
  Nanos age = 0;         // since its last use
  uint8_t replicas = 1;  // wanted
  void fields(auto& c) { c(key)(bytes)(age)(replicas); }
};
// Wire 4: a block that wants replicas has been put or used.
struct UsedBlock {
  Offer block;
  uint16_t depth = 0;  // in its chain
  bool was_put = false;
  void fields(auto& c) { c(block)(depth)(was_put); }
};
// A block that other hosts read often.
struct HotBlock {
  BlockKey key;
  uint64_t bytes = 0;
  uint64_t reader = 0;  // the host_id() of one of them; zero: all of them together
  void fields(auto& c) { c(key)(bytes)(reader); }
};
struct OrderDone {
  uint64_t order = 0;
  uint32_t copied = 0;  // blocks
  bool failed = false;  // Another try may bring more.
  void fields(auto& c) { c(order)(copied)(failed); }
  std::vector<BlockKey> arrived{};  // Wire 4, of one that has failed: these need no other try.
};
struct CopyDelta {
  uint32_t drain = 0;  // It is another number for each drain, and zero if the node does not drain.
  uint64_t hot_room_bytes = 0;
  uint64_t scan = 0;  // that the offers belong to
  std::vector<Offer> offers;
  bool scan_ends = false;
  std::vector<HotBlock> hot;
  std::vector<OrderDone> done;
  void fields(auto& c) {
    c(drain)(hot_room_bytes)(scan).list(offers, kOffersMax, 49)(scan_ends);
    c.list(hot, kOffersMax, 48).list(done, kOrdersMax, 13);
  }
  std::vector<UsedBlock> used{};
  bool uses_lost = false;   // There were too many to keep.
  bool drains_all = false;  // The drain covers the lower tier too.
  uint32_t dry_run = 0;     // It is another number for each dry run, and zero without one.
  void fields4(auto& c) {
    c.list(used, kUsesMax, 52)(uses_lost)(drains_all)(dry_run);
    for (OrderDone& each : done) c.list(each.arrived);
  }
};

struct Order {
  uint64_t id = 0;
  CopyReason reason = CopyReason::kRepair;
  std::string source;  // its address
  Route route = Route::kDirect;
  uint64_t epoch = 0;  // of the source
  std::vector<BlockKey> keys;
  std::vector<std::string> paths{};  // of the source, if it has several; Reported carries them
  void fields(auto& c) {
    c(id)(reason, kCopyReasons)(source, 1024)(route, kRoutes)(epoch).list(keys);
  }
};
enum class DrainStage : uint8_t { kNone, kRunning, kDone, kNoDestination, kNoMaster, kFailed };
struct DrainProgress {
  DrainStage stage = DrainStage::kNone;
  uint64_t moved = 0;      // blocks
  uint64_t left = 0;       // blocks that are still short of replicas elsewhere
  uint64_t only_here = 0;  // of these, at the last count
  void fields(auto& c) {
    c(stage, static_cast<uint8_t>(DrainStage::kFailed) + 1)(moved)(left)(only_here);
  }
};
// Wire 4: what the cluster would lack without a node.
struct DryRun {
  uint32_t number = 0;  // It is zero until the count has ended.
  uint64_t blocks = 0;  // that the node holds
  uint64_t only_here = 0, only_here_bytes = 0;
  uint64_t young = 0;                    // of these: they are younger than what any node evicts
  uint64_t under_replicated_blocks = 0;  // Other nodes have them, but fewer than are wanted.
  void fields(auto& c) {
    c(number)(blocks)(only_here)(only_here_bytes)(young)(under_replicated_blocks);
  }
};
struct CopyInstructions {
  uint64_t scan = 0;    // that the node is to answer; zero: none
  bool counts = false;  // The offers are only counted, so their bytes do not bound a report.
  bool wants_offers = false;
  bool busy = false;  // Copies are under way in the cluster, so idle nodes report often too.
  std::vector<Order> orders;
  DrainProgress drain;  // of the drain that the report named
  void fields(auto& c) { c(scan)(counts)(wants_offers)(busy).list(orders, kOrdersMax, 26)(drain); }
  bool scans_all = false;            // The survey is for a dry run, and so of all blocks.
  std::vector<uint8_t> elsewhere{};  // For each offer of a drain: 1 if other nodes have taken over.
  std::vector<UsedBlock> used{};     // at other nodes
  Nanos eviction_age_min = kNever;   // of the full nodes
  DryRun dry_run{};
  void fields4(auto& c) {
    c(scans_all).list(elsewhere, kOffersMax).list(used, kUsesMax, 52)(eviction_age_min)(dry_run);
  }
};

// ---- between two nodes ---------------------------------------------------------------------------

// The source neither touches these blocks nor counts them as hits.
struct Pull {
  static constexpr Type kType = Type::kPull;
  std::vector<BlockKey> keys;
  uint64_t bytes_max = 0;  // The answer ends with the block that reaches it.
  void fields(auto& c) { c.list(keys)(bytes_max); }
  // The destination sends a Ping after its commit, and the source evicts none of the blocks until
  // then. So one of the two always shows a block that is being copied.
  bool confirms = false;
  bool by_rdma = false;  // It also would read the slots itself.
  void fields3(auto& c) { c(confirms)(by_rdma); }
};
// All that a copy keeps of its block.
struct CopiedBlock {
  BlockKey key;
  std::string digest;  // of its namespace
  uint32_t version = 0;
  uint64_t length = 0;
  uint64_t part_bytes = 0;
  Checksums parts;
  std::string text;
  Nanos age = 0;
  uint16_t depth = 0;  // in the chain of its last use
  uint8_t replicas = 1;
  bool kept = false;
  Nanos put_again = 0;  // How long ago, if that followed a removal of its key; else zero.
  Label label{};
  void fields(auto& c) {
    c(key)(digest, 32)(version)(length)(part_bytes).list(parts, kPartsMax);
    c(text, kTextKeyBytesMax)(age)(depth)(replicas)(kept)(put_again)(label);
  }
};
// The payload is the blocks, one after the other.
struct Pulled {
  static constexpr Type kType = Type::kPulled;
  uint32_t keys = 0;  // how many of the leading keys this answers
  std::vector<CopiedBlock> blocks;
  Nanos pause = 0;  // before the next pull, so that the source keeps its copy rate
  void fields(auto& c) { c(keys).list(blocks, kBatchBlocksMax, 92)(pause); }
  std::vector<Extent> extents{};  // of the source's memory, in place of the payload
  void fields3(auto& c) { c.list(extents, kExtentsMax); }
};

// ---- from clients and tools ----------------------------------------------------------------------

// To a node.
struct Drain {
  static constexpr Type kType = Type::kDrain;
  enum class Action : uint8_t { kLook, kBegin, kCancel };
  Action action = Action::kLook;
  void fields(auto& c) { c(action, static_cast<uint8_t>(Action::kCancel) + 1); }
  bool dry_run = false;  // It only counts what would be lost.
  void fields4(auto& c) { c(dry_run); }
};
struct Draining {
  static constexpr Type kType = Type::kDraining;
  DrainProgress progress;
  void fields(auto& c) { c(progress); }
  DryRun dry_run{};
  void fields4(auto& c) { c(dry_run); }
};

// To the master: copy these blocks to `node`, or without one until `replicas` nodes have them.
struct Replicate {
  static constexpr Type kType = Type::kReplicate;
  std::vector<BlockKey> keys;
  std::string node;
  uint8_t replicas = 1;
  void fields(auto& c) { c.list(keys)(node, 1024)(replicas); }
};
struct Replicating {
  static constexpr Type kType = Type::kReplicating;
  uint32_t ordered = 0;  // copies
  std::string refusal;   // why there are none; it is empty if the request was taken
  void fields(auto& c) { c(ordered)(refusal); }
};

}  // namespace kvstore::wire
