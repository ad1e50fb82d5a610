// This file defines the value types and limits that all layers share. Nothing in it takes a lock.
#pragma once

#include <array>
#include <chrono>
#include <cstddef>
#include <cstdint>
#include <cstring>
#include <string>
#include <vector>

#include "values/crc32c.h"
#include "values/small_vector.h"

namespace kvstore {

// ---- limits -------------------------------------------------------------------------------------

// The DRAM pool assigns memory to its size classes in 2 MiB units, which are called frames.
inline constexpr size_t kFrameBytes = size_t{2} << 20;
// Every block in the DRAM pool is aligned to a cache line.
inline constexpr size_t kSlotAlign = 64;
inline constexpr size_t kKeyBytes = 32;
// The first 28 bytes of a BlockKey are a hash of the block's tokens and of its whole prefix.
inline constexpr size_t kChainBytes = 28;
// A key that the user passes as a Python str or bytes may be at most 512 bytes long.
inline constexpr size_t kTextKeyBytesMax = 512;
// If a block's KV layout is unknown, each 1 MiB of the block gets its own checksum.
inline constexpr size_t kOpaquePartBytes = size_t{1} << 20;
// A put, get or other request handles at most 65,536 blocks, so a block's position fits in 16 bits.
inline constexpr size_t kBatchBlocksMax = 65536;
// A node's block table is split by key into 64 sub-tables, called stripes. Each has its own lock.
inline constexpr size_t kStripes = 64;
// Each partition ("stripe") of a node's block table holds at most 2^24 blocks.
inline constexpr size_t kStripeEntriesMax = size_t{1} << 24;
inline constexpr uint64_t kBlockBytesMax = uint64_t{1} << 40;

static_assert((kStripes & (kStripes - 1)) == 0);
static_assert(kFrameBytes % kSlotAlign == 0);

// ---- values ----------------------------------------------------------------------------------

struct BlockKey {
  std::array<uint8_t, kKeyBytes> bytes{};
  // Comparing the std::arrays would call memcmp. This loop is inlined, so it avoids that call.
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

// A lookup of many keys prefetches 10 keys ahead. Each key needs two memory loads, and a CPU can
// run only about 20 loads at once, so looking further ahead would not help.
inline constexpr size_t kPrefetchAhead = 10;

// TierKind says in which tier a node stores a block. The values are part of the wire protocol.
enum class TierKind : uint8_t { kNone = 0, kMemory = 1, kDisk = 2 };

// A BlockEvent reports to the master that a block was added to a node or has left it.
struct BlockEvent {
  BlockKey key;
  TierKind tier = TierKind::kMemory;
};

// An Extent is a contiguous range of a block's memory. Its offset is relative to the start of the
// node's shared memory.
struct Extent {
  uint64_t offset;
  uint64_t bytes;
};
using Extents = SmallVector<Extent, 1>;
// A block is checksummed in parts, such as one per layer, and each part has its own CRC32C.
using Checksums = SmallVector<uint32_t, 2>;

// An Id is 128 random bits that identify, for example, a put attempt or a client's session.
struct Id {
  uint64_t high = 0;
  uint64_t low = 0;
  bool operator==(const Id&) const = default;
};

// Times and durations are in nanoseconds, on the monotonic clock or on a simulation's virtual
// clock.
using Nanos = int64_t;
inline constexpr Nanos kNever = INT64_MAX;
// This is before any real time, and yet durations can be added to it and taken from it.
inline constexpr Nanos kLongAgo = INT64_MIN / 8;
inline constexpr Nanos kMillisecond = 1'000'000;

// A Stamp is a block's last-access time, which orders blocks for eviction (policy/policy.h).
using Stamp = uint64_t;
// The low 16 bits of a Stamp encode the block's position in its prompt, and the other bits hold the
// access time.
inline constexpr unsigned kDepthBits = 16;

// BlockRecord is the metadata that a lower tier, such as the SSD, stores with each block.
struct BlockRecord {
  BlockKey key;
  // `space` points to the digest of the block's namespace. Digests are interned, so comparing the
  // pointers is enough.
  const std::string* space = nullptr;
  // `version` is the namespace's version when the block was stored. Clearing a namespace increments
  // its version, which invalidates the older blocks.
  uint32_t version = 0;
  uint64_t length = 0;
  uint64_t part_bytes = 0;
  ChecksumSummary checksums;
  std::string text;  // `text` is the original text of a string key, and is empty for other keys.
  Stamp used = 0;
  uint8_t replicas = 1;  // `replicas` is the number of copies that the cluster should hold.
  // `kept` is true if the block has a persistent pin, which protects it from eviction across
  // restarts.
  bool kept = false;
};

// This struct holds a block's last-access time, size and replica count. Tier::touch() uses it to
// return the values from before the call.
struct RecordUse {
  Stamp used = 0;
  uint64_t length = 0;
  uint8_t replicas = 1;
};

// This enum says whether the adaptive policy wants to keep a block or to evict it first
// (eviction/planned_order.h).
enum class EvictionClass : uint8_t { kUnclassified, kRetain, kEvictFirst };
// The adaptive eviction policy limits how long unused blocks are kept. This struct holds those
// limits, which are valid up to the time `until`.
struct PlanTerms {
  Nanos until = 0;
  // Plain LRU would already have evicted the blocks older than `horizon`. The adaptive policy
  // evicts them first, except for those that it has chosen to keep.
  Stamp horizon = 0;
  // The `adaptive` policy no longer tracks blocks older than this stamp. They are evicted first,
  // even if the policy once chose to keep them.
  Stamp retained_since = 0;
};

// NodeLoad describes how soon a node would evict new blocks. It is used to choose the node for a
// put (placement.h).
struct NodeLoad {
  // `known` is true if the node reports its load. Nodes on wire protocol version 1 never do.
  bool known = false;
  // `eviction_age` estimates how long an unused block survives on this node. If all blocks spill
  // from DRAM to SSD, their time on SSD is included.
  Nanos eviction_age = 0;
  // `free_bytes` is how much more the node can store before it must evict. While it is above zero,
  // `eviction_age` is treated as infinite.
  uint64_t free_bytes = 0;
  bool draining = false;
  // `ssd_age` is how long an unused block survives on the SSD tier. It is 0 until the tier is full.
  Nanos ssd_age = 0;
  // `excess_bytes` is the DRAM that the node could free by evicting the blocks of over-quota
  // tenants. Tenants that would free less than 1/8 of the node's DRAM are not counted.
  uint64_t excess_bytes = 0;
  void fields(auto& c) { c(known)(eviction_age)(free_bytes)(draining)(ssd_age)(excess_bytes); }
  static constexpr uint64_t kUnbounded = UINT64_MAX;
  // `spare_bytes` is how much more the node can store before it must evict a block that the
  // `adaptive` policy wants to keep. Nodes report it since wire protocol version 3.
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
