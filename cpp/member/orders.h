// A node's part in the plan for copies: it answers the leading master's surveys, reports the uses of
// replicas, and queues its orders. It ignores a master once any other has reported a later term.
//
// Threads: any; each master, named by its index below kMastersMax, has a reporter. No clock or
//   socket in here: `now` is an argument.
#pragma once

#include <array>
#include <mutex>
#include <optional>

#include "member/log_event.h"
#include "member/pulls.h"
#include "member/replica_scan.h"
#include "wire/wire_cluster.h"

namespace kvstore {

class Orders {
 public:
  Orders(Node& node, Pulls& pulls, LogEvent log)
      : node_(node), pulls_(pulls), log_(std::move(log)) {}

  bool on_connect(size_t master, uint64_t epoch);  // False if another address reaches it already.
  void on_disconnect(size_t master);

  wire::CopyDelta delta(size_t master, Nanos now);  // Only the leader gets all of it.
  // `drain` is the number that the report had. It returns true if there are new pulls or chores.
  bool on_reply(size_t master, const Address& address, wire::Reported reported, uint16_t version,
                uint32_t drain, Nanos now);
  bool follows(size_t master) const;         // It is the leader.
  bool busy(size_t master) const;            // The leader wants frequent reports.
  bool offering(size_t master) const;        // It wants the next offers at once.
  uint64_t under_replicated_blocks() const;  // of this node, as the leader has counted them

  void list_blocks(Nanos now);  // if a survey waits for that; it takes long for a large node

  // Returns the progress of a stop's drain, and whether to go on waiting: a leader answers, or may
  // yet be elected.
  std::pair<wire::DrainProgress, bool> drain_progress(Nanos now) const;

 private:
  // REQUIRES (both): mutex_ held.
  void follow(std::optional<size_t> leader, uint64_t term);
  void unfollow(size_t master);

  Node& node_;
  Pulls& pulls_;
  const LogEvent log_;
  mutable std::mutex mutex_;
  // Guarded by mutex_.
  std::array<uint64_t, kMastersMax> epochs_{};
  std::array<uint64_t, kMastersMax> terms_{};  // the last that each master knew of
  std::optional<size_t> leader_;
  uint64_t term_ = 0, refused_term_ = 0;
  uint64_t num_leaders_ = 0;              // Each numbers its orders and surveys from the start.
  Nanos replied_at_ = 0;                  // the leader
  wire::CopyInstructions plan_;           // the last one, without its orders
  uint64_t under_replicated_blocks_ = 0;  // The last leader's count stands while nobody leads.
  ReplicaScan scan_;
};

}  // namespace kvstore
