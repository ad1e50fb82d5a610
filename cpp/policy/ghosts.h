// The class and the last use of evicted blocks, in eight bytes each and a table of fixed size.
// A name is known by its bucket and 17 more bits, so about one stranger in 16,000 is mistaken.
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
  // Makes an empty table. It calls forget(wait) for all that it had.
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
  // Returns the wait that is forgotten for it, which is the longest of the bucket.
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
  static constexpr unsigned kWays = 8, kTimeBits = 40,
                            kTagShift = 47;  // The time wraps in 200 days.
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
