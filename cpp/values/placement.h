// Which node a new chain goes to: rendezvous hashing weighted by capacity. Each node draws a number
// for a key; the highest has it, and the chance to be the highest is the node's share of all.
// Threads: a pure function, any thread.
#pragma once

#include <algorithm>
#include <cmath>
#include <cstdint>
#include <cstring>
#include <numeric>
#include <span>
#include <string>
#include <string_view>
#include <tuple>
#include <unordered_set>
#include <vector>

#include "values/types.h"

namespace kvstore {

inline double draw(const BlockKey& key, uint64_t epoch, uint64_t capacity_bytes) {
  uint64_t mixed = epoch;
  for (size_t at = 0; at < kKeyBytes; at += 8) {
    uint64_t word;
    memcpy(&word, key.bytes.data() + at, 8);
    mixed = (mixed ^ word) * 0x9E3779B97F4A7C15ULL;
    mixed = (mixed ^ mixed >> 29) * 0xBF58476D1CE4E5B9ULL;
    mixed ^= mixed >> 32;
  }
  const double uniform = (static_cast<double>(mixed >> 11) + 0.5) / static_cast<double>(1ULL << 53);
  return -static_cast<double>(std::max<uint64_t>(1, capacity_bytes)) / std::log(uniform);
}

struct Candidate {
  uint64_t epoch = 0;
  uint64_t capacity_bytes = 0;
  std::string host;
  bool suspect = false;
};

// Returns the indices of all nodes in the order in which a chain with this first new key tries
// them; its replicas go to the first few. Nodes on the caller's `host` come first, then the highest
// draw. Every host appears once before any appears twice, and suspects come last.
inline std::vector<size_t> place(const BlockKey& key, std::span<const Candidate> nodes,
                                 std::string_view host) {
  std::vector<std::tuple<bool, bool, bool, double>> ranks;  // suspect, host repeats, remote, draw
  ranks.reserve(nodes.size());
  for (const Candidate& node : nodes) {
    ranks.emplace_back(node.suspect, false, node.host != host,
                       -draw(key, node.epoch, node.capacity_bytes));
  }
  std::vector<size_t> order(nodes.size());
  std::iota(order.begin(), order.end(), 0);
  const auto rank = [&](size_t node) { return ranks[node]; };
  std::ranges::stable_sort(order, {}, rank);
  std::unordered_set<std::string_view> hosts;
  for (const size_t node : order) std::get<1>(ranks[node]) = !hosts.insert(nodes[node].host).second;
  std::ranges::stable_sort(order, {}, rank);
  return order;
}

}  // namespace kvstore
