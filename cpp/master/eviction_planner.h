// EvictionPlanner runs the adaptive eviction policy (policy/plan.h) for a cluster. The policy needs
// whole prompts, but each node sees only some of a prompt's blocks. So the leading master watches
// the clients' prefix lookups, and tells each node which blocks to keep and which to evict first.
//
// The master marks the least useful blocks as "evict first". A node evicts these blocks only when
// it needs space. Clients prefer to store new blocks on nodes that hold such blocks
// (eviction/planned_order.h).
//
// All methods are thread-safe, and callers pass in the current time.
//
// To keep lookups fast, add() only queues a prompt. Each call to exchange() then processes part of
// the queue.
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
  // Call it for every report. On a standby master (`leads` is false), it returns no hints.
  wire::EvictionPlan exchange(const MemberTable& members, const wire::Report& report,
                              std::span<const StripeDelta> deltas, bool leads, Nanos now);

 private:
  // REQUIRES: mutex_ is held for all of the methods below.
  bool holds(const BlockKey& key) override;
  std::vector<bool> classify(std::span<const BlockKey> keys, bool retain) override;
  void step(MemberHints& node, std::span<const StripeDelta> deltas, Nanos now);
  void update_capacity(Nanos now);
  void mark_tenants_at_quota();
  Plan::Tenant tenant_named(const std::string& name);

  const Index& index_;
  const Tenancy& tenancy_;
  std::atomic<bool> has_nodes_{false};
  Prompts prompts_;
  std::mutex mutex_;
  // mutex_ guards the fields below.
  const MemberTable* members_ = nullptr;  // The pointer is valid only during exchange().
  // These are the total DRAM and SSD capacities of the nodes for which the master plans evictions.
  uint64_t dram_bytes_ = 0, ssd_bytes_ = 0;
  Nanos upkeep_at_ = 0;
  uint64_t num_prompts_ = 0;  // It counts the calls of classify(), each for one prompt's blocks.
  std::map<std::string, Plan::Tenant> tenants_;
  std::unique_ptr<Plan> plan_;
};

}  // namespace kvstore
