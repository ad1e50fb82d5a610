// The prompts that wait for a plan (policy/plan.h), which takes them in batches.
// Threads: any.
#pragma once

#include <deque>
#include <functional>
#include <mutex>

#include "policy/plan.h"
#include "wire/wire_chains.h"
#include "wire/wire_eviction.h"

namespace kvstore {

// The blocks of all KV groups that a hit on the whole chain needs, as one chain. It ends with the
// first group's last block, which every save stores. REQUIRES: fits_message(chain, groups).
wire::Prompt prompt_of_groups(std::span<const BlockKey> chain, std::span<const wire::Group> groups,
                              uint16_t rank);
size_t num_shards(const BlockKey& key);  // that a plan's key stands for
inline BlockKey shard_of(const BlockKey& key, size_t rank) {
  return Plan::is_shard(key) ? with_rank(key, static_cast<uint16_t>(rank)) : key;
}
inline size_t work_for(const BlockKey& key) { return (num_shards(key) + 7) / 8; }

// The blocks that fit into so much free space. An empty node does not know their size yet.
inline uint64_t free_blocks(uint64_t free_bytes, uint64_t mean_block_bytes) {
  return mean_block_bytes == 0 ? kBatchBlocksMax : free_bytes / mean_block_bytes;
}
wire::EvictionPlan terms_of(const Plan& plan, Nanos now);  // It has no verdicts.

class Prompts {
 public:
  // It cuts a prompt that would take too much work, and drops one that finds no room.
  void add(wire::Prompt prompt, Nanos now);
  size_t num_keys() const { return num_keys_.load(std::memory_order_relaxed); }
  std::vector<wire::Prompt> take_all();
  // Enters the oldest ones, until it has done that much work.
  void feed(Plan& plan, size_t work_max,
            const std::function<Plan::Tenant(const std::string&)>& tenant);

 private:
  struct Queued {
    wire::Prompt prompt;
    Nanos time;
  };
  std::mutex mutex_;
  std::deque<Queued> queue_;         // guarded by mutex_
  std::atomic<size_t> num_keys_{0};  // It is written under mutex_.
};

}  // namespace kvstore
