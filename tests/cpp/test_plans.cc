// Tests the eviction hints that an eviction plan produces, and how a node applies them.
#include "core.h"
#include "master/eviction_planner.h"
#include "values/chain.h"

namespace kvstore {
namespace {

constexpr Nanos kStart = 1'000'000 * kMillisecond;
constexpr uint64_t kBlockBytes = 64 << 10;  // A frame holds 32 blocks of this size.

// PlannedNode is a full node with the blocks 0 to 31, which were put a millisecond apart.
struct PlannedNode {
  PlannedNode() {
    for (uint32_t block = 0; block < 32; ++block) put(block);
    // The first of these commits starts the protection of new blocks, and the second ends it.
    for (int commit = 0; commit < 2; ++commit)
      core.blocks.planned.end_put({}, 0, core.space, kBlockBytes);
  }
  void put(uint32_t block) {
    now += kMillisecond;
    REQUIRE(put_block(core, block, kBlockBytes, 0, core.blocks.clock.next(now)) == Status::kOk);
  }
  void classify(uint32_t first, uint32_t count, bool wanted, Nanos horizon = kStart) {
    wire::EvictionPlan plan{{}, true, horizon, kStart};
    for (const BlockKey& key : keys_of(first, count)) plan.hints.push_back({key, wanted});
    core.blocks.hints.apply(plan, now);
  }
  bool holds(uint32_t block) const { return core.blocks.table.holds(key_of(block), core.space); }

