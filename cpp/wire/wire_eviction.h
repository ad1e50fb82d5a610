// Wire 3: the adaptive policy in a cluster (docs/wire.md). The leading master sees whole prompts in
// the matches, and tells each node which of its blocks to evict.
#pragma once

#include <cstdint>
#include <vector>

#include "values/types.h"

namespace kvstore::wire {

inline constexpr uint32_t kVerdictsMax = 1 << 18;    // in one reply
inline constexpr uint32_t kPromptKeysMax = 1 << 17;  // of the prompts in one message

// The keys of one match, from the first block of its chain on.
struct Prompt {
  std::vector<BlockKey> keys;
  bool whole = false;  // Its last block was held at the match.
  void fields(auto& c) { c.list(keys)(whole); }
};

struct Verdict {
  BlockKey key;
  bool wanted = false;  // It stays until another verdict. Otherwise it is among the next victims.
  void fields(auto& c) { c(key)(wanted); }
};

struct EvictionPlan {
  std::vector<Verdict> verdicts;  // in the order in which they were made
  bool in_force = false;          // Otherwise the node evicts by LRU, and the next two are zero.
  Nanos horizon = 0;              // the age at which LRU would evict
  Nanos oldest = 0;               // The master knows of no older block.
  void fields(auto& c) { c.list(verdicts, kVerdictsMax, 33)(in_force)(horizon)(oldest); }
};

}  // namespace kvstore::wire
