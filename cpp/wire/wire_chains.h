// These messages let a client send a long prompt's block keys once instead of repeatedly. They were
// added in wire version 4 (docs/wire.md).
#pragma once

#include "wire/wire.h"

namespace kvstore::wire {

// ---- registering a long prefix (node/registered_prefixes.h) -------------------------------------

// A `Chain` request registers a prompt prefix with the node, so that later puts can send a short id
// instead of the prefix's keys. It also marks the blocks as recently used.
struct Chain {
  static constexpr Type kType = Type::kChain;
  // `after` is the id of a registered prefix to which `keys` is appended, or zero to start a new
  // prefix.
  uint64_t after = 0;
  std::vector<BlockKey> keys{};
  std::vector<uint16_t> depths{};  // Each entry is the position of that key's block in its prompt.
  // If true, the client is storing these blocks now. If false, they only precede the stored blocks
  // in the prompt.
  bool used = false;
  uint8_t replicas = 1;  // `replicas` and `hands_over` mean the same as in Reserve.
  bool hands_over = false;
  void fields(auto& c) {
    c(after).list(keys).list(depths, kBatchBlocksMax)(used)(replicas)(hands_over);
  }
};
struct Chained {
  static constexpr Type kType = Type::kChained;
  // If false, the node no longer recognises the prefix id, so the client must send the prefix's
  // keys again.
  bool known = false;
  std::vector<uint8_t> held{};  // Each entry is 1 if the node holds that key's block, or else 0.
  void fields(auto& c) { c(known).list(held, kBatchBlocksMax); }
};

// ---- one match for all KV groups, ranks and tensor-parallel sizes (transfer/group_match.h) -----

inline constexpr uint32_t kGroupsMax = 1024, kSizesMax = 8;

// This struct tells the server how to derive one KV group's block keys from the prompt's keys.
//
// To derive a KV group's keys, the server takes every `step`th key of the prompt and XORs it with
// `mask`. It then writes the rank and TP size into the key's last bytes.
struct Group {
  BlockKey mask{};
  uint32_t step = 1;
  // The first KV group determines the matched prefix. This group then looks up only the last
  // `reach` keys of that prefix, or all of them if `reach` is zero.
  uint32_t reach = 0;
  // The server looks for blocks stored at each of these tensor-parallel sizes, in order.
  std::vector<uint16_t> sizes{};
  // `window` is the length of the sliding attention window, counted in keys. Zero means full
  // attention.
  uint32_t window = 0;
  void fields(auto& c) { c(mask)(step)(reach).list(sizes, kSizesMax)(window); }
};
// This struct holds the lookup result for one KV group. Each entry is the tensor-parallel size at
// which that block is cached, or zero on a miss.
struct Writers {
  // A block counts as cached only if the shards of all ranks are present. If it is cached at
  // several TP sizes, the one listed first in the request is returned.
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
  uint32_t on_disk = 0;          // `on_disk` is the number of hit blocks that are on the SSD tier.
  uint32_t namespace_version = 0;
  void fields(auto& c) { c.list(writers, kGroupsMax, 4)(on_disk)(namespace_version); }
};

}  // namespace kvstore::wire
