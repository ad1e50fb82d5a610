// These messages let a client send a long prompt's block keys once instead of repeatedly. They were
// added in wire version 4 (docs/wire.md).
#pragma once

#include "wire/wire.h"

namespace kvstore::wire {

// ---- registering a long prefix (node/registered_prefixes.h) -------------------------------------

// This request registers a prompt prefix with a node, and marks the prefix's blocks as recently
// used. Later puts can then send a short id instead of all the prefix's keys.
struct Chain {
  static constexpr Type kType = Type::kChain;
  // To extend a prefix that it sent earlier, the client puts that prefix's id in `after`. Zero
  // starts a new prefix.
  uint64_t after = 0;
  std::vector<BlockKey> keys{};
  std::vector<uint16_t> depths{};  // depths[i] is the position of block keys[i] in the prompt.
  // If true, the request counts as a use of these blocks. The client sets this flag for the blocks
  // that it is storing, but not for the prompt's earlier blocks.
  bool used = false;
  uint8_t replicas = 1;  // `replicas` is the number of copies that the client wants of each block.
  // If true, the client is a prefill engine. The node should keep the blocks until a decode engine
  // reads them.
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
  // `held` has one entry per requested key: 1 if the node holds the block, and 0 otherwise.
  std::vector<uint8_t> held{};
  void fields(auto& c) { c(known).list(held, kBatchBlocksMax); }
};

// ---- one match for all KV groups, ranks and tensor-parallel sizes (transfer/group_match.h) -----

inline constexpr uint32_t kGroupsMax = 1024, kSizesMax = 8;

// Each KV cache group has its own block keys, but the client sends only one list of keys per
// prompt. A `Group` tells the server how to compute one group's keys from that list.
struct Group {
  // Each KV group has its own `mask`. To compute a block's key, the server XORs the prompt's key
  // with the mask, and then writes the TP rank and TP size into the last bytes.
  BlockKey mask{};
  // `step` is the number of prompt keys that one block of this KV group spans. For example, with a
  // step of 4 the group uses every fourth key.
  uint32_t step = 1;
  // Sliding-window attention needs only the tail of the prefix that the first KV group matched.
  // `reach` is that tail's length in keys. Zero makes the server look up the whole prompt.
  uint32_t reach = 0;
  // The server looks for blocks stored at each of these tensor-parallel sizes, in order.
  std::vector<uint16_t> sizes{};
  // `window` is the length of the sliding attention window, counted in keys. Zero means full
  // attention.
  uint32_t window = 0;
  void fields(auto& c) { c(mask)(step)(reach).list(sizes, kSizesMax)(window); }
};
// `Writers` is the lookup result for one KV group. For each block, it gives the TP size of the
// engine that stored the block, or zero for a miss.
struct Writers {
  // sizes[i] is the TP size at which block i is fully stored (by all ranks). If several sizes
  // qualify, the earliest one in Group::sizes wins.
  std::vector<uint16_t> sizes;
  void fields(auto& c) { c.list(sizes, kBatchBlocksMax); }
};

struct MatchGroups {
  static constexpr Type kType = Type::kMatchGroups;
  std::vector<BlockKey> keys;
  std::vector<Group> groups;
  // If true, this lookup counts in the hit statistics. Only the blocks of groups[0] are counted.
  bool counted = false;
  // If true, the matched prefix may contain missing blocks. It then ends at the last cached block
  // of the first KV group.
  bool gaps = false;
  uint32_t block_tokens = 0;
  void fields(auto& c) { c.list(keys).list(groups, kGroupsMax, 44)(counted)(gaps)(block_tokens); }
};
struct GroupsMatched {
  static constexpr Type kType = Type::kGroupsMatched;
  std::vector<Writers> writers;  // writers[i] is the lookup result for KV group i.
  uint32_t on_disk = 0;          // `on_disk` is the number of hit blocks that are on the SSD tier.
  uint32_t namespace_version = 0;
  void fields(auto& c) { c.list(writers, kGroupsMax, 4)(on_disk)(namespace_version); }
};

}  // namespace kvstore::wire
