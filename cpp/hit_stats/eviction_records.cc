#include "hit_stats/eviction_records.h"

#include <algorithm>

namespace kvstore {
namespace {

constexpr uint64_t kEvictionRecordsMin = 1 << 16;
constexpr unsigned kTagShift = 36, kCauseShift = 32;

// Returns the 28 bits of a block's hash that the table stores. They come from the high end of the
// hash, because the low bits already select the bucket.
uint64_t tag_of(uint64_t name) { return std::max<uint64_t>(1, name << 1 >> kTagShift); }
auto& bucket_of(auto& buckets, uint64_t name) { return buckets[name >> 4 & (buckets.size() - 1)]; }

}  // namespace

// Grows the hash table. An entry's new bucket is unknown, because only part of its hash is stored.
// Each entry is therefore copied to every bucket that it might belong in. The extra copies are
// harmless.
void EvictionRecords::grow(Buckets& buckets, bool sampled) const {
  const uint64_t wanted = std::max(kEvictionRecordsMin, held_.load(std::memory_order_relaxed) / 2) /
                          (sampled ? 4 : 1) / kParts / kWays;
  if (buckets.size() >= wanted) return;
  Buckets larger(std::bit_ceil(wanted));
  for (size_t i = 0; i < larger.size() && !buckets.empty(); ++i)
    larger[i] = buckets[i % buckets.size()];
  buckets = std::move(larger);
}

void EvictionRecords::add(EvictionRecord eviction_record, Nanos now) {
  const auto [name, cause] = eviction_record;
  if (cause >= Cause::kEvictedDram && cause <= Cause::kRefusedSsd)
    num_evicted_.fetch_add(1, std::memory_order_relaxed);
  const auto tick = static_cast<uint32_t>(std::max<Nanos>(0, now - start_) / kTick);
  const uint64_t tag = tag_of(name);
  Part& part = parts_[name % kParts];
  const std::lock_guard lock(part.mutex);
  for (size_t table = 0; table < ((name & kLongHistoryBit) != 0 ? 2U : 1U); ++table) {
    try {
      grow(part.tables[table], table == 1);
    } catch (const std::bad_alloc&) {
      // The allocation failed, so this eviction is not recorded. Mark the history as incomplete.
      horizons_[table].store(tick, std::memory_order_relaxed);
      continue;
    }
    // The records in a bucket are sorted newest first.
    auto& words = bucket_of(part.tables[table], name).words;
    const auto old = std::find_if(words.begin(), words.end() - 1,
                                  [&](uint64_t word) { return word >> kTagShift == tag; });
    const auto forgotten = static_cast<uint32_t>(*old);
    if (*old >> kTagShift != tag && forgotten > horizons_[table].load(std::memory_order_relaxed))
      horizons_[table].store(forgotten, std::memory_order_relaxed);
    std::move_backward(words.begin(), old, old + 1);
    words[0] = tag << kTagShift | uint64_t{static_cast<uint8_t>(cause)} << kCauseShift | tick;
  }
}

std::optional<EvictionRecords::Known> EvictionRecords::find(uint64_t name) const {
  const Part& part = parts_[name % kParts];
  const std::lock_guard lock(part.mutex);
  for (size_t table = 0; table < ((name & kLongHistoryBit) != 0 ? 2U : 1U); ++table) {
    if (part.tables[table].empty()) continue;
    for (const uint64_t word : bucket_of(part.tables[table], name).words) {
      if (word >> kTagShift == tag_of(name))
        return Known{static_cast<Cause>(word >> kCauseShift & 15),
                     time_of(static_cast<uint32_t>(word))};
    }
  }
  return std::nullopt;
}

}  // namespace kvstore