  Core core{1, {.policy = PolicyKind::kAdaptive, .clock_start = kStart}};
  Nanos now = kStart;
};

TEST_CASE("an unwanted block goes before older ones, unless it is read or handed over") {
  PlannedNode node;
  node.classify(29, 3, false);
  Blocks& blocks = node.core.blocks;
  const Stamp stamp = make_stamp(blocks.clock.next(node.now), 0);
  blocks.table.release(
      blocks.table.lease(blocks.stripes.name(key_of(29), node.core.space), stamp).value().entry);
  blocks.planned.hand_over(keys_of(30, 1), node.core.space);
  node.classify(30, 1, false);
  node.put(100);
  CHECK((node.holds(0) && node.holds(29) && node.holds(30) && !node.holds(31)));
  node.put(101);
  CHECK(!node.holds(0));
  CHECK(blocks.audit(0, 0).empty());
}

TEST_CASE("an overdue block goes before an unwanted one, and a wanted one outlives both") {
  PlannedNode node;
  node.classify(0, 2, true);
  node.classify(31, 1, false, 28'500'000);  // LRU would have evicted the blocks 0 to 2.
  node.put(100);
  CHECK((node.holds(0) && !node.holds(2) && node.holds(31)));
  node.put(101);
  CHECK((node.holds(0) && node.holds(3) && !node.holds(31)));
  CHECK(node.core.blocks.audit(0, 0).empty());
}

TEST_CASE("without a recent plan a node evicts by LRU") {
  PlannedNode node;
  node.classify(0, 1, true);
  node.classify(31, 1, false);
  node.now += 3'000 * kMillisecond;
  node.put(100);
  CHECK((!node.holds(0) && node.holds(31)));
}

TEST_CASE("hints leave later prompts newer, and an old block that has only arrived old") {
  using enum wire::EvictionHint::Occasion;
  PlannedNode node;
  node.now += 10'000 * kMillisecond;
  wire::EvictionPlan plan;
  for (uint32_t block = 0; block < 31; ++block)
    plan.hints.push_back({key_of(block), true, block % 16 == 0 ? kNewPrompt : kSamePrompt});
  plan.hints.push_back({key_of(31), true, kArrival});
  node.core.blocks.hints.apply(plan, node.now);
  node.put(100);
  CHECK_FALSE(node.holds(31));
  node.put(101);
  CHECK((!node.holds(15) && node.holds(14) && node.holds(30)));
}

TEST_CASE("a hinted block dates from its prompt's lookup, and not from the hint's arrival") {
  PlannedNode node;
  node.now += 10'000 * kMillisecond;
  wire::EvictionPlan plan;
  plan.hints.push_back({key_of(7), true, wire::EvictionHint::Occasion::kNewPrompt, 80'000});
  Blocks& blocks = node.core.blocks;
  blocks.hints.apply(plan, node.now);
  const auto newest = blocks.replicas.candidates(Replicas::Scope::kAll, node.now).front();
  CHECK((newest.key == key_of(7) && newest.age == 80 * kMillisecond));
}

TEST_CASE("periodic work skips a namespace while it is empty") {
  const Timed at_once(&timing_for_tests.member.empty_namespace, 0);
  Core core(1);
  core.blocks.namespaces.open("ended");
  CHECK(core.blocks.namespaces.in_use().empty());
  REQUIRE(put_block(core, 1, kBlockBytes) == Status::kOk);
  CHECK(core.blocks.namespaces.in_use() == std::vector<const Namespace*>{&core.space});
  core.blocks.table.remove(key_of(1), core.space);
  CHECK(core.blocks.namespaces.in_use().empty());
}

TEST_CASE("the master names tails first, and only while the nodes lack room") {
  Index index(0);
  const Tenancy tenancy;
  EvictionPlanner planner(index, tenancy);
  const Index::Incarnation life = index.begin(1);
  std::vector<Index::Event> events;
  for (const BlockKey& key : keys_of(0, 96)) events.push_back({{key, TierKind::kMemory}, life});
  index.apply(events);
  planner.add({keys_of(0, 48)}, kStart - 3 * kMillisecond);
  planner.add({keys_of(48, 48)}, kStart);
  const MemberTable members{{1, std::make_shared<Member>()}};
  wire::Report report;
  report.node = members.at(1)->node.number = 1;
  report.planned_bytes = 104 * kBlockBytes;
  report.block_bytes = kBlockBytes;
  report.state.load.free_bytes = 8 * kBlockBytes;
  const auto wanted = planner.exchange(members, report, {}, true, kStart).hints;
  CHECK(std::ranges::count(wanted, true, &wire::EvictionHint::retain) == 96);
  REQUIRE(wanted.size() == 96);
  CHECK((wanted.front().age_us == 3'000 && wanted.back().age_us == 0));
  CHECK(std::ranges::count(wanted, wire::EvictionHint::Occasion::kNewPrompt,
                           &wire::EvictionHint::occasion) == 2);

  report.state.load.free_bytes = 0;
  const auto victims = planner.exchange(members, report, {}, true, kStart).hints;
  REQUIRE(victims.size() == 2);
  CHECK((victims[0].key == key_of(47) && victims[1].key == key_of(46) && !victims[0].retain));
  CHECK(members.at(1)->hints.coming_bytes == 2 * kBlockBytes);
  CHECK(planner.exchange(members, report, {}, false, kStart).hints.empty());
  CHECK(members.at(1)->hints.coming_bytes == 0);
}

TEST_CASE("a node that begins to drain still hears of the prompts that came before") {
  Index index(0);
  const Tenancy tenancy;
  EvictionPlanner planner(index, tenancy);
  const Index::Incarnation life = index.begin(1);
  for (const BlockKey& key : keys_of(0, 16)) index.apply(std::array{Index::Event{{key}, life}});
  const MemberTable members{{1, std::make_shared<Member>()}};
  wire::Report report;
  report.node = members.at(1)->node.number = 1;
  report.planned_bytes = report.state.load.free_bytes = 64 * kBlockBytes;
  report.block_bytes = kBlockBytes;
  planner.exchange(members, report, {}, true, kStart);
  planner.add({keys_of(0, 8)}, kStart);
  report.planned_bytes = report.block_bytes = 0;
  CHECK(planner.exchange(members, report, {}, true, kStart).hints.size() == 8);
  planner.add({keys_of(8, 8)}, kStart);
  CHECK(planner.exchange(members, report, {}, true, kStart).hints.empty());
}

TEST_CASE("a match counts by its shards, so that one cannot hold the master for long") {
  Prompts prompts;
  std::vector<BlockKey> chain = keys_of(0, 4096);
  for (BlockKey& key : chain) key = with_shard(key, {0, 256});
  prompts.add({chain}, kStart);
  CHECK(prompts.take_all().at(0).keys.size() == 2048);
}

TEST_CASE("a prompt of several groups has all of a full one, and only the end of a window") {
  std::vector<wire::Group> groups(3, {.sizes = {1}});
  groups[1].mask.bytes[1] = 1;  // This mask maps the group's keys to block numbers from 256 on.
  groups[1].step = 2;
  groups[2].mask.bytes[1] = 2;
  groups[2].window = 2;
  std::vector<uint32_t> numbers;
  for (const BlockKey& key : prompt_of_groups(keys_of(0, 5), groups, 0).keys)
    numbers.push_back(number_of(key));
  CHECK(numbers == std::vector<uint32_t>{0, 1, 257, 2, 3, 259, 515, 516, 4});
}

// FakeStore holds a given set of blocks, and records the latest eviction hint for each.
struct FakeStore : Plan::Store {
  bool holds(const BlockKey& key) override { return held.contains(number_of(key)); }
  std::vector<bool> classify(std::span<const BlockKey> keys, bool wanted) override {
    std::vector<bool> found;
    for (const BlockKey& key : keys) {
      hints[number_of(key)] = wanted;
      found.push_back(holds(key));
    }
    return found;
  }
  void serve(uint32_t first, Plan::Tenant tenant = 0) {
    for (uint32_t block = first; block < first + 48; ++block) held.insert(block);
    plan.matched(keys_of(first, 48), 0, tenant, now += 10'000 * kMillisecond);
    while (plan.evict_one()) continue;
  }
  size_t num_evict_first(uint32_t first, uint32_t end) const {
    return static_cast<size_t>(std::count_if(hints.lower_bound(first), hints.lower_bound(end),
                                             [](const auto& hint) { return !hint.second; }));
  }
  std::set<uint32_t> held;
  std::map<uint32_t, bool> hints;
  Nanos now = kStart;
  Plan plan{*this, 0};
};

TEST_CASE("a tenant at its quota has victims of its own, also if its blocks are the newest") {
  FakeStore store;
  for (uint32_t prompt = 0; prompt < 4; ++prompt) store.serve(100 * prompt);
  for (uint32_t prompt = 0; prompt < 4; ++prompt) store.serve(1000 + 100 * prompt, 7);
  CHECK(store.num_evict_first(1000, 2000) == 0);
  store.plan.set_at_quota({7});
  store.plan.scrub();
  store.serve(1300, 7);
  CHECK(store.num_evict_first(1000, 2000) == 4);
  CHECK(store.plan.audit() == "");
}

TEST_CASE("a plan shrinks by the blocks that a dead node has lost") {
  FakeStore store;
  for (uint32_t prompt = 0; prompt < 4; ++prompt) store.serve(100 * prompt);
  std::erase_if(store.held, [](uint32_t block) { return block < 200; });
  store.plan.scrub();
  store.serve(300);
  CHECK(store.num_evict_first(0, 1000) == 2 * 48 + 2);
  CHECK(store.plan.audit() == "");
}

TEST_CASE("a put extends only a prompt that a match has named, and shares its verdict") {
  FakeStore store;
  for (uint32_t prompt = 0; prompt < 2; ++prompt) store.serve(100 * prompt);
  for (const uint32_t parent : {47U, 147U, 247U}) store.plan.extended(keys_of(parent, 3));
  CHECK((!store.hints.at(49) && store.hints.at(149) && !store.hints.contains(249)));
  CHECK(store.plan.audit() == "");
}

}  // namespace
}  // namespace kvstore
