// Values and limits every layer shares. Nothing here owns memory or takes a lock.
#pragma once

#include <array>
#include <chrono>
#include <cstddef>
#include <cstdint>
#include <cstring>
#include <string>
#include <vector>

#include "values/small_vector.h"

namespace kvstore {

// ---- limits, gathered; the assertions relate them --------------------------------------------

inline constexpr size_t kFrameBytes = size_t{2} << 20;       // unit of memory between sizes
inline constexpr size_t kSlotAlign = 64;                     // a slot starts on a cache line
inline constexpr size_t kKeyBytes = 32;                      // BlockKey
inline constexpr size_t kChainBytes = 28;                    // chain hash inside a BlockKey
inline constexpr size_t kTextKeyBytesMax = 512;              // str or bytes given as a key
inline constexpr size_t kOpaquePartBytes = size_t{1} << 20;  // part of an opaque block
inline constexpr size_t kBatchBlocksMax = 65536;  // blocks in one call; depth fits 16 bits
inline constexpr size_t kStripes = 64;            // lock-sized portions of the table
inline constexpr size_t kStripeEntriesMax = size_t{1} << 24;  // an entry id is 24 bits
inline constexpr uint64_t kBlockBytesMax = uint64_t{1} << 40;

static_assert((kStripes & (kStripes - 1)) == 0);
static_assert(kFrameBytes % kSlotAlign == 0);

// ---- values ----------------------------------------------------------------------------------

struct BlockKey {
  std::array<uint8_t, kKeyBytes> bytes{};
  bool operator==(const BlockKey& other) const {  // inline; std::array's calls memcmp
    uint64_t differ = 0;
    for (size_t at = 0; at < kKeyBytes; at += 8) {
      uint64_t mine, theirs;
      memcpy(&mine, bytes.data() + at, 8);
      memcpy(&theirs, other.bytes.data() + at, 8);
      differ |= mine ^ theirs;
    }
    return differ == 0;
  }
};
static_assert(sizeof(BlockKey) == kKeyBytes);

// Of all its words: the keys that a caller makes need not be digests.
inline uint64_t hash_key(const BlockKey& key, uint64_t seed) {
  uint64_t mixed = seed;
  for (size_t at = 0; at < kKeyBytes; at += 8) {
    uint64_t word;
    memcpy(&word, key.bytes.data() + at, 8);
    mixed = (mixed ^ word) * 0x9E3779B97F4A7C15ULL;
    mixed ^= mixed >> 32;
  }
  return mixed;
}

// Spreads the bits of a number (SplitMix64).
inline uint64_t mix(uint64_t number) {
  number *= 0x9E3779B97F4A7C15ULL;
  number = (number ^ number >> 30) * 0xBF58476D1CE4E5B9ULL;
  number = (number ^ number >> 27) * 0x94D049BB133111EBULL;
  return number ^ number >> 31;
}

struct HashKey {
  size_t operator()(const BlockKey& key) const { return hash_key(key, 0); }
};

// How many keys ahead a batch fetches what it will read: index lines twice as far as entries. More
// does not help (the processor has some twenty such requests in flight), and a chain that is not
// held at all has fetched them for nothing.
inline constexpr size_t kPrefetchAhead = 10;

// Where a node has a block; its numbers are those of messages.
enum class TierKind : uint8_t { kNone = 0, kMemory = 1, kDisk = 2 };

// What a node reports of one block: it has come there, or it has gone.
struct BlockEvent {
  BlockKey key;
  TierKind tier = TierKind::kMemory;
};

// Contiguous piece of a slot, relative to the segment's first byte.
struct Extent {
  uint64_t offset;
  uint64_t bytes;
};
using Extents = SmallVector<Extent, 1>;
using Checksums = SmallVector<uint32_t, 2>;  // CRC32C of each part of a block

// 128 random bits: the name of an attempt, a ticket, a session.
struct Id {
  uint64_t high = 0;
  uint64_t low = 0;
  bool operator==(const Id&) const = default;
};

// The core sees time only as a value: nanoseconds of a monotonic clock, or of a simulation.
using Nanos = int64_t;
inline constexpr Nanos kNever = INT64_MAX;
inline constexpr Nanos kMillisecond = 1'000'000;

using Stamp = uint64_t;                     // It orders blocks by their last use (policy/policy.h).
inline constexpr unsigned kDepthBits = 16;  // of a stamp, below its batch

// What a lower tier keeps beside a block's bytes.
struct BlockRecord {
  BlockKey key;
  const std::string* space = nullptr;  // the namespace's digest; one object a namespace
  uint32_t version = 0;                // of the namespace
  uint64_t length = 0;
  uint64_t part_bytes = 0;
  std::vector<uint32_t> parts;  // CRC32C of each
  std::string text;             // of a text key, else empty
  Stamp used = 0;
  uint8_t replicas = 1;  // wanted in the cluster
  bool kept = false;     // It had a pin without a session when its node stopped.
};

// What a record had before it was touched.
struct RecordUse {
  Stamp used = 0;
  uint64_t length = 0;
  uint8_t replicas = 1;
};

// What the adaptive policy says of a block (eviction/planned_order.h).
enum class EvictionClass : uint8_t { kUnclassified, kRetain, kEvictFirst };
// Until when a node follows that policy's plan, and when the blocks that it covers are overdue.
struct PlanTerms {
  Nanos until = 0;
  Stamp horizon = 0;         // LRU would have evicted what was last used before it.
  Stamp retained_since = 0;  // The plan has forgotten a wanted block that was last used before it.
};

// How soon a node evicts what it is given (placement.h).
struct NodeLoad {
  bool known = false;       // A node of wire 1 does not tell.
  Nanos eviction_age = 0;   // since the last use of the next block that it loses
  uint64_t free_bytes = 0;  // While it has any, its age counts as unbounded.
  bool draining = false;
  // Copies last this long, also on an SSD tier that does not admit every block.
  Nanos ssd_age = 0;
  uint64_t excess_bytes = 0;  // of tenants beyond their quota, which go first whatever their age
  void fields(auto& c) { c(known)(eviction_age)(free_bytes)(draining)(ssd_age)(excess_bytes); }
  // Wire 3: what it takes before it evicts a block that the adaptive policy wants to keep.
  static constexpr uint64_t kUnbounded = UINT64_MAX;
  uint64_t spare_bytes = kUnbounded;
};

inline Nanos later(Nanos now, Nanos wait) { return wait >= kNever - now ? kNever : now + wait; }

// A simulation sets this before it makes any object, to replace the clock and the random numbers.
struct Simulated {
  Nanos now = 0;
  uint64_t random_state = 0;
};
inline constinit Simulated* simulated = nullptr;

inline Nanos monotonic_now() {
  if (simulated != nullptr) [[unlikely]]
    return simulated->now;
  return std::chrono::duration_cast<std::chrono::nanoseconds>(
             std::chrono::steady_clock::now().time_since_epoch())
      .count();
}

inline std::chrono::steady_clock::time_point to_time_point(Nanos when) {
  return std::chrono::steady_clock::time_point(std::chrono::nanoseconds(when));
}

}  // namespace kvstore
