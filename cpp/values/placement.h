// The functions in this file choose which node stores a prompt's new blocks. The goal is that all
// nodes evict blocks at about the same age, like a single LRU cache. A put prefers the node on the
// client's host, unless that node evicts blocks much sooner than others do.
//
// If several nodes are equally good, one is chosen by weighted rendezvous hashing of the block's
// key.
// Threads: the functions have no state, so any thread may call them.
#pragma once

#include <algorithm>
#include <cmath>
#include <cstdint>
#include <cstring>
#include <limits>
#include <numeric>
#include <span>
#include <string_view>
#include <tuple>
#include <unordered_set>
#include <vector>

#include "values/types.h"

namespace kvstore {

enum class Placement : uint8_t { kAge, kLocal };

// A put prefers the local node, provided that it keeps blocks nearly as long as any other node.
// This ratio defines "nearly".
inline constexpr double kLocalAgeRatioMin = 0.8;

// Hashes a host name (FNV-1a) to the id used in placement and on the wire. The id is never zero.
inline uint64_t host_id(std::string_view name) {
  uint64_t hashed = 0xCBF29CE484222325ULL;
  for (const char c : name) hashed = (hashed ^ static_cast<uint8_t>(c)) * 0x100000001B3ULL;
  return hashed | 1;
}

inline double rendezvous_score(const BlockKey& key, uint64_t epoch, double weight) {
  uint64_t mixed = epoch;
  for (size_t at = 0; at < kKeyBytes; at += 8) {
    uint64_t word;
    memcpy(&word, key.bytes.data() + at, 8);
    mixed = (mixed ^ word) * 0x9E3779B97F4A7C15ULL;
    mixed = (mixed ^ mixed >> 29) * 0xBF58476D1CE4E5B9ULL;
    mixed ^= mixed >> 32;
  }
  const double uniform = (static_cast<double>(mixed >> 11) + 0.5) / static_cast<double>(1ULL << 53);
  return -std::max(1.0, weight) / std::log(uniform);
}

struct Candidate {
  uint64_t epoch = 0;
  uint64_t capacity_bytes = 0;
  uint64_t host = 0;
  bool suspect = false;  // `suspect` is true if the node is unresponsive or is being drained.
  NodeLoad load{};
  bool slow = false;  // `slow` is true if the caller has found the node to be slow.

  // Returns how long an unused block stays cached on this node, or infinity if the node has free
  // space.
  double age() const {
    // A full node is still a good choice if it can evict blocks that exceed a tenant's quota. This
    // huge age ranks it just behind the nodes with free space.
    constexpr double kOverQuotaAge = 1e20;
    if (load.free_bytes == 0 && load.excess_bytes > 0) return kOverQuotaAge;
    return load.free_bytes > 0 ? std::numeric_limits<double>::infinity()
                               : static_cast<double>(load.eviction_age);
  }
};

// A new, empty node could attract all puts and overload its NIC. This factor limits it to twice its
// fair share: a node with 10% of the capacity gets at most 20% of the puts.
inline constexpr double kFreeShareFactor = 2;

// Keeps a new, empty node from attracting all puts, by treating it as full for some keys.
inline void ration_free_space(const BlockKey& key, std::span<Candidate> nodes, uint64_t host) {
  double all = 0, with_space = 0;
  size_t num_local = 0;
  for (const Candidate& node : nodes) {
    if (node.suspect || node.slow) continue;
    all += static_cast<double>(node.capacity_bytes);
    if (node.load.free_bytes > 0) with_space += static_cast<double>(node.capacity_bytes);
    num_local += node.host == host ? 1 : 0;
  }
  const double uniform = std::exp(-1 / rendezvous_score(key, 0, 1));
  if (uniform * all <= kFreeShareFactor * with_space) return;
  for (Candidate& node : nodes) {
    // Treat the node as full, but make an exception if it is the only node on the client's host.
    if (node.load.free_bytes > 0 && (node.host != host || num_local > 1))
      node.load = {.known = true};
  }
}

// Steers a put towards nodes that have enough spare room, or else towards the node with the most.
// Memory counts as spare if adaptive eviction does not need it for blocks worth keeping.
inline void prefer_spare_room(std::span<Candidate> nodes, uint64_t bytes) {
  uint64_t most = 0;
  for (const Candidate& node : nodes) {
    if (!node.suspect && !node.slow) most = std::max(most, node.load.spare_bytes);
  }
  for (Candidate& node : nodes) {
    if (node.load.spare_bytes >= std::min(bytes, most)) continue;
    node.load.eviction_age = 0;
    node.load.excess_bytes = 0;
  }
}

// PlacementRule ranks the nodes for one put. group() gives each node a priority, where 0 is best.
// Among nodes of equal priority, the chance of being chosen is proportional to weight().
class PlacementRule {
 public:
  PlacementRule(std::span<const Candidate> nodes, uint64_t host, Placement placement)
      : host_(host), by_age_(placement == Placement::kAge) {
    bool any_local = false, any_unknown = false;
    for (const Candidate& node : nodes) {
      if (node.suspect || node.slow) continue;
      any_local |= node.host == host;
      any_unknown |= !node.load.known;
      if (node.host == host && !node.load.known) by_age_ = false;
      if (node.load.known) max_age_ = std::max(max_age_, node.age());
      if (node.load.known && node.host == host)
        max_local_age_ = std::max(max_local_age_, node.age());
    }
    // Nodes on wire version 1 do not report how long their blocks stay cached. Choose by capacity
    // instead, so that those nodes still get puts.
    if (any_unknown && !any_local) by_age_ = false;
  }

