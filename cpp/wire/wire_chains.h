// These messages of wire version 4 avoid resending a long prompt's keys for every put, KV group and
// rank (docs/wire.md).
#pragma once

#include "wire/wire.h"

namespace kvstore::wire {

// ---- registering a long prefix (node/registered_prefixes.h) -------------------------------------

// A `Chain` request registers a prompt's leading block keys with the node, so that later puts can
// send a short id instead of those keys. It also marks the blocks as recently used.
struct Chain {
  static constexpr Type kType = Type::kChain;
  // To extend a prefix that is already registered, the client passes its chain_id(). Zero starts a
  // new prefix.
  uint64_t after = 0;
  std::vector<BlockKey> keys{};
  std::vector<uint16_t> depths{};  // Each entry is the position of that key's block in its prompt.
  // If true, the client is putting these blocks again. If false, they merely precede the blocks
  // that it is putting.
  bool used = false;
  uint8_t replicas = 1;  // `replicas` and `hands_over` mean the same as in Reserve.
  bool hands_over = false;
  void fields(auto& c) {
    c(after).list(keys).list(depths, kBatchBlocksMax)(used)(replicas)(hands_over);
  }
};
struct Chained {
  static constexpr Type kType = Type::kChained;
  // If false, the node can no longer guarantee that it holds the whole registered prefix, and the
  // client must send the prefix's keys again.
  bool known = false;
  std::vector<uint8_t> held{};  // Each entry is 1 if the node holds that key's block, or else 0.
  void fields(auto& c) { c(known).list(held, kBatchBlocksMax); }
};

// ---- one match for all KV groups, ranks and tensor-parallel sizes (transfer/group_match.h) -----

inline constexpr uint32_t kGroupsMax = 1024, kSizesMax = 8;

// A Group tells the server how to derive one KV group's block keys from the prompt's keys. The
// server takes every `step`th key, XORs it with `mask`, and writes the rank and tensor-parallel
// size into the key's last bytes.
struct Group {
  BlockKey mask{};
  uint32_t step = 1;
  // If nonzero, this KV group is searched only near the end of the prefix that the first KV group
  // matched, namely in its last `reach` keys.
  uint32_t reach = 0;
  // The server looks for blocks stored at each of these tensor-parallel sizes, in order.
  std::vector<uint16_t> sizes{};
  // With a sliding window, a hit needs only the blocks of the last `window` keys. Zero means all.
  uint32_t window = 0;
  void fields(auto& c) { c(mask)(step)(reach).list(sizes, kSizesMax)(window); }
};
// This struct has one entry per block of a KV group: the tensor-parallel size at which the block is
// cached for all ranks, or zero on a miss. If several sizes qualify, the first one requested wins.
struct Writers {
  std::vector<uint16_t> sizes;
  void fields(auto& c) { c.list(sizes, kBatchBlocksMax); }
};

struct MatchGroups {
  static constexpr Type kType = Type::kMatchGroups;
  std::vector<BlockKey> keys;
  std::vector<Group> groups;
  // If true, the first KV group's hits and misses are added to the hit statistics.
  bool counted = false;
  bool gaps = false;  // If true, the lookup in the first KV group continues past missing blocks.
  uint32_t block_tokens = 0;
  void fields(auto& c) { c.list(keys).list(groups, kGroupsMax, 44)(counted)(gaps)(block_tokens); }
};
struct GroupsMatched {
  static constexpr Type kType = Type::kGroupsMatched;
  std::vector<Writers> writers;  // There is one entry per KV group.
  uint32_t on_disk = 0;  // Of the blocks that were counted as hits, this many are on the SSD tier.
  uint32_t namespace_version = 0;
  void fields(auto& c) { c.list(writers, kGroupsMax, 4)(on_disk)(namespace_version); }
};

}  // namespace kvstore::wire
