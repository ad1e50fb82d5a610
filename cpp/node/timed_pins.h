// The pins that the node ends by itself at a deadline. They outlive the session that has set them.
// An owner has at most one on each block, and they count against the tenant's quota as any pin does.
//
// A *soft* pin, as Mooncake has them, also gives way: those of a namespace take at most a quarter of
// the pool, and they end when a put finds no room or a firm pin is refused.
// Threads: any; the mutex comes before a stripe's. No clock in here: `now` is an argument.
#pragma once

#include <map>
#include <set>

#include "node/table.h"

namespace kvstore {

class TimedPins {
 public:
  TimedPins(BlockTable& table, uint64_t pool_bytes)
      : table_(table), soft_bytes_max_(pool_bytes / 4) {}

  // It replaces the owner's earlier pin. Returns false if the block is not in DRAM, or the pin is refused.
  bool pin(uint64_t owner, const BlockKey& key, const Namespace& space, Nanos deadline, bool soft);
  // Returns false if the owner's pin has ended already.
  bool unpin(uint64_t owner, const BlockKey& key);
  bool has_any() const { return next_deadline_.load(std::memory_order_relaxed) != kNever; }
  // These two return whether they have ended any. A null `space` stands for all.
  bool end_expired(Nanos now);
  bool end_soft(const Namespace* space);

 private:
  using Name = std::pair<uint64_t, std::array<uint8_t, kKeyBytes>>;  // an owner and a key
  using Queue = std::set<std::pair<Nanos, Name>>;                    // by deadline
  struct Pin {
    const Namespace* space = nullptr;
    Nanos deadline = 0;
    uint64_t generation = 0, bytes = 0;
  };
  struct Soft {
    Queue queue;
    uint64_t bytes = 0;
  };
  static constexpr size_t kSweepMin = 1024;
  // REQUIRES (both): mutex_ is held.
  bool end(Name name);
  void sweep_removed();

  BlockTable& table_;
  const uint64_t soft_bytes_max_;
  std::atomic<Nanos> next_deadline_{kNever};  // No pin expires earlier. It changes under mutex_.
  std::mutex mutex_;
  // Guarded by mutex_.
  std::map<Name, Pin> pins_;
  Queue queue_;
  std::map<const Namespace*, Soft> soft_;  // None of these is empty.
  size_t sweep_at_ = kSweepMin;
};

}  // namespace kvstore
