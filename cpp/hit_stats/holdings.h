// This read-only interface tells HitStats which blocks a node or a cluster holds. Implementations
// must be thread-safe.
#pragma once

#include <span>
#include <string>

#include "policy/policy.h"

namespace kvstore {

class Holdings {
 public:
  struct Size {
    uint64_t dram_bytes = 0, ssd_bytes = 0;  // Both fields are capacities, not usage.
    uint64_t used_bytes = 0, blocks = 0;     // Usage is summed over DRAM and SSD.
    uint64_t put_bytes = 0;                  // `put_bytes` counts all bytes that clients have put.
    PolicyKind policy = PolicyKind::kLru;
    // `follows_plan` is true while the adaptive eviction policy is active.
    bool follows_plan = false;
    // `gain_ppm` is the adaptive policy's hit ratio minus LRU's, in parts per million.
    int64_t gain_ppm = 0;
  };
  virtual ~Holdings() = default;
  virtual Size size() const = 0;
  virtual bool holds(const BlockKey& key, uint64_t seed) const = 0;
  virtual size_t count_on_disk(std::span<const BlockKey> keys, uint64_t seed) const = 0;
  // Returns true if the block is unavailable because its nodes are down or have left the cluster.
  // With tensor parallelism, one unavailable shard makes the whole block unavailable.
  virtual bool is_away(const BlockKey&) const { return false; }
  // Returns true if a clear has ended all blocks that such nodes have of this namespace.
  virtual bool is_cleared_since_away(const std::string& /*digest*/) const { return false; }
};

}  // namespace kvstore
