// The master's plan for copies between nodes: repair, drains, hot blocks, and requests.
//
// The index knows who holds a key, but only the nodes know a block's age and its wanted replicas. They
// tell them in two ways: a block is *used* or put (node/use_log.h), or a node is *surveyed* after a
// change of the members, and offers its blocks, youngest first. One rule then applies:
//
//   a block has too few replicas → it is *short*, and queued at a holder → copied, or given up for its age
//
// A short block is counted until it has its replicas or is gone. Eviction alone starts no copy.
// A drain counts, copies each block once, and counts again; further rounds take only newer blocks.
// All of it is soft state: a new leader surveys all nodes.
//
// Threads: any; callers hold the members' lock. One call looks at a bounded number of blocks.
//   No clock, socket or thread in here: `now` is an argument.
#pragma once

#include "master/copy_orders.h"
#include "master/destination_chooser.h"

namespace kvstore {

class CopyScheduler {
 public:
  // A block that is hot in all gets at most so many replicas, besides those near its readers.
  static constexpr size_t kSpreadReplicasMax = 8;

  CopyScheduler(Index& index, const Members& members) : index_(index), members_(members) {}

  // ---- membership
  void on_event(Member& member, Members::Event event);
  void tick(Nanos now);
  // The blocks of a node that restarts with its pool count as replicas until it is back or overdue.
  // The index hides them meanwhile, and this class ends them there. It comes before exchange() or
  // observe(). `id` is the node's disk_id.
  void note_restart(Member& member, const wire::Restart& restart, uint64_t id, Nanos now);
  void give_up_restart(const Member& member);
  bool any_restarts() const { return !away_.empty(); }

  // ---- reports. `settled`: the index knows what every node holds.
  wire::CopyInstructions exchange(Member& member, const wire::CopyDelta& delta, bool settled,
                                  Nanos now);
  // A standby's part: it notes the node's state, and passes on uses and the copies that clients asked for.
  wire::CopyInstructions observe(Member& member, const wire::CopyDelta& delta);
  void begin_term();  // It forgets what was under way, and surveys all nodes.

  void replicate(std::span<const BlockKey> keys, const std::string& node, uint8_t replicas,
                 Nanos now, wire::Replicating* answer);

 private:
  using Pass = MemberCopies::Pass;
  using Nodes = DestinationChooser::Nodes;
  struct Away {
    NodeNumber number = 0;
    std::string address;
    uint64_t id = 0;
    Nanos until = 0;
    bool needs_repair = false;  // Something else has happened, which its return must make good.
  };
  struct Replicas {
    Nodes holders;     // DRAM comes first.
    size_t count = 0;  // those that count as replicas, with the nodes that restart
    bool has(const Member& member) const { return std::ranges::count(holders, &member) > 0; }
  };
  struct Counted {
    NodeNumber owner = 0;
    uint8_t replicas = 0;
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
  void on_loss(bool repairs);
  void on_destination(Member& member);
  void end_restarts(const std::function<bool(const Away&)>& ends, bool repairs);
  void note_drain(Member& member, const wire::CopyDelta& delta);
  void take_uses(Member& member, const wire::CopyDelta& delta, std::optional<Nanos> repairs_at);
  void take_hot(Member& member, const std::vector<wire::HotBlock>& hot);
  wire::CopyInstructions take_instructions(Member& member) const;
  void note_progress(Member& member, const wire::CopyDelta& delta, Nanos now);
  void add_next_work(Member& member, bool may_order, wire::CopyInstructions* instructions);

  bool count_under_replicated(Member& member, const UnderReplicatedBlock& block,
                              const Replicas& replicas);
  void recheck(std::span<const BlockKey> keys);
  void order_queued(Member& source, Nanos now);
  void on_order_end(const CopyOrders::Flight& flight, const wire::OrderDone& done);

  // ---- replica_scans.cc
  void begin_scan(Member& member, uint32_t dry_run, bool settled, Nanos now);
  void take_offers(Member& member, const wire::CopyDelta& delta, Nanos now,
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
  BlockKey rechecked_;  // The next tick goes on after this key.
  Nanos eviction_age_min_ = kNever;
  uint64_t next_scan_ = 1;
};

}  // namespace kvstore
