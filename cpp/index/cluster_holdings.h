// A cluster's blocks as the study of its demand sees them. Threads: any.
#pragma once

#include "demand/holdings.h"
#include "index/tenancy.h"
#include "wire/wire_cluster.h"

namespace kvstore {

class ClusterHoldings final : public Holdings {
 public:
  ClusterHoldings(const Index& index, const Tenancy& tenancy) : index_(index), tenancy_(tenancy) {}

  void admit(NodeNumber number, uint64_t capacity_bytes, bool suspect);
  void hear(NodeNumber number, const wire::NodeCounts& counts, uint64_t ssd_bytes);
  void note_policy(NodeNumber number, PolicyKind policy);
  void forget(NodeNumber number);

  Size size() const override;  // of the nodes that are not silent, with the policy of most bytes
  bool holds(const BlockKey& key, uint64_t) const override;
  bool holds_all_shards(const BlockKey& key, uint16_t ranks) const;
  bool is_away(const BlockKey& key) const override;
  bool any_silent() const { return any_silent_.load(std::memory_order_relaxed); }
  bool are_silent(std::span<const NodeNumber> nodes) const;  // It is true of no nodes, too.

 private:
  struct OfNode {
    Size size;
    bool silent = false;
  };
  void look_for_silence();  // REQUIRES: mutex_ held.

  const Index& index_;
  const Tenancy& tenancy_;
  std::atomic<bool> any_silent_{false};
  mutable std::mutex mutex_;
  std::map<NodeNumber, OfNode> nodes_;  // guarded by mutex_
};

}  // namespace kvstore
