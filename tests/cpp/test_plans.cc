// Eviction plans: the master's verdicts, and what a node makes of them.
#include "core.h"
#include "master/eviction_planner.h"
#include "values/chain.h"

namespace kvstore {
namespace {

constexpr Nanos kStart = 1'000'000 * kMillisecond;
constexpr uint64_t kBlockBytes = 64 << 10;  // 32 of them fill a frame

// A full node with the blocks 0 to 31, which were put a millisecond apart.
struct PlannedNode {
  PlannedNode() {
    for (uint32_t block = 0; block < 32; ++block) put(block);
    // Their grace begins with the first of these commits, and ends with the second.
    for (int commit = 0; commit < 2; ++commit)
      core.blocks.planned.end_put({}, core.space, kBlockBytes);
  }
  void put(uint32_t block) {
    now += kMillisecond;
    REQUIRE(put_block(core, block, kBlockBytes, 0, core.blocks.clock.next(now)) == Status::kOk);
  }
  void judge(uint32_t first, uint32_t count, bool wanted, Nanos horizon = kStart) {
    wire::EvictionPlan plan{{}, true, horizon, kStart};
    for (const BlockKey& key : keys_of(first, count)) plan.verdicts.push_back({key, wanted});
    core.blocks.planned.apply(plan, now);
  }
  bool holds(uint32_t block) const { return core.blocks.table.holds(key_of(block), core.space); }

  Core core{1, {.policy = PolicyKind::kAdaptive, .clock_start = kStart}};
  Nanos now = kStart;
};

TEST_CASE("an unwanted block goes before older ones, unless it is read or handed over") {
  PlannedNode node;
  node.judge(29, 3, false);
  Blocks& blocks = node.core.blocks;
  const Stamp stamp = make_stamp(blocks.clock.next(node.now), 0);
  blocks.table.release(
      blocks.table.lease(blocks.stripes.name(key_of(29), node.core.space), stamp).value().entry);
  blocks.planned.hand_over(keys_of(30, 1), node.core.space);
  node.judge(30, 1, false);
  node.put(100);
  CHECK((node.holds(0) && node.holds(29) && node.holds(30) && !node.holds(31)));
  node.put(101);
  CHECK(!node.holds(0));
  CHECK(blocks.audit(0, 0).empty());
}

TEST_CASE("an overdue block goes before an unwanted one, and a wanted one outlives both") {
  PlannedNode node;
  node.judge(0, 2, true);
  node.judge(31, 1, false, 28'500'000);  // LRU would have evicted the blocks 0 to 2.
  node.put(100);
  CHECK((node.holds(0) && !node.holds(2) && node.holds(31)));
  node.put(101);
  CHECK((node.holds(0) && node.holds(3) && !node.holds(31)));
  CHECK(node.core.blocks.audit(0, 0).empty());
}

TEST_CASE("without a recent plan a node evicts by LRU") {
  PlannedNode node;
  node.judge(0, 1, true);
  node.judge(31, 1, false);
  node.now += 3'000 * kMillisecond;
  node.put(100);
  CHECK((!node.holds(0) && node.holds(31)));
}

TEST_CASE("the master names tails first, and only while the nodes lack room") {
  Index index(0);
  EvictionPlanner planner(index);
  const std::vector<BlockKey> chain = keys_of(0, 96);
  const Index::Incarnation life = index.begin(1);
  std::vector<Index::Event> events;
  events.reserve(chain.size());
  for (const BlockKey& key : chain) events.push_back({{key, TierKind::kMemory}, life});
  index.apply(events);
  planner.matched({chain}, kStart);
  const MemberTable members{{1, std::make_shared<Member>()}};
  members.at(1)->node.number = 1;
  EvictionPlanner::NodeRoom room{96 * kBlockBytes, kBlockBytes, {true, 0, 8 * kBlockBytes}};
  room.load.spare_bytes = 0;
  const auto wanted = planner.exchange(members, 1, room, {}, true, kStart).verdicts;
  CHECK(std::ranges::count(wanted, true, &wire::Verdict::wanted) == 96);
  CHECK(wanted.size() == 96);

  room.load.free_bytes = 0;
  const auto victims = planner.exchange(members, 1, room, {}, true, kStart).verdicts;
  REQUIRE(victims.size() == 2);
  CHECK((victims[0].key == chain[95] && victims[1].key == chain[94] && !victims[0].wanted));
  CHECK(members.at(1)->verdicts.coming_bytes == 2 * kBlockBytes);
  CHECK(!planner.exchange(members, 1, room, {}, false, kStart).in_force);
}

TEST_CASE("a match counts by its shards, so that one cannot hold the master for long") {
  Index index(0);
  EvictionPlanner planner(index);
  std::vector<BlockKey> chain = keys_of(0, 4096);
  for (BlockKey& key : chain)  // rank 0 of 256
    std::ranges::copy(std::array<uint8_t, 4>{0, 0, 1, 0}, key.bytes.begin() + kChainBytes);
  planner.matched({chain}, kStart);
  CHECK(planner.take_prompts().at(0).keys.size() == 2048);
}

}  // namespace
}  // namespace kvstore
