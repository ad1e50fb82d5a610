// A node's table without bytes, for studies: the same policy over the same uses in the same order.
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
  // `ssd_share` is the share of the capacity that is on SSD, as in Plan::Room.
  PolicyCache(PolicyKind kind, size_t capacity, double ssd_share = 0)
      : rule_(kind), policy_(rule_), capacity_(capacity), ssd_share_(ssd_share) {
    if (kind == PolicyKind::kAdaptive) plan_ = std::make_unique<Plan>(*this, 0);
  }

  struct Used {
    size_t hits = 0;                // leading blocks that were held
    std::vector<uint64_t> evicted;  // afterwards, down to the capacity
  };
  // A request with this chain: its hits are read, the rest is put. Only the adaptive policy looks
  // at its time, in microseconds.
  Used use(std::span<const uint64_t> names, uint64_t time = 0);
  void set_capacity(size_t capacity) { capacity_ = capacity; }  // The next use evicts down to it.
  void remove_if(const std::function<bool(uint64_t name)>& goes);  // The plan begins anew.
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
  std::unique_ptr<Plan> plan_;  // of the adaptive policy
  uint64_t batch_ = kFirstBatch;
  std::unordered_map<uint64_t, uint32_t> ids_;
  std::vector<uint64_t> names_;  // by id
  std::vector<uint32_t> vacant_;
  // For each id zero if the plan says nothing, kRetain, or its place among the unwanted blocks.
  static constexpr uint64_t kRetain = 1;
  std::vector<uint64_t> hints_;
  std::map<uint64_t, uint32_t> evict_first_;
  uint64_t last_hint_ = kRetain;
};

}  // namespace kvstore
