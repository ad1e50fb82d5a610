// The functions in this file compute block keys with SHA-256, from token ids, from prefix ids or
// from strings. docs/block-format.md specifies the hashed bytes, and tests/golden/keys.json has
// test vectors.
// Threads: the functions are pure, so any thread may call them.
#pragma once

#include <array>
#include <bit>
#include <cstddef>
#include <cstdint>
#include <span>
#include <string_view>

#include "values/types.h"

namespace kvstore {

using ChainHash = std::array<uint8_t, kChainBytes>;

// Each tensor-parallel rank stores its own share of a block, and a Shard says which share. The last
// 4 bytes of a key hold the rank and the world size, both big-endian.
struct Shard {
  uint16_t rank = 0;
  uint16_t world_size = 1;
};

// Returns the key with its rank replaced. The function writes a whole 64-bit word, which avoids a
// store-forwarding stall when the key is hashed.
inline BlockKey with_rank(const BlockKey& key, uint16_t rank) {
  auto words = std::bit_cast<std::array<uint64_t, 4>>(key.bytes);
  words[3] = (words[3] & ~(uint64_t{UINT16_MAX} << 32)) | uint64_t{std::rotl(rank, 8)} << 32;
  return {std::bit_cast<decltype(key.bytes)>(words)};
}
inline BlockKey with_shard(const BlockKey& key, Shard shard) {
  auto words = std::bit_cast<std::array<uint64_t, 4>>(key.bytes);
  words[3] = (words[3] & UINT32_MAX) | uint64_t{std::rotl(shard.rank, 8)} << 32 |
             uint64_t{std::rotl(shard.world_size, 8)} << 48;
  return {std::bit_cast<decltype(key.bytes)>(words)};
}
// Up to this world size, all ranks of a block share one entry in the master's index.
inline constexpr uint16_t kGroupedRanksMax = 64;

// A client sends the keys of a long prefix (this many blocks or more) to a node only once. Later
// puts send just the prefix's chain_id(), which is never zero.
inline constexpr size_t kLongChainBlocks = 256;
inline uint64_t chain_id(const BlockKey& last, size_t depth) {
  return mix(hash_key(last, 0) + depth) | 1;
}

// Computes one key per full block of tokens. The hashes are chained, so each key identifies the
// whole prefix. `parent` is the hash of the preceding block, or the namespace's root hash at the
// start of a prompt.
//
// `extra` is either empty, or holds one length-prefixed string of additional hash input per block.
// REQUIRES: block_tokens > 0, and keys.size() == tokens.size() / block_tokens.
void chain_keys(const ChainHash& parent, std::span<const uint32_t> tokens, size_t block_tokens,
                std::span<const std::string_view> extra, Shard shard, std::span<BlockKey> keys);

// Computes block keys for a caller that hashes prefixes itself, and passes one integer id per
// block. Each id already covers the whole prefix, so a key does not depend on the previous key.
// REQUIRES: keys.size() == ids.size().
void id_keys(const ChainHash& root, std::span<const uint64_t> ids, Shard shard,
             std::span<BlockKey> keys);

// Computes one block key per string, by hashing the string's exact bytes.
// REQUIRES: keys.size() == names.size(), and no name is longer than kTextKeyBytesMax.
void text_keys(const ChainHash& root, std::span<const std::string_view> names, Shard shard,
               std::span<BlockKey> keys);

}  // namespace kvstore
