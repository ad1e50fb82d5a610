// CopyScheduler decides which blocks to copy between nodes: for repair, for drains, for hot blocks,
// and at a client's request.
//
// The master knows where each block is, but not how old it is or how many replicas it should have.
// Nodes report these facts whenever a block is put or used (node/use_log.h). After a node joins or
// leaves, the master also asks nodes to list their blocks, which is called a *replica scan*.
//
// For example, block K is on nodes A and B, and B fails:
//   1. The leader asks A to list its blocks, most recently used first.
//   2. The index shows that K has too few replicas, so K is queued for copying.
//   3. When node C next reports, the reply tells C to fetch K from A.
//   4. C fetches K. It reports the new block first, and then that the copy is done.
//
// There is no point in copying a block that the destination would evict immediately. If no node
// would keep the block, it stays under-replicated until a node gains room. It then counts as
// *skipped*, which is no health problem.
//
// A repair or a drain also gives a block's persistent pin to the replicas that lack it.
//
// When a node evicts a replica, the scheduler does not react by making a new one.
//
// A node is drained in rounds. Each round first counts the blocks that need a replica elsewhere,
// and then copies them. It skips the blocks that an earlier round has handled.
//
// The scheduler persists nothing. A new leader rebuilds the state by scanning every node's blocks.
//
// Callers must hold Members::lock(), and each call examines a bounded number of blocks. The class
// has no clock, socket or thread: callers pass `now`.
#pragma once

#include "master/copy_orders.h"
#include "master/destination_chooser.h"

namespace kvstore {

class CopyScheduler {
 public:
  // To balance load, a hot block is spread over at most this many nodes. A host that reads the
  // block often can get an extra replica.
  static constexpr size_t kSpreadReplicasMax = 8;

  CopyScheduler(Index& index, const Members& members) : index_(index), members_(members) {}

  // ---- membership
  void on_event(Member& member, Members::Event event);
  void tick(Nanos now);
  // Rechecks a few under-replicated blocks. Call it after tick(), until it returns false.
  bool recheck_some();
  // Tracks a warm restart, in which a node keeps its blocks. While the master waits for the node to
  // return, those blocks still count as replicas.
  //
  // Call this for each report, before exchange() or observe(). `id` is the node's disk_id.
  void note_restart(Member& member, const wire::Restart& restart, uint64_t id, Nanos now);
  void give_up_restart(const Member& member);
  bool any_restarts() const { return !away_.empty(); }

  // ---- reports
  // The leader calls this for each report from a node. It returns the node's next instructions.
  // Pass settled=true once all nodes have reported their blocks.
  wire::CopyInstructions exchange(Member& member, const wire::CopyDelta& delta, bool settled,
                                  Nanos now);
  // A standby master calls this instead of exchange(). It starts no repairs or drains. It only
  // forwards block accesses and the clients' copy requests.
  wire::CopyInstructions observe(Member& member, const wire::CopyDelta& delta);
  // Starts a term as leader: drops all work in progress, and schedules a scan of every node.
  void begin_term();

  void replicate(std::span<const BlockKey> keys, const std::string& node, uint8_t replicas,
                 Nanos now, wire::Replicating* answer);

 private:
  using Pass = MemberCopies::Pass;
  using Nodes = DestinationChooser::Nodes;
  struct Away {
    NodeNumber number = 0;
    std::string address;
    uint64_t id = 0;
    std::vector<uint64_t> storage;  // These are the ids of the node's disks and of its kept pool.
    Nanos until = 0;
    // If set, the master scans the cluster for under-replicated blocks once this node is back.
    bool needs_repair = false;
  };
  struct Replicas {
    Nodes holders;  // Nodes that have the block in DRAM come first.
    // `count` is the number of replicas. Replicas on restarting nodes are included, and those on
    // failed or draining nodes are not.
    size_t count = 0;
    bool has(const Member& member) const { return std::ranges::count(holders, &member) > 0; }
    // A replica on a restarting or silent node may lack the pin, and that node takes no orders.
    bool can_take_pin() const { return std::ranges::any_of(holders, &Member::is_destination); }
  };
  struct Counted {
    NodeNumber owner = 0;
    uint8_t replicas = 0;
    bool is_skipped = false;  // It is true if the block is too old for the nodes that lack it.
  };
  // These are the copies that the uses of one under-replicated block have ordered in vain.
  struct Refusals {
    std::set<NodeNumber> nodes;  // Later uses avoid these nodes, until no other is left.
    uint8_t retries = 0;         // So many of the copies were tried again at once.
  };

