// A client that cannot find a name's value, for example because its node is restarting, stores a
// second one. NamedPutRelay leaves only the later value in the cluster:
//   1. A node reports each put under a name, with the value's checksum (node/named_put_log.h).
//   2. The relay queues the put for every other node that may hold the name. Those are the nodes
//      that the index lists for it, and the nodes of which the index lacks some blocks.
//   3. A connected node gets its queue with the next reply. For any other node, the queue is stored
//      beside the removals that it misses (member_records.h).
//   4. The node drops its value if that differs and is older. A persistent pin goes back the same way.
//   5. The dropped value may have been on its way to a third node. So the relay tells each node that
//      reports the name that this value was replaced.
//
// If a put is reported after a later one, its node hears of the later one, and the other nodes hear
// that its value was replaced (name_history.h). Dates go only to connected nodes. A node that rejoins,
// or whose queue of dates overflows, lists its own dates instead, and the other holders answer.
//
// The queues are bounded. A put that does not fit is forgotten, and never costs another block.
// Callers hold Members::lock(), except for locate(), and pass `now`.
#pragma once

#include "master/member_registry.h"
#include "master/name_history.h"

namespace kvstore {

class NamedPutRelay {
 public:
  NamedPutRelay(const Index& index, Members& members, MemberRegistry& registry)
      : index_(index), members_(members), registry_(registry) {}

  // These are a report's puts in one namespace, with times on this master's clock.
  struct Puts {
    wire::NamedPuts all;
    std::map<NodeNumber, std::vector<wire::NamedPut>> by_other_holder{};
  };
  struct Located {
    std::vector<Puts> for_others, dates_for_others;
    std::vector<wire::NamedPuts> for_reporter, dates_for_reporter;
  };
  // `answered_at` is when the master handled the node's previous message.
  // REQUIRES: the index has the report's changes.
  Located locate(const wire::Report& report, Nanos answered_at, bool leads, Nanos now);
  // Queues the puts of `member` for others, and adds the others' puts to its reply.
  void exchange(Member& member, const wire::Report& report, Located located, Nanos now,
                wire::Reported* reply);
  void begin_term() { history_.begin_term(); }
  // Call this before the registry admits the node, so that it gets its predecessor's queue.
  void on_join(const wire::Join& join);
  // Stores the queues of the nodes that are not connected, or whose storage a joining node brings.
  void store(std::span<const uint64_t> joining_storage = {});

 private:
  using Batch = std::shared_ptr<const wire::NamedPuts>;
  static constexpr uint64_t kExpired = 0;  // All expired nodes share the queue of this epoch.
  // The few names that the index lists at a node compete neither with the many that it may hold, nor
  // with the dates.
  enum class Topic : uint8_t { kUnlisted, kListed, kDates };
  struct QueueId {
    uint64_t epoch = 0;
    Topic topic = Topic::kUnlisted;
    auto operator<=>(const QueueId&) const = default;
  };
  struct Queue {
    std::vector<Batch> batches;
    size_t num_puts = 0;
    size_t num_sent = 0;  // The node's next report confirms so many of the first batches.
  };
  std::vector<Puts> with_holders(std::vector<wire::NamedPuts> news, NodeNumber reporter) const;
  void add(const Member& source, Puts located, Nanos now);
  void queue_for_holders(Puts& located, Topic topic);
  bool queue(QueueId id, const Batch& batch);  // Returns false if the batch does not fit.
  void take(QueueId id, std::vector<wire::NamedPuts>* unsent);

  const Index& index_;
  Members& members_;
  MemberRegistry& registry_;
  std::map<QueueId, Queue> queues_;
  // Nodes list their dates in turn. Many lists at once could make the queues overflow again and again.
  Nanos next_listing_at_ = kLongAgo;
  NameHistory history_;
};

}  // namespace kvstore
