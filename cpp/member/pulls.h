// Pulls is the state machine for the blocks that a master has ordered this node to copy from other
// nodes. Its caller (puller.h) does the I/O:
//   1. next() returns a pull, and the caller requests its keys from the source.
//   2. For each block, the caller calls take_slot(), receives the bytes, and calls commit().
//   3. end() finishes the order, or requeues its remaining keys.
//
// Any thread may call the class, but only one pull may run at a time. It uses no clock or socket:
// callers pass `now`.
#pragma once

#include <deque>
#include <mutex>
#include <optional>

#include "node/node.h"
#include "wire/wire_copies.h"

namespace kvstore {

class Pulls {
 public:
  Pulls(Node& node, double hot_fraction) : node_(node), hot_fraction_(hot_fraction) {}

  void add(std::vector<wire::Order> orders);
  void forget();  // Drops all orders and results when the leader changes.
  // Returns the finished copy orders. The copied blocks are already committed, so they will appear
  // in the node's next report.
  std::vector<wire::OrderDone> take_done();
  uint64_t hot_room_bytes() const;

  // A Pull is one request to the source node of a copy order.
  struct Pull {
    wire::Order order;  // order.keys holds only the keys that remain to be copied.
    wire::OrderDone done;
    size_t failovers = 0;  // The count of failovers is reset by each successful pull.
    uint64_t generation = 0;
    std::string address{};  // `address` is the source node's address for this request.
    uint64_t bytes_max = 0, room_bytes = 0;
    Nanos asked_at = 0;
    bool lost_blocks = false;  // The flag is set if some blocks failed, but a retry may succeed.
    bool has_other_paths() const { return order.paths.size() > 1; }
  };
  Nanos due() const;  // Returns when the next pull may start, or kNever if none is queued.
  std::optional<Pull> next(Nanos now);
  static bool is_sound(const Pull& pull, const wire::Pulled& pulled, uint64_t payload_bytes);
  struct Slot {
    std::optional<Pool::Taken> taken;  // If no slot was taken, the caller skips the block.
    bool later = false;  // If set, space will soon be free, and the caller should retry.
  };
  Slot take_slot(Pull& pull, const wire::CopiedBlock& block, Nanos now);
  void commit(Pull& pull, const wire::CopiedBlock& block, SlotId slot, bool intact, Nanos now);
  enum class End : uint8_t { kWhole, kRdmaFailed, kPathFailed, kSourceFailed };
  void end(Pull pull, End end, const wire::Pulled& pulled, Nanos now);

 private:
  void finish(const Pull& pull);  // REQUIRES: mutex_ is held.

  Node& node_;
  const double hot_fraction_;
  mutable std::mutex mutex_;
  // mutex_ guards the fields below.
  std::deque<Pull> queue_;
  std::vector<wire::OrderDone> done_;
  // This counter lets end() ignore the result of a copy that forget() has cancelled.
  uint64_t generation_ = 0;
  // This counter selects one of a source's addresses, and advances with each failover.
  size_t path_turn_ = random_id().low >> 1;
  Nanos paused_until_ = 0;  // Pulls pause until this time to respect the copy rate limit.
};

}  // namespace kvstore