  // ---- copy_scheduler.cc
  template <class Blocks, class KeyOf>
  std::vector<Replicas> replicas_of(const Blocks& blocks, KeyOf&& key_of) const {
    std::vector<BlockKey> keys;
    keys.reserve(blocks.size());
    for (const auto& block : blocks) keys.push_back(std::invoke(key_of, block));
    return locate(keys);
  }
  std::vector<Replicas> locate(std::span<const BlockKey> keys) const;
  void on_loss(bool repairs, bool restarts_drains = true);
  void note_losses(MemberCopies::Losses& losses, uint64_t reported, Nanos now);
  void note_room(Member& member, Nanos now);
  void on_destination(Member& member);
  void end_restarts(const std::function<bool(const Away&)>& ends, bool repairs);
  void note_drain(Member& member, const wire::CopyDelta& delta);
  void take_accesses(Member& member, const wire::CopyDelta& delta, std::optional<Nanos> repairs_at);
  void take_hot(Member& member, const std::vector<wire::HotBlock>& hot);
  wire::CopyInstructions take_instructions(Member& member) const;
  void note_progress(Member& member, const wire::CopyDelta& delta, Nanos now);
  void add_next_work(Member& member, bool may_order, wire::CopyInstructions* instructions);

  bool count_under_replicated(Member& member, const UnderReplicatedBlock& block,
                              const Replicas& replicas);
  void set_skipped(const BlockKey& key, bool is_skipped);
  bool has_destination(const Member& source, const Nodes& holders) const;
  void recheck(std::span<const BlockKey> keys);
  void order_queued(Member& source, Nanos now);
  Member* choose_destination(Member& source, const UnderReplicatedBlock& block,
                             const Nodes& holders, DestinationChooser& chooser, Nanos now);
  void order_pins(Member& source, const UnderReplicatedBlock& block, const Nodes& holders);
  void rescan_other_holders(std::span<const BlockKey> keys, NodeNumber source);
  void on_order_end(const CopyOrders::Flight& flight, const wire::OrderDone& done);
  void note_at_source(const CopyOrders::Flight& flight, const wire::OrderDone& done);
  uint64_t requeue_passed_over(const CopyOrders::Flight& flight, uint64_t copied, Member& source);

  // ---- replica_scans.cc
  void begin_scan(Member& member, uint32_t dry_run, bool settled, Nanos now);
  void take_candidates(Member& member, const wire::CopyDelta& delta, Nanos now,
                       wire::CopyInstructions* instructions);
  void end_scan(Member& member, Nanos now);
  void end_drain_count(Member& member, Nanos now);
  Nanos oldest_age_kept(const Member& without) const;

  Index& index_;
  const Members& members_;
  CopyOrders orders_{members_,
                     [this](const auto& flight, const auto& done) { on_order_end(flight, done); }};
  std::vector<Away> away_;
  std::map<std::array<uint8_t, kKeyBytes>, Counted> under_replicated_;
  std::unordered_map<BlockKey, Refusals, HashKey> refusals_;  // Its keys are in under_replicated_.
  // Each tick() checks some of the under-replicated blocks. This is the last key that it checked.
  BlockKey last_rechecked_key_;
  size_t rechecks_due_ = 0;
  Nanos eviction_age_min_ = kNever;
  uint64_t next_scan_ = 1;
};

}  // namespace kvstore
