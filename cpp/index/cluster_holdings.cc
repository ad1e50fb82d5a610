#include "index/cluster_holdings.h"

#include <algorithm>

#include "values/chain.h"

namespace kvstore {
namespace {

constexpr uint16_t kShardsLookedAt = 64;

}  // namespace

void ClusterHoldings::admit(NodeNumber number, uint64_t capacity_bytes, bool suspect) {
  const std::lock_guard lock(mutex_);
  OfNode& node = nodes_[number];
  node.size.dram_bytes = capacity_bytes;
  if (std::exchange(node.silent, suspect) != suspect) look_for_silence();
}

void ClusterHoldings::hear(NodeNumber number, const wire::NodeCounts& counts, uint64_t ssd_bytes) {
  const std::lock_guard lock(mutex_);
  const auto at = nodes_.find(number);
  if (at == nodes_.end()) return;
  at->second.size.ssd_bytes = ssd_bytes;
  at->second.size.used_bytes = counts.used_bytes + counts.disk_bytes;
}

void ClusterHoldings::note_policy(NodeNumber number, PolicyKind policy) {
  const std::lock_guard lock(mutex_);
  if (const auto at = nodes_.find(number); at != nodes_.end()) at->second.size.policy = policy;
}

void ClusterHoldings::forget(NodeNumber number) {
  const std::lock_guard lock(mutex_);
  nodes_.erase(number);
  look_for_silence();
}

void ClusterHoldings::look_for_silence() {
  any_silent_.store(std::ranges::any_of(nodes_, [](auto& node) { return node.second.silent; }));
}

Holdings::Size ClusterHoldings::size() const {
  Size sum;
  sum.blocks = index_.usage().keys;
  for (const Tenancy::Summary& space : tenancy_.list()) sum.put_bytes += space.sum.put_bytes;
  std::array<uint64_t, std::size(kPolicies)> by_policy{};
  const std::lock_guard lock(mutex_);
  for (const auto& [number, node] : nodes_) {
    sum.dram_bytes += node.size.dram_bytes;
    sum.ssd_bytes += node.size.ssd_bytes;
    sum.used_bytes += node.size.used_bytes;
    by_policy[static_cast<size_t>(node.size.policy)] += node.size.dram_bytes;
  }
  if (any_silent()) sum.used_bytes = 0;  // So the curve keeps the size that it has measured.
  sum.policy = static_cast<PolicyKind>(std::ranges::max_element(by_policy) - by_policy.begin());
  return sum;
}

bool ClusterHoldings::are_silent(std::span<const NodeNumber> nodes) const {
  if (!any_silent()) return nodes.empty();
  const std::lock_guard lock(mutex_);
  return std::ranges::all_of(nodes, [&](NodeNumber number) {
    const auto at = nodes_.find(number);
    return at == nodes_.end() || at->second.silent;
  });
}

bool ClusterHoldings::holds(const BlockKey& key, uint64_t) const {
  return !are_silent(index_.locate({&key, 1}, false).front().nodes);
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
