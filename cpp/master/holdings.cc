#include "master/holdings.h"

#include <algorithm>

#include "values/chain.h"

namespace kvstore {
namespace {

constexpr uint16_t kShardsLookedAt = 64;

}  // namespace

Holdings::Size ClusterHoldings::size() const {
  Size sum;
  sum.blocks = index_.usage().blocks;
  for (const wire::NamespaceUsage& space : tenancy_.list()) sum.put_bytes += space.put_bytes;
  std::array<uint64_t, std::size(kPolicies)> by_policy{};
  // Nodes report cluster-wide values for `follows_plan` and `gain_ppm`, so only the newest report
  // matters. `latest` is the time of that report.
  Nanos latest = 0;
  const auto lock = members_.lock();
  for (const auto& [number, member] : members_.table()) {
    const wire::ClusterNode& node = member->node;
    sum.dram_bytes += node.capacity_bytes;
    sum.ssd_bytes += member->state.disk_capacity_bytes;
    sum.used_bytes += node.counts.used_bytes + node.counts.disk_bytes;
    by_policy[static_cast<size_t>(member->policy)] += node.capacity_bytes;
    if (member->policy != PolicyKind::kAdaptive || member->state.load.draining ||
        member->reported_at < latest)
      continue;
    latest = member->reported_at;
    sum.follows_plan = member->follows_plan;
    sum.gain_ppm = member->gain_ppm;
  }
  // The total usage is unreliable while a node is unresponsive. Report zero, which the hit-ratio
  // curve treats as unknown.
  if (any_silent()) sum.used_bytes = 0;
  sum.policy = static_cast<PolicyKind>(std::ranges::max_element(by_policy) - by_policy.begin());
  return sum;
}

bool ClusterHoldings::are_silent(std::span<const NodeNumber> nodes) const {
  return any_silent() ? !members_.any_responsive(nodes) : nodes.empty();
}

bool ClusterHoldings::holds(const BlockKey& key, uint64_t) const {
  return !are_silent(index_.locate({&key, 1}, false).front().nodes);
}

size_t ClusterHoldings::count_on_disk(std::span<const BlockKey> keys, uint64_t) const {
  size_t count = 0;
  index_.for_holders(keys, [&](const Holders& found) {
    count += found.on_disk > 0 && found.on_disk == found.nodes.size() ? 1 : 0;
    return true;
  });
  return count;
}

bool ClusterHoldings::holds_all_shards(const BlockKey& key, uint16_t ranks) const {
  for (uint16_t rank = 0; rank < ranks; ++rank) {
    if (!holds(ranks == 1 ? key : with_rank(key, rank), 0)) return false;
  }
  return true;
}

bool ClusterHoldings::is_away(const BlockKey& key) const {
  const bool sharded = rank_of(key) < world_size_of(key) && world_size_of(key) <= kShardsLookedAt;
  const uint16_t shards = sharded ? world_size_of(key) : uint16_t{1};
  for (uint16_t rank = 0; rank < shards; ++rank) {
    const BlockKey shard = sharded ? with_rank(key, rank) : key;
    if (index_.is_lost(shard)) return true;
    if (!any_silent()) continue;
    const std::vector<NodeNumber> nodes = index_.locate({&shard, 1}, false).front().nodes;
    if (!nodes.empty() && are_silent(nodes)) return true;
  }
  return false;
}

}  // namespace kvstore
