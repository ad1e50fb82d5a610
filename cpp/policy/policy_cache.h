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

#include "policy/adaptive.h"
#include "policy/policy.h"

namespace kvstore {

class PolicyCache {
 public:
  PolicyCache(PolicyKind kind, size_t capacity)
      : rule_(kind),
        policy_(rule_),
        capacity_(capacity),
        adaptive_(kind == PolicyKind::kAdaptive ? std::make_unique<AdaptivePolicy>() : nullptr) {}

  struct Used {
    size_t hits = 0;                // leading blocks that were held
    std::vector<uint64_t> evicted;  // afterwards, down to the capacity
  };
  // A request with this chain: its hits are read, the rest is put. Only the adaptive policy looks
  // at its time, in microseconds.
  Used use(std::span<const uint64_t> names, uint64_t time = 0);
  void set_capacity(size_t capacity) { capacity_ = capacity; }  // The next use evicts down to it.
  void remove_if(const std::function<bool(uint64_t name)>& goes);

 private:
  std::vector<ChainLink> links_of(std::span<const uint64_t> names) const;
  void evict(std::vector<uint64_t>* evicted);

  PolicyRule rule_;
  Policy policy_;
  size_t capacity_;
  const std::unique_ptr<AdaptivePolicy> adaptive_;
  uint64_t batch_ = kFirstBatch;
  std::unordered_map<uint64_t, uint32_t> ids_;
  std::vector<uint64_t> names_;  // by id
  std::vector<uint32_t> vacant_;
};

}  // namespace kvstore
