// PolicyCache simulates a node's cache without storing any KV data. It runs the real eviction
// policy on the same sequence of accesses that a node would see.
//
// PolicyCache is not thread-safe.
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
  // `capacity` is in blocks, and `ssd_share` is the fraction of it that is on SSD.
  PolicyCache(PolicyKind kind, size_t capacity, double ssd_share = 0)
      : rule_(kind), policy_(rule_), capacity_(capacity), ssd_share_(ssd_share) {
    if (kind == PolicyKind::kAdaptive) plan_ = std::make_unique<Plan>(*this, 0);
  }

  struct Used {
    size_t hits = 0;                // `hits` is the length of the cached prefix, in blocks.
    std::vector<uint64_t> evicted;  // These blocks were evicted to get back within the capacity.
  };
  // Simulates one request: reads the cached prefix and puts the remaining blocks. `time` is in
  // microseconds, and only the adaptive policy uses it.
  Used use(std::span<const uint64_t> names, uint64_t time = 0);
  // A smaller capacity takes effect at the next use().
  void set_capacity(size_t capacity) { capacity_ = capacity; }
  // Removes the blocks that match the predicate. The adaptive policy also forgets what it learned.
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
  std::unique_ptr<Plan> plan_;  // `plan_` runs the adaptive policy. It is null for other policies.
  uint64_t batch_ = kFirstBatch;
  std::unordered_map<uint64_t, uint32_t> ids_;
  std::vector<uint64_t> names_;  // `names_[i]` is the key hash of block number i.
  std::vector<uint32_t> vacant_;
  static constexpr uint64_t kRetain = 1;
  // `hints_[i]` is the adaptive policy's advice for block i: 0 means no advice, 1 (kRetain) means
  // "keep", and anything higher means "evict first".
  std::vector<uint64_t> hints_;
  // This map holds the ids of the blocks marked "evict first", in eviction order.
  std::map<uint64_t, uint32_t> evict_first_;
  uint64_t last_hint_ = kRetain;
};

}  // namespace kvstore
