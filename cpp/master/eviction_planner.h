// The adaptive policy for a cluster. A node sees only parts of a prompt, so the leading master runs
// the plan (policy/plan.h) over the matches, and sends the verdicts in its replies to the reports.
//
// A node evicts unwanted blocks only when it needs their room, and placement sends puts to the
// nodes that have some (eviction/planned_order.h).
//
// Threads: any. A match only queues its keys; the work is done in exchange(), a bounded piece at a
//   time. No clock in here: `now` is an argument.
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
  std::vector<wire::Prompt> take_prompts();  // A standby passes them on to the leader.

  // It takes every report, since the plan counts the blocks of all nodes. A master that does not
  // lead drops its plan.
  wire::EvictionPlan exchange(const MemberTable& members, const wire::Report& report,
                              std::span<const StripeDelta> deltas, bool leads, Nanos now);

 private:
  // REQUIRES (all): mutex_ held.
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
  // Guarded by mutex_.
  const MemberTable* members_ = nullptr;     // during exchange()
  uint64_t dram_bytes_ = 0, ssd_bytes_ = 0;  // of the nodes that take plans
  Nanos upkeep_at_ = 0;
  std::map<std::string, Plan::Tenant> tenants_;
  std::unique_ptr<Plan> plan_;
};

}  // namespace kvstore
