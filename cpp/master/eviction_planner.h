// EvictionPlanner runs the adaptive eviction policy for a cluster. A node sees only parts of a
// prompt, so the leading master computes the eviction plan (policy/plan.h) from the prefix matches,
// and sends eviction hints in its replies to the nodes' reports.
//
// A node keeps a block marked "evict first" until it needs the space. Puts are therefore directed
// to nodes with such blocks, so that the least useful blocks are the ones replaced
// (eviction/planned_order.h).
//
// All methods are thread-safe. A prefix match only queues its keys, and each exchange() call
// processes a bounded part of that queue. The class reads no clock: callers pass `now`.
#pragma once

#include "eviction/prompts.h"
#include "master/index_feed.h"
#include "master/tenancy.h"
#include "values/system.h"

namespace kvstore {

class EvictionPlanner final : public Plan::Store {
 public:
  EvictionPlanner(const Index& index, const Tenancy& tenancy) : index_(index), tenancy_(tenancy) {}

  bool has_nodes() const { return has_nodes_.load(std::memory_order_relaxed); }
  void add(wire::Prompt prompt, Nanos now) { prompts_.add(std::move(prompt), now); }
  // Removes and returns the queued prompts, which a standby master forwards to the leader.
  std::vector<wire::Prompt> take_prompts();

  // Processes a node's report, and returns hints on which blocks that node should keep or evict.
  // Call it for every report. Only the leader plans evictions, so a standby master (`leads` is
  // false) discards its plan.
  wire::EvictionPlan exchange(const MemberTable& members, const wire::Report& report,
                              std::span<const StripeDelta> deltas, bool leads, Nanos now);

 private:
  // REQUIRES: mutex_ is held for all of the methods below.
  bool holds(const BlockKey& key) override;
  std::vector<bool> classify(std::span<const BlockKey> keys, bool retain) override;
  void step(MemberHints& node, std::span<const StripeDelta> deltas, Nanos now);
  void add_up_room(Nanos now);
  void follow_quotas();
  Plan::Tenant tenant_named(const std::string& name);

  const Index& index_;
  const Tenancy& tenancy_;
  std::atomic<bool> has_nodes_{false};
  Prompts prompts_;
  std::mutex mutex_;
  // mutex_ guards the fields below.
  const MemberTable* members_ = nullptr;  // The pointer is valid only during exchange().
  // These capacities are summed over the nodes that accept eviction hints.
  uint64_t dram_bytes_ = 0, ssd_bytes_ = 0;
  Nanos upkeep_at_ = 0;
  std::map<std::string, Plan::Tenant> tenants_;
  std::unique_ptr<Plan> plan_;
};

}  // namespace kvstore
