// ReplicaScan sends a list of the node's blocks to the master in batches, most recently used first,
// so that the master can find the under-replicated ones.
// The class is not thread-safe, and reads no clock: callers pass `now`.
#pragma once

#include <cstdint>
#include <utility>
#include <vector>

#include "wire/wire_copies.h"

namespace kvstore {

class ReplicaScan {
 public:
  ReplicaScan() = default;
  ReplicaScan(uint64_t number, std::vector<wire::ReplicaCandidate> candidates, Nanos now)
      : number_(number), candidates_(std::move(candidates)), began_(now) {}

  uint64_t number() const { return number_; }

  // The node sends its block list to the master in batches. If the master has asked for the next
  // batch, this function adds it to `delta`.
  void add_next_batch(const wire::CopyInstructions& instructions, Nanos now,
                      wire::CopyDelta* delta) {
    if (number_ == 0 || instructions.scan != number_ || !instructions.wants_candidates) return;
    delta->scan = number_;
    last_ = next_;
    for (uint64_t bytes = 0; next_ < candidates_.size() &&
                             delta->candidates.size() < wire::kCandidatesMax &&
                             (instructions.counts || bytes < kBatchBytes);) {
      wire::ReplicaCandidate& next = delta->candidates.emplace_back(candidates_[next_++]);
      // Add the time that has passed since the scan measured this block's age. A pinned block
      // always reports an age of zero.
      if (next.age > 0) next.age += now - began_;
      bytes += next.bytes;
    }
    delta->scan_ends = next_ == candidates_.size();
  }
  // `flags` has one entry for each block in the last batch sent to the master. Returns the keys of
  // the flagged blocks.
  std::vector<BlockKey> pick_from_last_batch(std::span<const uint8_t> flags) const {
    std::vector<BlockKey> keys;
    for (size_t i = 0; flags.size() == next_ - last_ && i < flags.size(); ++i) {
      if (flags[i] != 0) keys.push_back(candidates_[last_ + i].key);
    }
    return keys;
  }

 private:
  static constexpr uint64_t kBatchBytes = uint64_t{32} << 20;
  uint64_t number_ = 0;
  std::vector<wire::ReplicaCandidate> candidates_;
  Nanos began_ = 0;
  // The last batch sent to the master was the range [last_, next_) of `candidates_`.
  size_t last_ = 0, next_ = 0;
};

}  // namespace kvstore
