// These messages of wire version 4 avoid resending a long prompt's keys for every put, KV group and
// rank (docs/wire.md).
#pragma once

#include "wire/wire.h"

namespace kvstore::wire {

// ---- registering a long prefix (node/registered_prefixes.h) -------------------------------------

// A Chain request appends keys to a prefix registered with the node, and marks the prefix as used.
struct Chain {
  static constexpr Type kType = Type::kChain;
  uint64_t after = 0;  // The keys extend the prefix with this chain_id(). Zero starts a new prefix.
  std::vector<BlockKey> keys{};
  std::vector<uint16_t> depths{};  // A depth is the position of a key in its hash chain.
  // The client is putting these blocks again, rather than only listing them as a put's prefix.
  bool used = false;
  uint8_t replicas = 1;  // `replicas` and `hands_over` mean the same as in Reserve.
  bool hands_over = false;
  void fields(auto& c) {
    c(after).list(keys).list(depths, kBatchBlocksMax)(used)(replicas)(hands_over);
  }
};
struct Chained {
  static constexpr Type kType = Type::kChained;
  // If `known` is false, the prefix may have lost blocks, and the client must register it again.
  bool known = false;
  std::vector<uint8_t> held{};  // Each entry is 1 if the node holds that key's block, or else 0.
  void fields(auto& c) { c(known).list(held, kBatchBlocksMax); }
};

// ---- one match for all KV groups, ranks and tensor-parallel sizes (transfer/group_match.h) -----

inline constexpr uint32_t kGroupsMax = 1024, kSizesMax = 8;

// A Group describes how to derive one KV group's keys: take every `step`th key of the chain, XOR it
// with `mask`, and set the rank and tensor-parallel size in its last bytes.
struct Group {
  BlockKey mask{};
  uint32_t step = 1;
  // A nonzero `reach` limits the lookup to this many keys of the chain, counted back from the end
  // of the first group's match.
  uint32_t reach = 0;
  std::vector<uint16_t> sizes{};  // The match tries these tensor-parallel sizes in order.
  // With a sliding window, a hit needs only the blocks of the last `window` keys. Zero means all.
  uint32_t window = 0;
  void fields(auto& c) { c(mask)(step)(reach).list(sizes, kSizesMax)(window); }
};
// Writers gives, for each block of a KV group, the first tensor-parallel size whose shards are all
// stored, or zero if there is none.
struct Writers {
  std::vector<uint16_t> sizes;
  void fields(auto& c) { c.list(sizes, kBatchBlocksMax); }
};

struct MatchGroups {
  static constexpr Type kType = Type::kMatchGroups;
  std::vector<BlockKey> keys;
  std::vector<Group> groups;
  bool counted = false;  // The first group's prefix match counts in the hit statistics.
  bool gaps = false;     // The first group's lookup continues past missing blocks.
  uint32_t block_tokens = 0;
  void fields(auto& c) { c.list(keys).list(groups, kGroupsMax, 44)(counted)(gaps)(block_tokens); }
};
struct GroupsMatched {
  static constexpr Type kType = Type::kGroupsMatched;
  std::vector<Writers> writers;  // There is one entry per KV group.
  uint32_t on_disk = 0;          // This many blocks of the counted prefix are on the SSD tier.
  uint32_t namespace_version = 0;
  void fields(auto& c) { c.list(writers, kGroupsMax, 4)(on_disk)(namespace_version); }
};

}  // namespace kvstore::wire
