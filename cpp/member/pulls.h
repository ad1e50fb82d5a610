// The copies that a master has ordered to this node, as a step machine. puller.h moves the bytes.
//
//   next() → the caller asks the source → take_slot() and commit() for each block → end()
//
// Threads: any, but one pull at a time. No clock or socket in here: `now` is an argument.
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
  void forget();  // The master that gave the orders is gone.
  // The blocks of these orders are in the table by now, so the next report has them.
  std::vector<wire::OrderDone> take_done();
  uint64_t hot_room_bytes() const;

  // One request to the source of an order.
  struct Pull {
    wire::Order order;  // Its keys are those that are left.
    wire::OrderDone done;
    size_t failovers = 0;  // since its last progress
    uint64_t generation = 0;
    std::string address{};  // to ask at
    uint64_t bytes_max = 0, room_bytes = 0;
    Nanos asked_at = 0;
    bool lost_blocks = false;  // Another try may bring them.
    bool has_other_paths() const { return order.paths.size() > 1; }
  };
  Nanos due() const;  // of the next pull; kNever without one
  std::optional<Pull> next(Nanos now);
  static bool is_sound(const Pull& pull, const wire::Pulled& pulled, uint64_t payload_bytes);
  struct Slot {
    std::optional<Pool::Taken> taken;  // Without one the block is skipped.
    bool later = false;                // Room is coming, so the caller asks again.
  };
  Slot take_slot(Pull& pull, const wire::CopiedBlock& block, Nanos now);
  void commit(Pull& pull, const wire::CopiedBlock& block, SlotId slot, bool intact, Nanos now);
  enum class End : uint8_t { kWhole, kRdmaFailed, kPathFailed, kSourceFailed };
  void end(Pull pull, End end, const wire::Pulled& pulled, Nanos now);

 private:
  void finish(const Pull& pull);  // REQUIRES: mutex_ held.

  Node& node_;
  const double hot_fraction_;
  mutable std::mutex mutex_;
  // Guarded by mutex_.
  std::deque<Pull> queue_;
  std::vector<wire::OrderDone> done_;
  uint64_t generation_ = 0;                  // It grows with each forget().
  size_t path_turn_ = random_id().low >> 1;  // among a source's addresses
  Nanos paused_until_ = 0;                   // for the copy rate
};

}  // namespace kvstore
