// The wire, version 4: messages whose size does not multiply with a prompt's length (docs/wire.md).
#pragma once

#include "wire/wire.h"

namespace kvstore::wire {

// ---- a long chain is named once (node/registered_prefixes.h) ------------------------------------------

// It adds keys to the part of a chain that the node has been told, and marks that part as used.
struct Chain {
  static constexpr Type kType = Type::kChain;
  uint64_t after = 0;  // the chain_id() of that part; zero begins one
  std::vector<BlockKey> keys{};
  std::vector<uint16_t> depths{};  // of each key in its chain
  bool used = false;               // The keys' blocks are put again, and not only a put's head.
  uint8_t replicas = 1;            // These two are as in Reserve.
  bool hands_over = false;
  void fields(auto& c) {
    c(after).list(keys).list(depths, kBatchBlocksMax)(used)(replicas)(hands_over);
  }
};
struct Chained {
  static constexpr Type kType = Type::kChained;
  bool known = false;           // Otherwise the part must be named again; it may have lost blocks.
  std::vector<uint8_t> held{};  // 0 or 1 a key
  void fields(auto& c) { c(known).list(held, kBatchBlocksMax); }
};

// ---- one match for all KV groups, ranks and tensor-parallel sizes (transfer/group_match.h) -----

inline constexpr uint32_t kGroupsMax = 1024, kSizesMax = 8;

// A group's keys are every `step`th key of a chain, XOR `mask`, and end in a rank and a size.
struct Group {
  BlockKey mask{};
  uint32_t step = 1;
  // If it is not zero, only so many of the chain's keys matter, before the end of the first group's
  // blocks.
  uint32_t reach = 0;
  std::vector<uint16_t> sizes{};  // tensor-parallel sizes, the preferred one first
  uint32_t window = 0;  // A hit needs so many of the chain's keys before its end; zero means all.
  void fields(auto& c) { c(mask)(step)(reach).list(sizes, kSizesMax)(window); }
};
// For each block of a group, the first size of which all shards are held, or zero.
struct Writers {
  std::vector<uint16_t> sizes;
  void fields(auto& c) { c.list(sizes, kBatchBlocksMax); }
};

struct MatchGroups {
  static constexpr Type kType = Type::kMatchGroups;
  std::vector<BlockKey> keys;
  std::vector<Group> groups;
  bool counted = false;  // The first group's leading run counts as a match.
  bool gaps = false;     // That group's blocks after a missing one matter too.
  uint32_t block_tokens = 0;
  void fields(auto& c) { c.list(keys).list(groups, kGroupsMax, 44)(counted)(gaps)(block_tokens); }
};
struct GroupsMatched {
  static constexpr Type kType = Type::kGroupsMatched;
  std::vector<Writers> writers;  // by group
  uint32_t on_disk = 0;          // of the counted run
  uint32_t namespace_version = 0;
  void fields(auto& c) { c.list(writers, kGroupsMax, 4)(on_disk)(namespace_version); }
};

}  // namespace kvstore::wire
