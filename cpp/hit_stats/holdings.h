// What a node or a master tells of its blocks to those who study the demand for them.
// Threads: any.
#pragma once

#include <span>

#include "policy/policy.h"

namespace kvstore {

class Holdings {
 public:
  struct Size {
    uint64_t dram_bytes = 0, ssd_bytes = 0;  // the capacities
    uint64_t used_bytes = 0, blocks = 0;     // in both tiers
    uint64_t put_bytes = 0;                  // It only grows.
    PolicyKind policy = PolicyKind::kLru;
    bool follows_plan = false;  // of the adaptive policy, which has this gain over LRU
    int64_t gain_ppm = 0;
  };
  virtual ~Holdings() = default;
  virtual Size size() const = 0;
  virtual bool holds(const BlockKey& key, uint64_t seed) const = 0;
  virtual size_t count_on_disk(std::span<const BlockKey> keys, uint64_t seed) const = 0;
  // Says whether only nodes that are silent or gone have one of the block's shards.
  virtual bool is_away(const BlockKey&) const { return false; }
};

}  // namespace kvstore