  int group(const Candidate& node) const {
    if (!by_age_) return node.host == host_ ? 0 : 1;
    if (!node.load.known) return 5;
    if (node.host == host_ && node.age() >= kLocalAgeRatioMin * max_age_) return 0;
    if (node.load.free_bytes > 0) return 1;
    if (kLocalAgeRatioMin * node.age() > max_local_age_) return 2;
    return node.host == host_ ? 3 : 4;
  }

  double weight(const Candidate& node) const {
    const auto capacity = static_cast<double>(node.capacity_bytes);
    if (!by_age_ || !node.load.known) return capacity;
    if (node.load.free_bytes > 0) return static_cast<double>(node.load.free_bytes);
    if (node.load.excess_bytes > 0) return static_cast<double>(node.load.excess_bytes) * node.age();
    return capacity * (node.age() + 1);
  }

 private:
  const uint64_t host_;
  bool by_age_;
  double max_age_ = 0;
  // `max_local_age_` is the highest age() among the nodes on the caller's host.
  double max_local_age_ = -1;
};

// Returns the indices of all nodes, ordered from best to worst for storing `key`. Slow and
// unresponsive nodes come last. The first nodes are on different hosts if possible, because they
// receive the replicas.
inline std::vector<size_t> place(const BlockKey& key, std::span<const Candidate> nodes,
                                 uint64_t host, Placement placement = Placement::kAge) {
  const PlacementRule rule(nodes, host, placement);
  // Each node's sort key is (health, host already used, priority, hash score).
  std::vector<std::tuple<int, bool, int, double>> ranks;
  ranks.reserve(nodes.size());
  for (const Candidate& node : nodes) {
    ranks.emplace_back(2 * int{node.suspect} + int{node.slow}, false, rule.group(node),
                       -rendezvous_score(key, node.epoch, rule.weight(node)));
  }
  std::vector<size_t> order(nodes.size());
  std::iota(order.begin(), order.end(), 0);
  const auto rank = [&](size_t node) { return ranks[node]; };
  std::ranges::stable_sort(order, {}, rank);
  // Replicas should be on different hosts. Move each host's best node ahead of the remaining nodes.
  std::unordered_set<uint64_t> hosts;
  for (const size_t node : order) std::get<1>(ranks[node]) = !hosts.insert(nodes[node].host).second;
  std::ranges::stable_sort(order, {}, rank);
  return order;
}

}  // namespace kvstore
