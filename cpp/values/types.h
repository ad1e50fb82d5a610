// This file defines the value types and limits that all layers share. Nothing in it takes a lock.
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

// ---- limits -------------------------------------------------------------------------------------

// A frame is the unit in which a pool assigns memory to size classes.
inline constexpr size_t kFrameBytes = size_t{2} << 20;
inline constexpr size_t kSlotAlign = 64;  // Every slot starts on a cache line.
inline constexpr size_t kKeyBytes = 32;
inline constexpr size_t kChainBytes = 28;  // A BlockKey starts with this many bytes of chain hash.
// `kTextKeyBytesMax` limits a key that is given as str or bytes.
inline constexpr size_t kTextKeyBytesMax = 512;
// A block without a known KV layout gets one checksum per this many bytes.
inline constexpr size_t kOpaquePartBytes = size_t{1} << 20;
// One call takes at most this many blocks, so that a block's index in its chain fits into 16 bits.
inline constexpr size_t kBatchBlocksMax = 65536;
// A node's block table is split into this many stripes, each with its own lock.
inline constexpr size_t kStripes = 64;
inline constexpr size_t kStripeEntriesMax = size_t{1} << 24;  // An entry id has 24 bits.
inline constexpr uint64_t kBlockBytesMax = uint64_t{1} << 40;

static_assert((kStripes & (kStripes - 1)) == 0);
static_assert(kFrameBytes % kSlotAlign == 0);

// ---- values ----------------------------------------------------------------------------------

struct BlockKey {
  std::array<uint8_t, kKeyBytes> bytes{};
  // This loop is inlined, whereas comparing the std::arrays would call memcmp.
  bool operator==(const BlockKey& other) const {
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

// Hashes all 32 bytes of the key, because keys supplied by a caller may not be uniformly random.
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

// Batch lookups prefetch table entries this many keys ahead, and hash index lines twice as far. A
// larger distance does not help, because a CPU has only about twenty loads in flight, and it wastes
// more prefetches when a chain misses.
inline constexpr size_t kPrefetchAhead = 10;

// TierKind says in which tier a node stores a block. The values are part of the wire protocol.
enum class TierKind : uint8_t { kNone = 0, kMemory = 1, kDisk = 2 };

// A BlockEvent reports to the master that a block was added to a node or has left it.
struct BlockEvent {
  BlockKey key;
  TierKind tier = TierKind::kMemory;
};

// An Extent is a contiguous piece of a slot. Its offset is relative to the start of the segment.
struct Extent {
  uint64_t offset;
  uint64_t bytes;
};
using Extents = SmallVector<Extent, 1>;
using Checksums = SmallVector<uint32_t, 2>;  // A block has one CRC32C for each of its parts.

// An Id is 128 random bits that identify, for example, a put attempt, a read ticket or a session.
struct Id {
  uint64_t high = 0;
  uint64_t low = 0;
  bool operator==(const Id&) const = default;
};

// Times and durations are in nanoseconds, on the monotonic clock or on a simulation's virtual
// clock.
using Nanos = int64_t;
inline constexpr Nanos kNever = INT64_MAX;
inline constexpr Nanos kMillisecond = 1'000'000;

// A Stamp is a block's last-access time, which orders blocks for eviction (policy/policy.h).
using Stamp = uint64_t;
// The low bits of a Stamp encode the block's depth in its chain, and the high bits hold the time.
inline constexpr unsigned kDepthBits = 16;

// BlockRecord is the metadata that a lower tier, such as the SSD, stores with each block.
struct BlockRecord {
  BlockKey key;
  // `space` points to the namespace's digest. Each namespace has one such string, so the pointers
  // can be compared.
  const std::string* space = nullptr;
  uint32_t version = 0;  // `version` is the namespace version that the block belongs to.
  uint64_t length = 0;
  uint64_t part_bytes = 0;
  std::vector<uint32_t> parts;  // This list holds the CRC32C of each part of the block.
  std::string text;  // `text` is the original text of a string key, and is empty for other keys.
  Stamp used = 0;
  uint8_t replicas = 1;  // The cluster should hold this many replicas of the block.
  bool kept = false;     // The block had a persistent pin when its node stopped.
};

// RecordUse holds the values that a block's record had before touch() updated it.
struct RecordUse {
  Stamp used = 0;
  uint64_t length = 0;
  uint8_t replicas = 1;
};

// EvictionClass is the adaptive policy's eviction hint for a block (eviction/planned_order.h).
enum class EvictionClass : uint8_t { kUnclassified, kRetain, kEvictFirst };
// PlanTerms holds the expiry time of an adaptive eviction plan, and the age limits beyond which
// blocks are evicted first.
struct PlanTerms {
  Nanos until = 0;
  Stamp horizon = 0;  // Plain LRU would already have evicted blocks last accessed before this time.
  // The plan no longer tracks blocks last accessed before this time, even if they are marked
  // kRetain.
  Stamp retained_since = 0;
};

// NodeLoad describes how soon a node would evict new blocks, which guides placement (placement.h).
struct NodeLoad {
  bool known = false;       // Nodes on wire version 1 do not report their load.
  Nanos eviction_age = 0;   // The node's next eviction victim was last accessed this long ago.
  uint64_t free_bytes = 0;  // A node with free space is treated as having an infinite eviction age.
  bool draining = false;
  // `ssd_age` is the eviction age of a full SSD tier. Replicas copied from other nodes last this
  // long even if the tier does not admit every block.
  Nanos ssd_age = 0;
  // Tenants exceed their quotas by this many bytes, which are evicted first regardless of age.
  uint64_t excess_bytes = 0;
  void fields(auto& c) { c(known)(eviction_age)(free_bytes)(draining)(ssd_age)(excess_bytes); }
  // `spare_bytes` is how much the node can store before it must evict a block that the adaptive
  // policy retains. Nodes report it from wire version 3 on.
  static constexpr uint64_t kUnbounded = UINT64_MAX;
  uint64_t spare_bytes = kUnbounded;
};

inline Nanos later(Nanos now, Nanos wait) { return wait >= kNever - now ? kNever : now + wait; }

// A simulation replaces the clock and the random numbers by setting `simulated` before it creates
// any other object.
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
