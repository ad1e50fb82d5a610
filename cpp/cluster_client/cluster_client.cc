// This file implements the ClusterClient calls that go to many nodes.
#include "cluster_client/cluster_client.h"

#include <algorithm>
#include <map>

#include "transfer/group_match.h"
#include "values/notices.h"
#include "values/timing.h"

namespace kvstore {

wire::GroupsMatched ClusterClient::match_groups(const wire::MatchGroups& question) {
  auto matched = matcher_.match_groups(question);
  return matched ? std::move(*matched) : match_groups_by_keys(*this, question);
}

// Starts page-locking the pools of the nodes on this host. The pool of a node that joins later is
// page-locked at its first GPU transfer.
void ClusterClient::use_gpu(const Device& device) {
  if (gpu_.exchange(&device) != nullptr) return;
  for (const MemberPtr& member : map_.members()) {
    if (const auto client = map_.is_local(*member) ? map_.client_of(*member) : nullptr)
      client->use_gpu(device);
  }
}

// Describes how GPU blocks reach each node. Nodes that use the same method are listed together.
std::string ClusterClient::gpu_path() {
  if (gpu_.load() == nullptr) return "";
  std::map<std::string, std::string> nodes_by_path;
  for (const MemberPtr& member : map_.members()) {
    const auto client = map_.client_of(*member, 0);
    if (const std::string path = client == nullptr ? "" : client->gpu_path(); !path.empty()) {
      std::string& nodes = nodes_by_path[path];
      nodes += (nodes.empty() ? "" : ", ") + member->node.address;
    }
  }
  std::string text;
  for (const auto& [path, nodes] : nodes_by_path)
    text.append(text.empty() ? "" : "; ").append(nodes).append(" ").append(path);
  return text.empty() ? gpu_.load()->describe("no node is in use") : text;
}

std::vector<PathReport> ClusterClient::paths() {
  std::vector<PathReport> all;
  for (const MemberPtr& member : map_.members()) {
    const std::lock_guard lock(member->mutex);
    if (member->client == nullptr) continue;
    const bool answers = member->client->session().answers();
    for (PathReport& path : member->client->paths()) {
      if (!answers) path.state = "down";
      all.push_back(std::move(path));
    }
  }
  return all;
}

uint64_t ClusterClient::pool_bytes() {
  uint64_t most = 0;
  for (const MemberPtr& member : map_.members()) most = std::max(most, member->node.capacity_bytes);
  return most == 0 ? UINT64_MAX : most;
}

// Asks the nodes on this host which of the keys they hold, and in which tier. Nodes that cannot
// answer are skipped.
wire::Watched ClusterClient::watch(Keys keys) {
  constexpr auto kMemory = static_cast<uint8_t>(TierKind::kMemory);
  map_.require_known(map_.match_wait(), "nothing can be watched");
  map_.refresh_loads(map_.master().default_wait());
  wire::Watched sum{std::vector<uint8_t>(keys.size()), {}};
  uint64_t epochs = 0;
  std::string failure;
  for (const MemberPtr& member : map_.members()) {
    const auto client = map_.is_local(*member) ? map_.client_of(*member) : nullptr;
    if (client == nullptr) continue;
    try {
      const wire::Watched here = client->watch(keys);
      for (size_t i = 0; i < keys.size(); ++i) {
        if (sum.tiers[i] != kMemory && here.tiers[i] != 0) sum.tiers[i] = here.tiers[i];
      }
      sum.changed.insert(sum.changed.end(), here.changed.begin(), here.changed.end());
      sum.resync |= here.resync;
      epochs += member->node.epoch;
    } catch (const std::system_error& error) {
      failure = shown(member->node.address) + ": " + error.what();
    }
  }
  if (watched_nodes_hash_.exchange(epochs) == epochs) return sum;
  // The set of local nodes has changed, so earlier results may be wrong. Tell the caller to query
  // all its keys again.
  sum.resync = true;
  if (!failure.empty())
    add_notice("warning",
               "a node of this host counts as empty, since it cannot be watched: " + failure);
  return sum;
}

// Applies an operation such as remove, pin or unpin, and returns the number of distinct keys
// affected.
size_t ClusterClient::apply(KeyOperation operation, Keys keys) {
  if (operation == KeyOperation::kRemove) return remove(keys).count;
  if (operation == KeyOperation::kUnpinOwn) return pins_.end(keys).count;
  if (operation == KeyOperation::kUnpin) {
    const SessionPins::Unpinned own = pins_.end(keys);
    return own.count + (own.others.empty() ? 0 : all_nodes_.unpin(own.others));
  }
  return apply_at_holders(operation, keys, {});
}

size_t ClusterClient::apply_at_holders(KeyOperation operation, Keys keys, PinLimit limit) {
  const Deadline wait = map_.master().default_wait();
  map_.require_known(wait, "nothing was changed");
  HolderSearch search(map_, operation);
  KeysByHolders groups = search.find(keys, wait);
  const size_t count = apply_to_groups(operation, groups, limit);
  return count + apply_to_groups(operation, search.find_missed(groups[{}]), limit);
}

size_t ClusterClient::apply_to_groups(KeyOperation operation, const KeysByHolders& groups,
                                      PinLimit limit) {
  size_t count = 0;
  for (const auto& [holders, group] : groups) {
    size_t most = 0;
    // Each group has its own deadline, so that a silent node does not cost a slow one its turn.
    map_.await_any(holders, map_.master().default_wait());
    std::vector<SessionPins::Pinned> pinned;
    // Do not throw a node's error at once. The call still succeeds if another replica answers.
    std::exception_ptr failure;
    bool has_answer = false;
    for (const MemberPtr& member : holders) {
      const auto client = map_.client_of(*member);
      if (client == nullptr) continue;
      try {
        size_t here = 0;
        if (operation == KeyOperation::kPin) {
          pinned.push_back(client->pin(group, &here, limit));
        } else {
          here = client->apply(operation, group);
        }
        most = std::max(most, here);
        has_answer = true;
      } catch (const std::system_error& error) {
        failure = std::current_exception();
        if (error.code() != std::errc::operation_not_supported) continue;
        has_answer = false;
        break;
      }
    }
    pins_.add(group, pinned, limit);
    if (failure && !has_answer) std::rethrow_exception(failure);
    count += most;
  }
  return count;
}

std::vector<Listed> ClusterClient::list() {
  std::map<std::array<uint8_t, kKeyBytes>, Listed> blocks;
  map_.require_known(map_.master().default_wait(), "nothing can be listed");
  at_reachable(map_, [&](NodeClient& client) {
    for (Listed& block : client.list()) {
      Listed& known = blocks[block.key.bytes];
      block.pinned = block.pinned || known.pinned;
      block.kept = block.kept || known.kept;
      known = std::move(block);
    }
  });
  std::vector<Listed> all;
  all.reserve(blocks.size());
  for (auto& [key, block] : blocks) all.push_back(std::move(block));
  return all;
}

UsageReport ClusterClient::usage() {
  UsageReport sum;
  at_reachable(map_, [&](NodeClient& client) {
    const UsageReport here = client.usage();
    sum.pages = here.pages;
    for (const auto& [name, count] : here.counts) {
      auto known = std::ranges::find(sum.counts, name, &std::pair<std::string, uint64_t>::first);
      if (known == sum.counts.end()) known = sum.counts.emplace(known, name, 0);
      const bool is_maximum = name == "version" || name == "largest_free_bytes";
      known->second = is_maximum ? std::max(known->second, count) : known->second + count;
    }
  });
  return sum;
}

uint64_t ClusterClient::view_bytes_max() {
  uint64_t sum = 0;
  at_reachable(map_, [&](NodeClient& client) { sum += client.view_bytes_max(); });
  return sum;
}

std::string ClusterClient::audit() {
  std::string problems;
  at_reachable(map_, [&](NodeClient& client) { problems += client.audit(); });
  return problems;
}

bool ClusterClient::settle(Nanos deadline) {
  bool settled = true;
  at_reachable(map_, [&](NodeClient& client) { settled = client.settle(deadline) && settled; });
  return settled;
}

}  // namespace kvstore
