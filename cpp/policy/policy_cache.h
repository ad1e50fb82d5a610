// PolicyCache simulates a node's cache without storing any KV data. It runs the real eviction
// policy on the same sequence of accesses that a node would see.
//
// Threads: one.
#pragma once

#include <cstddef>
#include <cstdint>
#include <functional>
#include <span>
#include <unordered_map>
#include <vector>

#include "policy/plan.h"
#include "policy/policy.h"

namespace kvstore {

class PolicyCache final : public Plan::Store {
 public:
  // `ssd_share` is the fraction of the capacity that is on SSD, as in Plan::Room.
  PolicyCache(PolicyKind kind, size_t capacity, double ssd_share = 0)
      : rule_(kind), policy_(rule_), capacity_(capacity), ssd_share_(ssd_share) {
    if (kind == PolicyKind::kAdaptive) plan_ = std::make_unique<Plan>(*this, 0);
  }

  struct Used {
    size_t hits = 0;                // Counts the leading blocks that were cached.
    std::vector<uint64_t> evicted;  // These blocks were evicted to get back within the capacity.
  };
  // Simulates one request: reads the cached prefix and puts the remaining blocks. `time` is in
  // microseconds, and only the adaptive policy uses it.
  Used use(std::span<const uint64_t> names, uint64_t time = 0);
  // A smaller capacity takes effect at the next use().
  void set_capacity(size_t capacity) { capacity_ = capacity; }
  // Removes the blocks that match the predicate, and resets the adaptive policy's eviction plan.
  void remove_if(const std::function<bool(uint64_t name)>& goes);
  bool follows_plan() const { return plan_ != nullptr && plan_->is_active(); }

 private:
  bool holds(const BlockKey& key) override;
  std::vector<bool> classify(std::span<const BlockKey> keys, bool retain) override;
  void plan_for(std::span<const uint64_t> names, uint64_t time);
  void set_hint(uint32_t id, std::optional<bool> retain);
  void evict(std::vector<uint64_t>* evicted);

  PolicyRule rule_;
  Policy policy_;
  size_t capacity_;
  double ssd_share_;
  std::unique_ptr<Plan> plan_;  // The plan is null unless the policy is adaptive.
  uint64_t batch_ = kFirstBatch;
  std::unordered_map<uint64_t, uint32_t> ids_;
  std::vector<uint64_t> names_;  // Maps a block's id to its hash.
  std::vector<uint32_t> vacant_;
  // In hints_, 0 means no hint and kRetain means retain. Larger values are positions in
  // evict_first_.
  static constexpr uint64_t kRetain = 1;
  std::vector<uint64_t> hints_;
  std::map<uint64_t, uint32_t> evict_first_;
  uint64_t last_hint_ = kRetain;
};

}  // namespace kvstore
