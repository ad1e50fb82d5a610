// The Prompts class queues the prompts that clients have looked up, until the eviction plan
// (policy/plan.h) processes them in a batch.
// Threads: any.
#pragma once

#include <deque>
#include <functional>
#include <mutex>

#include "policy/plan.h"
#include "wire/wire_chains.h"
#include "wire/wire_eviction.h"

namespace kvstore {

// Merges a prompt's keys from all KV cache groups into one list, for the adaptive eviction policy.
// REQUIRES: fits_message(chain, groups).
wire::Prompt prompt_of_groups(std::span<const BlockKey> chain, std::span<const wire::Group> groups,
                              uint16_t rank);
// Returns how many tensor-parallel shards the key's block has.
size_t num_shards(const BlockKey& key);
inline BlockKey shard_of(const BlockKey& key, size_t rank) {
  return Plan::is_shard(key) ? with_rank(key, static_cast<uint16_t>(rank)) : key;
}
inline size_t work_for(const BlockKey& key) { return (num_shards(key) + 7) / 8; }

// Estimates how many blocks fit into `free_bytes`. Returns a large number if the block size is
// still unknown.
inline uint64_t free_blocks(uint64_t free_bytes, uint64_t mean_block_bytes) {
  return mean_block_bytes == 0 ? kBatchBlocksMax : free_bytes / mean_block_bytes;
}
// Builds a message that tells nodes whether adaptive eviction is active, and how long they should
// keep unused blocks.
wire::EvictionPlan terms_of(const Plan& plan, Nanos now);

class Prompts {
 public:
  // Queues a prompt. An overlong prompt is truncated, and a prompt is dropped if the queue is full.
  void add(wire::Prompt prompt, Nanos now);
  size_t num_keys() const { return num_keys_.load(std::memory_order_relaxed); }
  std::vector<wire::Prompt> take_all();
  // Passes queued prompts to `plan`, oldest first. `work_max` limits the work done in one call, in
  // the units of work_for().
  void feed(Plan& plan, size_t work_max,
            const std::function<Plan::Tenant(const std::string&)>& tenant);
  // Returns when the prompt arrived that feed() has passed on last. Only feed()'s thread may ask.
  Nanos last_fed_at() const { return last_fed_at_; }

 private:
  struct Queued {
    wire::Prompt prompt;
    Nanos time;
  };
  std::mutex mutex_;
  std::deque<Queued> queue_;         // Guarded by mutex_.
  std::atomic<size_t> num_keys_{0};  // The count is written under mutex_ and read without it.
  Nanos last_fed_at_ = 0;
};

}  // namespace kvstore
