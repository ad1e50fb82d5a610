#include "master/eviction_planner.h"

#include "values/timing.h"

namespace kvstore {
namespace {

using Occasion = wire::EvictionHint::Occasion;

// To stay short, one call to exchange() handles about this many blocks at most. The limit applies
// separately to reading prompts and to choosing blocks to evict.
constexpr size_t kWorkPerExchange = 16384;
constexpr Nanos kUpkeepPause = 100 * kMillisecond;
// A node needs longer to sort an older block into its eviction order, so a hint's age is limited.
constexpr Nanos kHintAgeMax = 1'000 * kMillisecond;
// A tenant counts as full once it uses 13/16 of its quota. To avoid flapping, it stays full until
// it uses less than half.
constexpr double kAtQuota = 13.0 / 16, kBelowQuota = 0.5;

void update_hinted_bytes(MemberHints& node) {
  node.coming_bytes.store((node.num_unsent + node.num_sent) * node.block_bytes);
}

void leave_plan(MemberHints& node) {
  node.capacity_bytes = node.num_unsent = node.num_sent = 0;
  node.unsent = {};
  update_hinted_bytes(node);
}

// Queues a hint for the node: "keep this block" if `retain` is true, and otherwise "evict it
// first". If the queue is full, the hint is dropped.
void send(MemberHints& node, const BlockKey& key, bool retain, Occasion occasion, Nanos used_at) {
  if (node.capacity_bytes == 0 || node.unsent.size() == wire::kHintsMax) return;
  node.unsent.push_back({key, retain, occasion, 0, used_at});
  if (retain) return;
  ++node.num_unsent;
  update_hinted_bytes(node);
}

}  // namespace

// Masters older than wire version 4 must be told whether a prompt's last block is cached. This
// function sets `prompt.whole` for them.
std::vector<wire::Prompt> EvictionPlanner::take_prompts() {
  std::vector<wire::Prompt> prompts = prompts_.take_all();
  for (wire::Prompt& prompt : prompts)
    prompt.whole = !index_.locate({&prompt.keys.back(), 1}, true).empty();
  return prompts;
}

// ---- eviction hints -----------------------------------------------------------------------------

bool EvictionPlanner::holds(const BlockKey& key) {
  std::vector<BlockKey> shards(num_shards(key));
  for (size_t rank = 0; rank < shards.size(); ++rank) shards[rank] = shard_of(key, rank);
  size_t held = 0;
  index_.for_holders(shards, [&](const Holders& found) {
    held += found.nodes.empty() ? 0 : 1;
    return !found.nodes.empty();
  });
  return held == shards.size();
}

std::vector<bool> EvictionPlanner::classify(std::span<const BlockKey> keys, bool retain) {
  std::vector<BlockKey> shards;
  for (const BlockKey& key : keys) {
    for (size_t rank = 0; rank < num_shards(key); ++rank) shards.push_back(shard_of(key, rank));
  }
  ++num_prompts_;
  std::vector<bool> held;
  const std::vector<Holders> found = index_.locate(shards, false);
  for (size_t i = 0; i < shards.size(); ++i) {
    if (shards[i] == shard_of(shards[i], 0)) held.push_back(true);
    if (found[i].nodes.empty()) held.back() = false;
    for (const NodeNumber number : found[i].nodes) {
      const auto at = members_->find(number);
      if (at == members_->end()) continue;
      MemberHints& node = at->second->hints;
      const bool is_first = std::exchange(node.last_prompt, num_prompts_) != num_prompts_;
      send(node, shards[i], retain, is_first ? Occasion::kNewPrompt : Occasion::kSamePrompt,
           prompts_.last_fed_at());
    }
  }
  return held;
}

// ---- tenants -----------------------------------------------------------------------------------

Plan::Tenant EvictionPlanner::tenant_named(const std::string& name) {
  if (name.empty() || (tenants_.size() == UINT16_MAX && !tenants_.contains(name))) return 0;
  return tenants_.try_emplace(name, static_cast<Plan::Tenant>(tenants_.size() + 1)).first->second;
}

// Marks the tenants that have reached their quota. Such a tenant must evict its own blocks to make
// room for new ones.
void EvictionPlanner::mark_tenants_at_quota() {
  std::set<Plan::Tenant> at_quota;
  for (const wire::Quota& quota : tenancy_.quotas().value_or(std::vector<wire::Quota>{})) {
    const auto tenant = tenants_.find(quota.tenant);
    const uint64_t most = ssd_bytes_ > 0 ? quota.most.ssd : quota.most.dram;
    const uint64_t used = ssd_bytes_ > 0 ? quota.used.ssd : quota.used.dram;
    if (tenant == tenants_.end() || most == wire::kNoQuota) continue;
    const double least = plan_->is_at_quota(tenant->second) ? kBelowQuota : kAtQuota;
    if (static_cast<double>(used) >= least * static_cast<double>(most))
      at_quota.insert(tenant->second);
  }
  plan_->set_at_quota(std::move(at_quota));
}

// ---- reports -----------------------------------------------------------------------------------

void EvictionPlanner::update_capacity(Nanos now) {
  dram_bytes_ = ssd_bytes_ = 0;
  uint64_t blocks = 0;
  for (const auto& [number, member] : *members_) {
    MemberHints& node = member->hints;
    if (node.capacity_bytes > 0 && now - node.reported_at > timing.master.plan_silence)
      leave_plan(node);
    if (node.capacity_bytes == 0) continue;
    dram_bytes_ += node.capacity_bytes;
    ssd_bytes_ += node.ssd_bytes;
    blocks += free_blocks(node.free_bytes, node.block_bytes);
  }
  plan_->set_room({blocks, static_cast<double>(ssd_bytes_) /
                               static_cast<double>(ssd_bytes_ + dram_bytes_ + 1)});
}

void EvictionPlanner::step(MemberHints& node, std::span<const StripeDelta> deltas, Nanos now) {
  if (plan_ == nullptr) plan_ = std::make_unique<Plan>(*this, random_id().high);
  update_capacity(now);
  prompts_.feed(*plan_, kWorkPerExchange, [this](auto& name) { return tenant_named(name); });
  for (const StripeDelta& delta : deltas) {
    for (const BlockEvent& event : delta.events) {
      const auto retain = plan_->moved(event.key, event.tier != TierKind::kNone);
      if (retain && event.tier == TierKind::kMemory)
        send(node, event.key, *retain, Occasion::kArrival, now);
    }
  }
  if (now >= upkeep_at_) {
    mark_tenants_at_quota();
    plan_->scrub();
    upkeep_at_ = now + kUpkeepPause;
  }
  for (size_t work = 0; work < kWorkPerExchange;) {
    const auto victim = plan_->evict_one();
    if (!victim) break;
    work += work_for(*victim);
  }
}

wire::EvictionPlan EvictionPlanner::exchange(const MemberTable& members, const wire::Report& report,
                                             std::span<const StripeDelta> deltas, bool leads,
                                             Nanos now) {
  if (report.planned_bytes > 0) has_nodes_.store(true, std::memory_order_relaxed);
  if (!has_nodes()) return {};
  const std::lock_guard lock(mutex_);
  MemberHints& node = members.at(report.node)->hints;
  if (!leads) {
    leave_plan(node);
    plan_.reset();
    return {};
  }
  members_ = &members;
  // A node that begins to drain gets its hints one last time. They carry the latest uses of its
  // blocks, which would otherwise look oldest and make room for the others.
  if (report.planned_bytes > 0) node.capacity_bytes = report.planned_bytes;
  node.ssd_bytes = report.state.disk_capacity_bytes;
  if (report.planned_bytes > 0) node.block_bytes = report.block_bytes;
  node.free_bytes = report.state.load.free_bytes;
  node.reported_at = now;
  try {
    step(node, deltas, now);
  } catch (const std::bad_alloc&) {
    plan_.reset();
    throw;
  }
  node.num_sent = std::exchange(node.num_unsent, 0);
  update_hinted_bytes(node);
  wire::EvictionPlan reply =
      report.planned_bytes > 0 ? terms_of(*plan_, now) : wire::EvictionPlan{};
  reply.hints = std::exchange(node.unsent, {});
  for (wire::EvictionHint& hint : reply.hints) {
    hint.age_us =
        static_cast<uint32_t>(std::clamp<Nanos>(now - hint.used_at, 0, kHintAgeMax) / 1'000);
  }
  if (report.planned_bytes == 0) leave_plan(node);
  return reply;
}

}  // namespace kvstore
