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
// Threads: any; callers hold the members' lock. One call looks at one report's offers, so it holds
//   nothing up for long. No clock, socket or thread in here: `now` is an argument.
#pragma once

#include <cstdint>
#include <deque>
#include <map>
#include <mutex>
#include <string>
#include <unordered_map>
#include <vector>

#include "master/members.h"
#include "values/placement.h"
#include "wire/wire_cluster.h"

namespace kvstore {

class CopyPlanner {
 public:
  // A block that is hot in all gets at most so many replicas, besides those near its readers.
  static constexpr size_t kSpreadReplicasMax = 8;

  CopyPlanner(const Index& index, const Members& members) : index_(index), members_(members) {}

  // ---- membership
  void on_event(Member& member, Members::Event event);
  void tick(Nanos now);
  // Nothing is repaired while a node restarts, nor afterwards if it is back in time with its pool.
  // It comes before exchange() or observe(). `id` is the node's disk_id.
  void note_restart(Member& member, const wire::Restart& restart, uint64_t id, Nanos now);

  // ---- reports. `settled`: the index knows what every node holds.
  wire::CopyPlan exchange(Member& member, const wire::CopyDelta& delta, bool settled, Nanos now);
  // A standby's part: it notes the node's state, and passes on the copies that clients asked for.
  wire::CopyPlan observe(Member& member, const wire::CopyDelta& delta);
  void begin_term();  // It forgets what was under way, and surveys all nodes.

  void replicate(std::span<const BlockKey> keys, const std::string& node, uint8_t replicas,
                 wire::Replicating* answer);

 private:
  using Peer = Member;
  using Phase = MemberCopies::Phase;
  using ShortBlock = MemberCopies::ShortBlock;
  using Surveying = MemberCopies::Surveying;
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

  Peers peers_of(const Holders& holders);
  void survey_all();
  void finish(uint64_t order, uint32_t copied, bool failed);
  void fail_orders_to(Peer& peer);
  void advance(Peer& peer, bool settled, Nanos now);
  void take_offers(Peer& peer, const wire::CopyDelta& news);
  void end_count(Peer& peer, Nanos now);
  void recheck_short_blocks(Peer& peer, size_t keys_max);
  void take_hot(Peer& peer, const std::vector<wire::HotBlock>& hot);
  void order(Peer& source, Peer& destination, wire::CopyReason reason, const BlockKey& key,
             uint64_t bytes);

  const Index& index_;
  const Members& members_;
  std::vector<Away> away_;
  std::unordered_map<uint64_t, Flight> flights_;  // by order
  uint64_t next_number_ = 1;                      // of an order or a survey
};

}  // namespace kvstore
