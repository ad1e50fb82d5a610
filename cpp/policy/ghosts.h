// This class remembers when each evicted block was last used, and by what kind of prompt. It is a
// fixed-size hash table with eight bytes per block. It stores only 17 bits of each hash, so about
// one lookup in 16,000 finds the wrong block.
// Threads: one at a time.
#pragma once

#include <optional>
#include <utility>

#include "policy/reuse_model.h"

namespace kvstore {

struct Wait {
  ReuseModel::Class of = 0;
  Ticks since = 0;
  bool operator==(const Wait&) const = default;
};

class Ghosts {
 public:
  size_t capacity() const { return buckets_.size() * kWays; }
  // Calls `forget` on every entry, and then replaces the table with an empty one of this capacity.
  void reset(size_t capacity, Ticks now, auto&& forget) {
    std::vector<Bucket> fresh(capacity / kWays + 1);
    for_each(now, forget);
    buckets_ = std::move(fresh);
  }
  void for_each(Ticks now, auto&& visit) const {
    for (const Bucket& bucket : buckets_) {
      for (const uint64_t word : bucket.words) {
        if (word != 0) visit(unpack(word, now));
      }
    }
  }
  // Adds an entry. If the bucket is full, replaces its oldest entry and returns that one.
  // REQUIRES: reset() was called.
  std::optional<Wait> add(uint64_t name, Wait wait, Ticks now) {
    const auto age = [&](uint64_t word) { return word == 0 ? UINT64_MAX : age_of(word, now); };
    uint64_t& word = *std::ranges::max_element(bucket_of(name).words, {}, age);
    const auto forgotten = word == 0 ? std::nullopt : std::optional(unpack(word, now));
    word = tag_of(name) << kTagShift | uint64_t{wait.of} << kTimeBits | (wait.since & kTimeMask);
    return forgotten;
  }
  std::optional<Wait> take(uint64_t name, Ticks now) {
    if (buckets_.empty()) return std::nullopt;
    for (uint64_t& word : bucket_of(name).words) {
      if (word >> kTagShift == tag_of(name)) return unpack(std::exchange(word, 0), now);
    }
    return std::nullopt;
  }

 private:
  // The 40-bit timestamp wraps around after about 200 days.
  static constexpr unsigned kWays = 8, kTimeBits = 40, kTagShift = 47;
  static constexpr uint64_t kTimeMask = (uint64_t{1} << kTimeBits) - 1;
  struct alignas(64) Bucket {
    std::array<uint64_t, kWays> words{};
  };
  static uint64_t tag_of(uint64_t name) { return std::max<uint64_t>(1, name & 0x1FFFF); }
  static Ticks age_of(uint64_t word, Ticks now) { return (now - word) & kTimeMask; }
  static Wait unpack(uint64_t word, Ticks now) {
    return {static_cast<ReuseModel::Class>(word >> kTimeBits & (ReuseModel::kClasses - 1)),
            now - age_of(word, now)};
  }
  Bucket& bucket_of(uint64_t name) { return buckets_[(name >> 32) * buckets_.size() >> 32]; }

  std::vector<Bucket> buckets_;
};

}  // namespace kvstore
