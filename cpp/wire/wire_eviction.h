// These structs support the adaptive eviction policy in a cluster (docs/wire.md). The leader among
// the masters observes which prompts are looked up, and tells each node which blocks to keep.
#pragma once

#include <cstdint>
#include <string>
#include <vector>

#include "values/types.h"

namespace kvstore::wire {

// One reply carries at most this many eviction hints.
inline constexpr uint32_t kHintsMax = 1 << 18;
// The prompts in one message have at most this many keys in total.
inline constexpr uint32_t kPromptKeysMax = 1 << 17;
inline constexpr uint32_t kPromptTenantBytesMax = 256;

// A Prompt lists the block keys of one prompt, in order.
struct Prompt {
  std::vector<BlockKey> keys;
  // If true, the whole prompt seems to be cached (only its last block is checked). Since wire
  // version 4, masters ignore this flag.
  bool whole = false;
  void fields(auto& c) { c.list(keys)(whole); }
  uint32_t skip = 0;  // `skip` is the number of leading blocks that the client already has.
  // If true, `keys` continues an earlier prompt, and keys[0] repeats that prompt's last key.
  bool extends = false;
  // If true, a cache hit needs the prompt's last blocks, as with sliding-window attention or Mamba.
  bool needs_tail = false;
  std::string tenant{};
  void fields4(auto& c) { c(skip)(extends)(needs_tail)(tenant, kPromptTenantBytesMax); }
};

struct EvictionHint {
  BlockKey key;
  // If true, the node should keep this block. If false, it should evict this block before others. A
  // later hint overrides this one.
  bool retain = false;
  void fields(auto& c) { c(key)(retain); }
  // The occasion tells the node how recently the block was used. It is serialized by
  // Reported::fields6().
  enum class Occasion : uint8_t {
    kSamePrompt,  // The block follows the previous hint's block in a prompt.
    kNewPrompt,   // The block begins a prompt, which was used later than those of earlier hints.
    kArrival,     // The block has arrived at this node, which is no use of it.
  };
  static constexpr uint8_t kOccasions = 3;
  Occasion occasion = Occasion::kSamePrompt;
  // Each node gets its hints at another time, so a hint says how long ago its prompt was looked up.
  // Copies between nodes then keep the prompts' true order. Reported::fields6() serializes it.
  uint32_t age_us = 0;
  Nanos used_at = 0;  // This is the same time on the master's clock. It is not sent.
};

struct EvictionPlan {
  std::vector<EvictionHint> hints;  // Hints are listed oldest first.
  // If false, the node evicts by plain LRU, and `horizon` and `oldest` are zero.
  bool is_active = false;
  Nanos horizon = 0;  // Plain LRU would evict a block after it has been idle for this long.
  // `oldest` is the longest idle time of any block that the eviction policy tracks.
  Nanos oldest = 0;
  void fields(auto& c) { c.list(hints, kHintsMax, 33)(is_active)(horizon)(oldest); }
  // `gain_ppm` is how much the adaptive eviction policy improves the hit ratio over LRU, in parts
  // per million (since wire version 4).
  int64_t gain_ppm = 0;
};

}  // namespace kvstore::wire
