// Block keys: chains of SHA-256 over token ids, keys of ids that stand for whole prefixes, and of
// names.
// The messages hashed are laid out in docs/block-format.md; tests/golden/keys.json pins them.
// Threads: pure functions, any thread.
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

// Which part of the model a block holds; the last 4 bytes of its key, big-endian.
struct Shard {
  uint16_t rank = 0;
  uint16_t world_size = 1;
};

// These two change a whole word, since a hash that reads it next would wait for single bytes.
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
// The shards of so many ranks at most are one key to a master.
inline constexpr uint16_t kGroupedRanksMax = 64;

// A put's head of so many blocks is named to a node once, and then by its id, which is never zero.
inline constexpr size_t kLongChainBlocks = 256;
inline uint64_t chain_id(const BlockKey& last, size_t depth) {
  return mix(hash_key(last, 0) + depth) | 1;
}

// Keys of the chain that starts at `parent` (a root, or the last step of an earlier chain). Key i
// stands for tokens [0, (i + 1) * block_tokens); tokens beyond the last full block are ignored.
// `extra`: empty, or per block the extra keys as they enter the message (each length-prefixed).
// REQUIRES: block_tokens > 0; keys.size() == tokens.size() / block_tokens; extra is empty or as
// long as keys.
void chain_keys(const ChainHash& parent, std::span<const uint32_t> tokens, size_t block_tokens,
                std::span<const std::string_view> extra, Shard shard, std::span<BlockKey> keys);

// Keys of ids that each already name a block and everything before it.
// REQUIRES: keys.size() == ids.size().
void id_keys(const ChainHash& root, std::span<const uint64_t> ids, Shard shard,
             std::span<BlockKey> keys);

// Keys of names, byte for byte. REQUIRES: keys.size() == names.size().
void text_keys(const ChainHash& root, std::span<const std::string_view> names, Shard shard,
               std::span<BlockKey> keys);

}  // namespace kvstore
