// The adaptive policy for a cluster. A node sees only parts of a prompt, so the leading master runs
// the policy over the matches, and names the victims in its replies to the nodes' reports.
//
//   a match names a chain → its blocks enter the plan, also those that are not put yet
//   a node reports one of them → verdict "wanted"
//   the nodes' spare room is short → the policy's next victim leaves the plan → verdict "unwanted"
//
// A node evicts unwanted blocks only when it needs their room, and placement sends puts to the
// nodes that have some (node/planned_order.h). Blocks that no match names are left to the nodes'
// LRU. The plan is soft state and may be wrong, which costs only hits.
//
// Threads: any. A match only queues its keys; the work is done in exchange(), a bounded piece at a
//   time. No clock in here: `now` is an argument.
#pragma once

#include <deque>
#include <map>
#include <unordered_set>

#include "master/member.h"
#include "policy/adaptive.h"
#include "values/system.h"
#include "wire/wire_eviction.h"

namespace kvstore {

class EvictionPlanner {
 public:
  explicit EvictionPlanner(const Index& index) : index_(index) {}

  bool has_nodes() const { return has_nodes_.load(std::memory_order_relaxed); }
  void matched(wire::Prompt prompt, Nanos now, bool at_standby = false);
  std::vector<wire::Prompt> take_prompts();  // A standby passes them on to the leader.

  // What a node that takes plans says of itself.
  struct NodeRoom {
    uint64_t capacity_bytes = 0;
    uint64_t block_bytes = 0;  // the mean
    NodeLoad load;
  };
  // `arrived` has the keys that the report has brought. A master that does not lead drops its plan.
  wire::EvictionPlan exchange(const MemberTable& members, NodeNumber number, const NodeRoom& room,
                              std::span<const BlockKey> arrived, bool leads, Nanos now);

 private:
  struct Plan {
    AdaptivePolicy policy;
    std::unordered_map<uint64_t, uint32_t> ids;  // by name; all shards of a block have one
    std::deque<BlockKey> keys;                   // by id
    std::vector<uint32_t> vacant;
    // The names of victims that were not put yet, in two generations.
    std::unordered_set<uint64_t> unwanted, unwanted_before;
    // The last blocks of prompts that are matched and not put yet. A later name overwrites one.
    std::vector<uint64_t> awaited = std::vector<uint64_t>(1 << 14);
    uint64_t& awaited_at(uint64_t name) { return awaited[name % awaited.size()]; }
  };
  struct Queued {
    wire::Prompt prompt;
    Nanos time;
  };

  // REQUIRES (all): mutex_ held.
  uint64_t name_of(const BlockKey& key) const;
  void add_up_room(Nanos now);
  void take_matches();
  void enter(std::span<const BlockKey> chain, Nanos time);
  void note_arrival(MemberVerdicts& node, const BlockKey& key);
  size_t evict_one();
  bool send_to_holders(std::span<const BlockKey> blocks, bool wanted);
  void send(MemberVerdicts& node, const BlockKey& key, bool wanted);

  const Index& index_;
  const uint64_t seed_ = random_id().high;
  std::atomic<bool> has_nodes_{false};
  std::mutex queue_mutex_;  // It guards the next two, and is taken inside mutex_.
  std::deque<Queued> queue_;
  size_t num_queued_ = 0;  // keys
  mutable std::mutex mutex_;
  // Guarded by mutex_.
  const MemberTable* members_ = nullptr;                        // during exchange()
  uint64_t capacity_bytes_ = 0, spare_bytes_ = 0, blocks_ = 0;  // the sums over the members
  std::unique_ptr<Plan> plan_;
};

}  // namespace kvstore
