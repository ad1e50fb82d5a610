// This file defines the causes of cache misses. It also defines the 64-bit block fingerprints
// ("names") that are used to remember which blocks were evicted.
// Threads: the functions are pure, so any thread may call them.
#pragma once

#include <bit>
#include <string_view>

#include "values/types.h"

namespace kvstore {

// This enum says why a block is not in the cache (see docs/misses.md). The numeric values are part
// of the wire protocol.
enum class Cause : uint8_t {
  kNotStored,
  kEvictedDram,
  kEvictedSsd,
  kRefusedSsd,
  kRefusedQuota,
  kRefusedFull,
  kRemoved,
  kCleared,
  kCorrupt,
  kNodeAway,
  kOlderNode,
};
inline constexpr std::array<std::string_view, 11> kCauseNames = {
    "not_stored", "evicted_dram", "evicted_ssd", "refused_ssd", "refused_quota", "refused_full",
    "removed",    "cleared",      "corrupt",     "node_away",   "older_node"};
inline constexpr uint8_t kNumCauses = kCauseNames.size();

// This enum says why a client could not read a block that it had found. The numeric values are part
// of the wire protocol.
enum class Unread : uint8_t {
  kUnreachable,
  kTimedOut,
  kVanished,
  kDamaged,
  kLoadFailed,
  kIncomplete
};
inline constexpr std::array<std::string_view, 6> kUnreadNames = {
    "unreachable", "timed_out", "vanished", "damaged", "load_failed", "incomplete"};
inline constexpr uint8_t kNumUnread = kUnreadNames.size();

struct EvictionRecord {
  uint64_t name = 0;
  Cause cause = Cause::kNotStored;
  void fields(auto& c) { c(name)(cause, kNumCauses); }
};

// Returns a namespace's seed for block fingerprints. The seed is never 0, which is reserved for an
// unknown namespace.
inline uint64_t seed_of(std::string_view digest) {
  uint64_t seed = 0xCBF29CE484222325ULL;
  for (const char c : digest) seed = (seed ^ static_cast<uint8_t>(c)) * 0x100000001B3ULL;
  return seed | 1;
}

// Returns a cheap hash for sampling keys. It is the same in every process and for every rank, so
// they all sample the same blocks.
inline uint64_t sampling_hash(const BlockKey& key) {
  const auto words = std::bit_cast<std::array<uint64_t, 4>>(key.bytes);
  const uint64_t folded = words[0] ^ std::rotl(words[1], 17) ^ std::rotl(words[2], 41) ^
                          static_cast<uint32_t>(words[3]);
  return (folded + 1) * 0x9E3779B97F4A7C15ULL;
}
inline bool is_sampled(uint64_t lot, unsigned shift) { return lot <= UINT64_MAX >> shift; }

inline uint16_t rank_of(const BlockKey& key) {
  return static_cast<uint16_t>(key.bytes[kChainBytes] << 8 | key.bytes[kChainBytes + 1]);
}
inline uint16_t world_size_of(const BlockKey& key) {
  return static_cast<uint16_t>(key.bytes[kChainBytes + 2] << 8 | key.bytes[kChainBytes + 3]);
}

// The store remembers recent evictions, so that it can explain misses. One key in
// 2^kLongHistoryShift is remembered for longer than the rest.
inline constexpr unsigned kLongHistoryShift = 5;
// The store keeps a longer eviction history for 1 block in 32. This bit is set in the fingerprints
// of those blocks.
inline constexpr uint64_t kLongHistoryBit = uint64_t{1} << 63;

// Returns a block's 64-bit fingerprint. It ignores the rank in the key, so all ranks get the same
// value.
inline uint64_t block_fingerprint(BlockKey key, uint64_t seed) {
  if (rank_of(key) < world_size_of(key)) key.bytes[kChainBytes] = key.bytes[kChainBytes + 1] = 0;
  const uint64_t mixed = hash_key(key, seed) * 0xBF58476D1CE4E5B9ULL;
  return ((mixed ^ mixed >> 29) & ~kLongHistoryBit) |
         (is_sampled(sampling_hash(key), kLongHistoryShift) ? kLongHistoryBit : 0);
}

}  // namespace kvstore
