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

// The DRAM pool assigns memory to its size classes in 2 MiB units, which are called frames.
inline constexpr size_t kFrameBytes = size_t{2} << 20;
// Every block in the DRAM pool is aligned to a cache line.
inline constexpr size_t kSlotAlign = 64;
inline constexpr size_t kKeyBytes = 32;
// A BlockKey starts with a hash of this many bytes, which covers the block and its whole prefix.
inline constexpr size_t kChainBytes = 28;
// `kTextKeyBytesMax` limits a key that is given as str or bytes.
inline constexpr size_t kTextKeyBytesMax = 512;
// A block without a known KV layout gets one checksum per this many bytes.
inline constexpr size_t kOpaquePartBytes = size_t{1} << 20;
// One call takes at most this many blocks, so that a block's position in its prompt fits into 16
// bits.
inline constexpr size_t kBatchBlocksMax = 65536;
// A node's block table is split into this many stripes, each with its own lock.
inline constexpr size_t kStripes = 64;
// Within one lock stripe of a node's block table, entries are numbered with 24 bits.
inline constexpr size_t kStripeEntriesMax = size_t{1} << 24;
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

// A batch lookup prefetches this many keys ahead, with two loads per key. More would not help,
// because a CPU has only about twenty loads in flight.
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
// The low 16 bits of a Stamp encode the block's position in its prompt, and the other bits hold the
// access time.
inline constexpr unsigned kDepthBits = 16;

// BlockRecord is the metadata that a lower tier, such as the SSD, stores with each block.
struct BlockRecord {
  BlockKey key;
  // `space` points to the digest of the block's namespace. Digests are interned, so comparing the
  // pointers is enough.
  const std::string* space = nullptr;
  uint32_t version = 0;  // `version` is the namespace version that the block belongs to.
  uint64_t length = 0;
  uint64_t part_bytes = 0;
  std::vector<uint32_t> parts;  // This list holds the CRC32C of each part of the block.
  std::string text;  // `text` is the original text of a string key, and is empty for other keys.
  Stamp used = 0;
  uint8_t replicas = 1;  // The cluster should hold this many replicas of the block.
  // `kept` is true if the block has a persistent pin, which protects it from eviction across
  // restarts.
  bool kept = false;
};

// RecordUse holds the values that a block's record had before touch() updated it.
struct RecordUse {
  Stamp used = 0;
  uint64_t length = 0;
  uint8_t replicas = 1;
};

// EvictionClass is the adaptive policy's eviction hint for a block (eviction/planned_order.h).
enum class EvictionClass : uint8_t { kUnclassified, kRetain, kEvictFirst };
// PlanTerms says how long the adaptive policy's eviction decisions are valid, and which block ages
// they cover.
struct PlanTerms {
  Nanos until = 0;
  // `horizon` is the last-access time of the oldest block that plain LRU would still hold.
  Stamp horizon = 0;
  // The adaptive policy no longer tracks blocks last accessed before this time. They are therefore
  // evicted first, even if it once chose to retain them.
  Stamp retained_since = 0;
};

// NodeLoad describes how soon a node would evict new blocks. It is used to choose the node for a
// put (placement.h).
struct NodeLoad {
  // This is false for nodes on wire protocol version 1, which do not report their load.
  bool known = false;
  // `eviction_age` is the time since the next block to be evicted was last accessed.
  Nanos eviction_age = 0;
  // A node with free bytes need not evict anything, so its `eviction_age` is treated as infinite.
  uint64_t free_bytes = 0;
  bool draining = false;
  // `ssd_age` is how long an unused block survives on the SSD tier. It is 0 until the tier is full.
  Nanos ssd_age = 0;
  // `excess_bytes` is the total by which tenants exceed their quotas. Those bytes are evicted
  // first.
  uint64_t excess_bytes = 0;
  void fields(auto& c) { c(known)(eviction_age)(free_bytes)(draining)(ssd_age)(excess_bytes); }
  // `spare_bytes` is how much more the node can store without evicting a block that the adaptive
  // policy wants to retain. Nodes report it since wire protocol version 3.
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
