// Tests the master's index against a map of sets: reports, node restarts and prefix matches.
#include <doctest/doctest.h>

#include <algorithm>
#include <map>
#include <random>
#include <set>
#include <thread>

#include "core.h"
#include "master/index.h"

namespace kvstore {
namespace {

using Incarnation = Index::Incarnation;

void apply(Index& index, Incarnation incarnation, const std::vector<BlockEvent>& blocks) {
  std::vector<Index::Event> events;
  for (const BlockEvent& block : blocks) events.push_back({block, incarnation});
  index.apply(events);
}

// Consecutive keys are one block's shards at three world sizes, plus one invalid shard.
constexpr Shard kShards[] = {{0, 4}, {1, 4}, {2, 4}, {3, 4}, {0, 2}, {1, 2}, {0, 1}, {9, 1}};
BlockKey shard_of(uint32_t number) { return with_shard(key_of(number / 8), kShards[number % 8]); }

TEST_CASE("random reports of nodes that come and go agree with a map") {
  constexpr uint32_t kKeys = 400;
  std::vector<BlockKey> shards;
  while (shards.size() < kKeys) shards.push_back(shard_of(static_cast<uint32_t>(shards.size())));
  // With seven nodes, some keys have more replicas than an index entry stores inline.
  constexpr NodeNumber kNodes = 7;
  std::mt19937_64 random(3);
  Index index(random());
  std::map<NodeNumber, Incarnation> is_alive;
  std::map<NodeNumber, std::map<uint32_t, TierKind>> held;
  for (int step = 0; step < 20'000; ++step) {
    const auto node = static_cast<NodeNumber>(random() % kNodes);
    const uint64_t dice = random() % 1000;
    if (!is_alive.contains(node)) {
      is_alive[node] = index.begin(node);
    } else if (dice < 2) {
      index.expire_node(node);
      apply(index, is_alive[node], {{key_of(1)}});  // The index must ignore this late report.
      is_alive.erase(node);
      held.erase(node);
    } else if (dice < 6) {  // The node resyncs: a new snapshot is built, and replaces the old one.
      const Incarnation fresh = index.begin(node);
      std::vector<BlockEvent> events;
      for (const auto& [key, tier] : held[node]) events.push_back({shards[key], tier});
      apply(index, fresh, events);
      index.end(is_alive[node]);
      is_alive[node] = fresh;
    } else if (dice < 10) {
      index.sweep();
    } else {
      std::vector<BlockEvent> events;
      for (uint64_t count = 1 + random() % 20; count > 0; --count) {
        const auto key = static_cast<uint32_t>(random() % kKeys);
        const auto tier = static_cast<TierKind>(random() % 3);
        events.push_back({shards[key], tier});
        held[node].erase(key);
        if (tier != TierKind::kNone) held[node].emplace(key, tier);
      }
      apply(index, is_alive[node], events);
    }
    if (step % 50 != 0) continue;
    const auto located = index.locate(shards, false);
    REQUIRE(located.size() == kKeys);
    for (uint32_t key = 0; key < kKeys; ++key) {
      std::set<NodeNumber> in_memory, on_disk;
      for (const auto& [holder, keys] : held) {
        const auto at = keys.find(key);
        if (at != keys.end()) (at->second == TierKind::kDisk ? on_disk : in_memory).insert(holder);
      }
      const std::vector<NodeNumber>& nodes = located[key].nodes;
      REQUIRE(located[key].on_disk == on_disk.size());
      REQUIRE(nodes.size() == on_disk.size() + in_memory.size());
      const auto first_ssd = nodes.begin() + static_cast<ptrdiff_t>(in_memory.size());
      REQUIRE(std::set<NodeNumber>(nodes.begin(), first_ssd) == in_memory);
      REQUIRE(std::set<NodeNumber>(first_ssd, nodes.end()) == on_disk);
    }
    const std::vector<NodeNumber> without{0, 1, 2, 3, 4};
    const auto are_held = [&](uint32_t first, uint32_t end) {
      for (; first < end; ++first) {
        if (std::ranges::none_of(located[first].nodes, [](NodeNumber one) { return one > 4; }))
          return false;
      }
      return true;
    };
    for (uint32_t key = 0; key < kKeys; key += 8) {
      uint16_t writer = 0;
      std::vector<NodeNumber> holders;
      index.find_writers({&shards[key], 1}, {std::vector<uint16_t>{4, 2}, without}, {&writer, 1},
                         &holders);
      REQUIRE(writer == (are_held(key, key + 4) ? 4 : are_held(key + 4, key + 6) ? 2 : 0));
      REQUIRE(holders.empty() == (writer == 0));
    }
  }
  for (NodeNumber node = 0; node < kNodes; ++node) index.expire_node(node);
  // Two passes are needed, because the first may start in the middle of the index.
  for (int rounds = 0; rounds < 2;) rounds += index.sweep() ? 1 : 0;
  CHECK(index.usage().keys == 0);
}

TEST_CASE("a prefix is matched node by node, the longest first") {
  Index index(1);
  const auto holds = [&](NodeNumber node, uint32_t first, uint32_t count) {
    std::vector<BlockEvent> events;
    for (const BlockKey& key : keys_of(first, count)) events.push_back({key});
    apply(index, index.begin(node), events);
  };
  holds(4, 0, 3);
  holds(5, 0, 9);
  holds(6, 1, 9);  // Node 6 lacks the first block.
  holds(5, 12, 2);
  const auto runs = index.match(keys_of(0, 14));
  REQUIRE(runs.size() == 2);
  CHECK(runs[0].node == 5);
  CHECK(runs[0].blocks == 9);
  CHECK(runs[1].node == 4);
  CHECK(runs[1].blocks == 3);
  CHECK(index.locate(keys_of(0, 14), true).size() == 10);
  CHECK(index.match(keys_of(50, 3)).empty());
}

TEST_CASE("questions and reports from several threads at once") {
  Index index(2);
  std::atomic<bool> over{false};
  std::vector<std::thread> reporters;
  for (NodeNumber node = 0; node < 3; ++node) {
    reporters.emplace_back([&, node] {
      std::mt19937_64 random(node);
      for (int round = 0; round < 200; ++round) {
        const Incarnation life = index.begin(node);
        std::vector<BlockEvent> events;
        for (const BlockKey& key : keys_of(0, 500))
          events.push_back({key, static_cast<TierKind>(random() % 3)});
        apply(index, life, events);
        index.end(life);
      }
      std::vector<BlockEvent> all;
      for (const BlockKey& key : keys_of(0, 500)) all.push_back({key});
      apply(index, index.begin(node), all);
    });
  }
  std::thread asker([&] {
    while (!over.load()) {
      index.sweep();
      for (const NodeRun& run : index.match(keys_of(0, 100))) REQUIRE(run.node < 3);
    }
  });
  for (std::thread& reporter : reporters) reporter.join();
  over.store(true);
  asker.join();
  const auto runs = index.match(keys_of(0, 500));
  REQUIRE(runs.size() == 3);
  for (const NodeRun& run : runs) CHECK(run.blocks == 500);
}

}  // namespace
}  // namespace kvstore
