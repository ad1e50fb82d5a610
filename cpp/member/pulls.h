// Pulls queues the blocks that a master has told this node to copy from other nodes. The caller
// (puller.h) does the I/O:
//   1. next() says which blocks to request, and from which node.
//   2. For each block, the caller calls take_slot(), receives the bytes, and calls commit().
//   3. end() requeues any blocks that remain, or saves the result for the master.
//
// All methods are thread-safe, but only one request for blocks may be in flight at a time. The
// class uses no clock or socket: callers pass `now`.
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
  // Cancels all queued copies and discards the unreported results. Call it when the leading master
  // changes.
  void forget();
  // Returns the results of the finished copies, which the caller sends to the master. The node's
  // next report will include the copied blocks.
  std::vector<wire::OrderDone> take_done();
  uint64_t hot_room_bytes() const;

  // A Pull is one request to copy blocks from another node.
  struct Pull {
    wire::Order order;  // order.keys holds only the keys that remain to be copied.
    wire::OrderDone done;
    // `failovers` counts the switches to another address of the source node. A successful request
    // resets it.
    size_t failovers = 0;
    uint64_t generation = 0;
    std::string address{};  // `address` is the source node's address for this request.
    uint64_t bytes_max = 0, room_bytes = 0;
    Nanos asked_at = 0, answered_at = 0;  // The caller sets these around its request.
    uint64_t copy_epoch = 0;  // This is BlockTable::copy_epoch() at the start of the request.
    // needs_retry is true if some blocks could not be copied, and the master should retry them.
    bool needs_retry = false;
    // `asks_again` requests the same blocks once more, and `repeats` counts those requests.
    bool asks_again = false;
    unsigned repeats = 0;
    bool has_other_paths() const { return order.paths.size() > 1; }
  };
  // Returns the earliest start time of the next pull, or kNever if the queue is empty.
  Nanos due() const;
  std::optional<Pull> next(Nanos now);
  static bool is_valid_reply(const Pull& pull, const wire::Pulled& pulled, uint64_t payload_bytes);
  struct Slot {
    std::optional<Pool::Taken> taken;  // `taken` is empty if there is no room for the block.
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
  // generation_ increases whenever all copies are cancelled. end() ignores copies from an earlier
  // generation.
  uint64_t generation_ = 0;
  // If the source node has several addresses, path_turn_ selects one. It is incremented after a
  // network failure.
  size_t path_turn_ = random_id().low >> 1;
  Nanos paused_until_ = 0;  // The rate limit delays the next copy until this time.
};

}  // namespace kvstore
