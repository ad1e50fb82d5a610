// PinRoom holds pool slots for the persistent pins that a restarted node has yet to load from its
// SSD. A node in a cluster serves puts before it may read its disks, and their blocks and leases
// could otherwise leave those pins no room.
// Threads: any, but only one at a time may call resize(). Its mutex comes before the pool's.
#pragma once

#include <atomic>

#include "memory/pool.h"

namespace kvstore {

class PinRoom {
 public:
  explicit PinRoom(Pool& pool) : pool_(pool) {}

  // Waits briefly for the pool to grow for a block. Returns false at once if it grows no more.
  using AwaitGrowth = std::function<bool(uint64_t length)>;
  // Holds one slot for each of the sorted `lengths`, and frees all others. It evicts nothing, so if the free
  // memory is too small, the longest blocks get no slot. Packing the slots anew frees them for a
  // moment, so pass `may_repack` only while no client can put.
  void resize(std::span<const uint64_t> lengths, bool may_repack, const AwaitGrowth& await_growth);
  // Takes over an uncommitted slot for a block of this length.
  void add(SlotId slot, uint64_t length);
  // Hands over a slot that is held for a block of this length.
  std::optional<Pool::Taken> take(uint64_t length);
  uint64_t num_slots() const;
  uint64_t bytes() const { return bytes_.load(); }  // Returns the sum of the lengths.

 private:
  std::vector<uint64_t> free_surplus(std::span<const uint64_t> lengths);
  bool hold(std::span<const uint64_t> lengths, std::optional<SizeClass> size_class,
            const AwaitGrowth& await_growth);
  void hold_tightly(std::span<const uint64_t> lengths, const AwaitGrowth& await_growth);

  Pool& pool_;
  mutable std::mutex mutex_;
  std::multimap<uint64_t, Pool::Taken> by_length_;
  std::atomic<uint64_t> bytes_{0};
};

}  // namespace kvstore
