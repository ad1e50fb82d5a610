// This class remembers recently removed blocks, so that replication cannot bring them back:
//   1. Node B starts to copy a block from node A.
//   2. A client removes the block from both nodes, and B records a tombstone.
//   3. The copy arrives, and admit() refuses it.
//
// If a client removes a key and then puts it again, the new block is replicated as usual.
// All times come from BatchClock (stripes/batch_clock.h).
// Threads: each object belongs to one stripe (1/64) of the block table, whose lock guards it.
#pragma once

#include <unordered_map>
#include <utility>

#include "values/timing.h"
#include "values/types.h"

namespace kvstore {

class Tombstones {
 public:
  void add(uint64_t fingerprint, uint64_t now) {
    if (now >= young_since_ + lifetime()) {
      old_ = std::exchange(young_, {});
      old_until_ = young_until_;
      young_since_ = now;
    }
    young_until_ = now + lifetime();
    if (young_.size() < kKeysMax) {
      young_[fingerprint] = {now};
    } else {
      overflowed_until_ = young_until_;
    }
  }
  // Returns true if the table of removed blocks has recently overflowed. The node then cannot tell
  // which blocks were removed, so it refuses every copy from another node.
  bool covers_all(uint64_t now) const { return now < overflowed_until_; }
  // Returns false if storing this block would undo a removal. That happens when another node sends
  // a copy that was written before the key was removed.
  bool admit(uint64_t fingerprint, uint64_t put_at, uint64_t copied_at) {
    // `copied_at` is when this node asked another node for the block, or zero for a client's put.
    const bool copied = copied_at != 0;
    if (copied && covers_all(copied_at)) return false;
    Times* const times = find(fingerprint, copied ? copied_at : put_at);
    if (times == nullptr) return true;
    if (put_at <= times->removed) return !copied;
    times->put_again = put_at;
    return true;
  }
  bool added_since(uint64_t fingerprint, uint64_t since) {
    const Times* const times = find(fingerprint, since);
    return times != nullptr && times->removed >= since;
  }
  // Returns the time at which a recently removed block was put again, or 0 if it was not.
  uint64_t put_again(uint64_t fingerprint, uint64_t now) {
    const Times* const times = find(fingerprint, now);
    return times == nullptr ? 0 : times->put_again;
  }

 private:
  static uint64_t lifetime() { return static_cast<uint64_t>(2 * timing.copies.copy_ttl / 1'000); }
  static constexpr size_t kKeysMax = 16384;
  struct Times {
    uint64_t removed = 0, put_again = 0;
  };
  Times* find(uint64_t fingerprint, uint64_t now) {
    if (now < young_until_ && young_.contains(fingerprint)) return &young_[fingerprint];
    return now < old_until_ && old_.contains(fingerprint) ? &old_[fingerprint] : nullptr;
  }
  std::unordered_map<uint64_t, Times> young_, old_;
  uint64_t young_since_ = 0, young_until_ = 0, old_until_ = 0, overflowed_until_ = 0;
};

}  // namespace kvstore
