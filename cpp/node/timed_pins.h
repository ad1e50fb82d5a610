// TimedPins holds the pins that protect a block from eviction until a deadline. They outlive the
// client's session, and count against the tenant's quota. An owner can have one such pin per block.
//
// The table holds the soft pins (eviction/soft_pins.h). They have deadlines too, so all methods but
// pin() and unpin() include them.
// Threads: any. Take mutex_ before any block table lock. The class reads no clock.
#pragma once

#include <map>
#include <set>

#include "node/table.h"

namespace kvstore {

class TimedPins {
 public:
  explicit TimedPins(BlockTable& table) : table_(table) {}

  // Pins a block until `deadline`, replacing the owner's earlier pin on it. Returns false if the
  // block is not in DRAM or the pin is refused.
  bool pin(uint64_t owner, const BlockKey& key, const Namespace& space, Nanos deadline);
  // Returns false if the owner's pin has ended already.
  bool unpin(uint64_t owner, const BlockKey& key);
  bool has_any() const {
    return next_deadline_.load(std::memory_order_relaxed) != kNever || table_.soft_pins().any();
  }
  // Returns the bytes that the namespace's timed pins hold. A block counts once for each of its pins,
  // and may still count for a while after its removal.
  uint64_t bytes(const Namespace& space);
  // The next two methods return whether they released any pin.
  bool end_expired(Nanos now);
  bool end_all(const Namespace& space);

 private:
  // A pin is identified by its owner and its block's key.
  using Name = std::pair<uint64_t, std::array<uint8_t, kKeyBytes>>;
  using Queue = std::set<std::pair<Nanos, Name>>;  // A Queue orders pins by deadline.
  struct Pin {
    const Namespace* space = nullptr;
    Nanos deadline = 0;
    uint64_t generation = 0, bytes = 0;
  };
  static constexpr size_t kSweepMin = 1024;
  // REQUIRES: mutex_ is held for end() and sweep_removed().
  bool end(Name name);
  void sweep_removed();

  BlockTable& table_;
  // No pin expires before this time. The value is written under mutex_ and read without it.
  std::atomic<Nanos> next_deadline_{kNever};
  std::mutex mutex_;
  // mutex_ guards the members below.
  std::map<Name, Pin> pins_;
  Queue queue_;
  std::map<const Namespace*, uint64_t> bytes_;  // Only namespaces with pinned bytes have an entry.
  size_t sweep_at_ = kSweepMin;
};

}  // namespace kvstore
