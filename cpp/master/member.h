// One row of the master's table of members (members.h): one process of a node. Each part of the
// master keeps what it knows of that process here.
#pragma once

#include <atomic>
#include <deque>
#include <map>
#include <memory>
#include <mutex>
#include <optional>

#include "master/index.h"
#include "policy/policy.h"
#include "wire/wire_cluster.h"

namespace kvstore {

// Of IndexFeed.
struct MemberStripes {
  struct Stripe {
    std::optional<Index::Incarnation> current;
    std::optional<Index::Incarnation> filling;  // It is resynchronised beside the current one.
  };
  std::mutex mutex;  // It guards the next three, and is taken inside that of the members.
  std::vector<Stripe> stripes{kStripes};
  size_t num_complete = 0;
  bool ended = false;
  std::atomic<bool> all_complete{false};
};

// Of CopyPlanner.
struct MemberCopies {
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
  bool known = false;  // It has reported in wire 2 or later.
  uint32_t drain = 0;
  uint64_t hot_room_bytes = 0;
  bool joined_draining = false;
  bool restarts = false, restarted = false;  // It has announced that; it follows one that has.
  Surveying survey;
  wire::DrainProgress progress;     // `left` counts short blocks, also without a drain
  std::vector<wire::Order> orders;  // not sent yet
  uint64_t keys_in = 0, bytes_in = 0;
};

// Of Tenancy.
struct MemberUses {
  bool counted = false;  // It is in the cluster's sums, which a suspect is not.
  std::map<std::string, wire::NamespaceUse> by_namespace;
};

// Of EvictionPlanner, whose mutex guards it.
struct MemberVerdicts {
  uint64_t capacity_bytes = 0;  // It is zero unless the node takes plans, and has reported lately.
  uint64_t block_bytes = 0;     // the mean
  NodeLoad load;
  Nanos reported_at = 0;
  std::vector<wire::Verdict> unsent;
  uint64_t num_unsent = 0, num_sent = 0;  // of the victims since its last report
  // What those victims will free. It may be read without the mutex.
  std::atomic<uint64_t> coming_bytes{0};
};

// The members' mutex guards all but `stripes` and `verdicts`.
struct Member {
  wire::ClusterNode node;  // Its number is constant. Its version is zero if it uses gRPC.
  uint64_t host = 0;       // the host_id()
  wire::NodeState state;   // Its load is unknown before its first report, and in wire 1.
  Nanos reported_at = 0;
  bool lost = false;  // It has been silent for so long that its replicas are restored.
  Nanos slow_until = 0, restarts_until = 0;
  std::optional<uint64_t> revocations_seen;  // A node before wire 3 takes none.
  PolicyKind policy = PolicyKind::kLru;

  MemberStripes stripes;
  MemberCopies copies;
  MemberUses uses;
  MemberVerdicts verdicts;

  bool is_source() const { return copies.known && !node.suspect; }
  bool is_destination() const { return is_source() && copies.drain == 0 && !copies.restarts; }
  bool counts_as_replica() const { return !lost && copies.drain == 0; }
};

using MemberTable = std::map<NodeNumber, std::shared_ptr<Member>>;

}  // namespace kvstore
