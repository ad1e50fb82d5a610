// Wires 3 and 4: the adaptive policy in a cluster (docs/wire.md). The leading master sees whole prompts in
// the matches, and tells each node which of its blocks to evict.
#pragma once

#include <cstdint>
#include <string>
#include <vector>

#include "values/types.h"

namespace kvstore::wire {

inline constexpr uint32_t kHintsMax = 1 << 18;       // in one reply
inline constexpr uint32_t kPromptKeysMax = 1 << 17;  // of the prompts in one message
inline constexpr uint32_t kPromptTenantBytesMax = 256;

// The keys of one match, from the first block of its chain on.
struct Prompt {
  std::vector<BlockKey> keys;
  bool whole = false;  // Its last block was held at the match.
  void fields(auto& c) { c.list(keys)(whole); }
  uint32_t skip = 0;        // The caller has so many, and asks for the rest.
  bool extends = false;     // It is a put, and its first key is the block before the new ones.
  bool needs_tail = false;  // It has windows or states, and a part of it gives no hit.
  std::string tenant{};
  void fields4(auto& c) { c(skip)(extends)(needs_tail)(tenant, kPromptTenantBytesMax); }
};

struct EvictionHint {
  BlockKey key;
  bool retain = false;  // It stays until another verdict. Otherwise it is among the next victims.
  void fields(auto& c) { c(key)(retain); }
};

struct EvictionPlan {
  std::vector<EvictionHint> hints;  // in the order in which they were made
  bool is_active = false;           // Otherwise the node evicts by LRU, and the next two are zero.
  Nanos horizon = 0;                // the age at which LRU would evict
  Nanos oldest = 0;                 // The master knows of no older block.
  void fields(auto& c) { c.list(hints, kHintsMax, 33)(is_active)(horizon)(oldest); }
  int64_t gain_ppm = 0;  // the plan's hit ratio less LRU's; it is in wire 4
};

}  // namespace kvstore::wire
