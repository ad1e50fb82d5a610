// The master's plan for copies between nodes: repair, drain, hot blocks, and requests.
//
// The index knows who holds a key, but only the nodes know a block's age and its wanted replica
// count. So after a change of membership each node is *surveyed*: it offers its blocks, youngest
// first, and the offers are checked against the index.
//
//   count what is short → order copies, a window at a time → count again → ...
//
// That ends when nothing is short or a round has not helped. Eviction starts no survey, so copies
// stop when the membership stands still. All of it is soft state: a new master surveys anew.
// The blocks that stay short are looked up again and again, so their count falls as they go.
//
// Threads: any. One call looks at one report's offers, so it holds nothing up for long. No clock,
//   socket or thread in here: `now` is an argument.
#pragma once

#include <cstdint>
#include <deque>
#include <map>
#include <mutex>
#include <string>
#include <unordered_map>
#include <vector>

#include "index/index.h"
#include "values/placement.h"
#include "wire/wire_cluster.h"

namespace kvstore {

class Planner {
 public:
  static constexpr Nanos kRepairAfter = 5'000 * kMillisecond;
  // A block that is hot in all gets at most so many replicas, besides those near its readers.
  static constexpr size_t kSpreadReplicasMax = 8;

  // A suspect that has been silent for `repair_after` counts as lost.
  Planner(const Index& index, Nanos repair_after) : index_(index), repair_after_(repair_after) {}

  // ---- membership
  void admit(const wire::ClusterNode& member, Nanos now);
  void rejoined(NodeNumber number);  // It has forgotten its orders and its survey.
  void forget(NodeNumber number);
  void tick(Nanos now);
  // Nothing is repaired while a node restarts, nor afterwards if it is back in time with its pool.
  // It comes before exchange() or observe(). `id` is the node's disk_id.
  void note_restart(NodeNumber number, const wire::Restart& restart, uint64_t id, Nanos now);

  // ---- reports. `settled`: the index knows what every node holds.
  void heard(NodeNumber number, Nanos now);
  wire::CopyPlan exchange(const wire::NodeState& state, const wire::CopyNews& news, bool settled,
                          Nanos now);
  // A standby's part: it notes the node's state, and passes on the copies that clients asked for.
  wire::CopyPlan observe(const wire::NodeState& state, const wire::CopyNews& news);
  void begin_term();  // It forgets what was under way, and surveys all nodes.

  wire::Replicating replicate(const wire::Replicate& request);
  // Returns how many blocks are short of replicas, of those that this node answers for.
  uint64_t short_blocks(NodeNumber number) const;

 private:
  enum class Phase : uint8_t { kIdle, kWaiting, kCounting, kCopying };
  struct ShortBlock {
    BlockKey key;
    uint8_t replicas = 0;  // wanted
  };
  struct Surveying {
    Phase phase = Phase::kIdle;
    Nanos due = kNever;
    Nanos backoff = 0;
    uint64_t number = 0;
    unsigned rounds = 0;
    uint64_t counted = 0, counted_only_here = 0;  // in the count that is running
    uint64_t short_before = 0;                    // at the count before
    uint64_t ordered = 0, copied = 0;             // in this round
    bool failed = false;                          // in this round
    uint64_t keys_out = 0, bytes_out = 0;         // in orders that are not done
    // Since the last count: blocks have arrived, and an order failed or the membership changed.
    bool arrived = false, disturbed = false;
    std::deque<ShortBlock> short_blocks;  // of the last count, unless the node drains
    void restart() {                      // It drops the pass that is running.
      short_blocks.clear();
      due = 0;
      phase = Phase::kIdle;
    }
  };
  struct Peer {
    wire::ClusterNode member;
    uint64_t host = 0;
    wire::NodeState state;  // Its load is unknown if it speaks wire 1.
    uint32_t drain = 0;
    uint64_t hot_room_bytes = 0;
    Nanos heard = 0;
    bool lost = false;
    bool joined_draining = false;
    bool restarts = false, restarted = false;  // It has announced that; it follows one that has.
    Surveying survey;
    wire::DrainProgress progress;     // `left` counts short blocks, also without a drain
    std::vector<wire::Order> orders;  // not sent yet
    uint64_t keys_in = 0, bytes_in = 0;

    bool is_source() const { return state.load.known && !member.suspect; }
    bool is_destination() const { return is_source() && drain == 0 && !restarts; }
    bool counts_as_replica() const { return !lost && drain == 0; }
  };
  struct Flight {
    NodeNumber source = 0, destination = 0;
    wire::CopyReason reason{};
    uint64_t keys = 0, bytes = 0;
    bool surveyed() const { return reason <= wire::CopyReason::kDrain; }
  };
  struct Away {
    std::string address;
    uint64_t id = 0, epoch = 0;
    Nanos until = 0;
    bool needs_survey = false;  // Something else has happened, which only all nodes can make good.
  };
  using Peers = std::vector<Peer*>;
  class Chooser;

  // REQUIRES (all): mutex_ held.
  Peers peers_of(const Holders& holders);
  void survey_all();
  void finish(uint64_t order, uint32_t copied, bool failed);
  void fail_orders_to(Peer& peer);
  void advance(Peer& peer, bool settled, Nanos now);
  void take_offers(Peer& peer, const wire::CopyNews& news);
  void end_count(Peer& peer, Nanos now);
  void recheck_short_blocks(Peer& peer, size_t keys_max);
  void take_hot(Peer& peer, const std::vector<wire::HotBlock>& hot);
  void order(Peer& source, Peer& destination, wire::CopyReason reason, const BlockKey& key,
             uint64_t bytes);

  const Index& index_;
  const Nanos repair_after_;
  mutable std::mutex mutex_;
  // Guarded by mutex_.
  std::map<NodeNumber, Peer> peers_;
  std::vector<Away> away_;
  std::unordered_map<uint64_t, Flight> flights_;  // by order
  uint64_t next_number_ = 1;                      // of an order or a survey
};

}  // namespace kvstore
