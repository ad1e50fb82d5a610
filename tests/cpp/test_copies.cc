// Tests which copies between nodes the master orders, and which metadata a copy preserves.
// cluster/simulate.cc tests copies under faults.
#include <doctest/doctest.h>

#include <map>
#include <numeric>

#include "cluster/cluster.h"
#include "cluster_client/put_placement.h"
#include "values/upsert_counter.h"

namespace kvstore::sim {
namespace {

// SmallCluster simulates one master and some nodes, into which tests put blocks directly.
class SmallCluster : public Cluster {
 public:
  explicit SmallCluster(size_t num_nodes) : Cluster(1, StateKind::kNone) {
    start(add_master());
    while (nodes.size() < num_nodes) start(add_node());
    on_copy.emplace_back([this](const Copy& copy) { arrived.push_back(copy.block); });
    run(4 * kSecond);
  }
  void run(Nanos time) { scheduler.run(time); }
  void run_until_ordered() {  // It returns before the ordered copies have arrived.
    for (int step = 0; num_ordered == 0; run(kMillisecond / 100)) REQUIRE(++step < 1'000'000);
  }
  Node& node(size_t at) { return *nodes[at].process->node; }
  void put(size_t at, uint32_t block, uint8_t wanted, uint32_t value = 1,
           std::span<const std::string> name = {}, bool of_upsert = false) {
    const std::vector<uint8_t> bytes = payload(block, value, kLength);
    const BlockKey key = key_of(block);
    LocalTransport store(nodes[at].process->node, std::string(kKeyBytes, 'n'), kOpaquePartBytes);
    PutRequest request{{&key, 1}, 0, {&kLength, 1}, name, 1, false, {}, {}, wanted};
    request.of_upsert = of_upsert;
    REQUIRE(is_held(store.put(request, {{reinterpret_cast<uintptr_t>(bytes.data()), kLength}}, {})
                        .statuses[0]));
    nodes[at].process->on_change();
  }
  // Blocks 0, 1, ... are put on the first two nodes a second apart, so the last is the youngest.
  void put_pairs(uint32_t blocks) {
    for (uint32_t block = 0; block < blocks; ++block, run(kSecond)) {
      for (const size_t at : {0, 1}) put(at, block, 2);
    }
    run(kSecond);
  }
  void flood(size_t at, uint32_t first) {
    for (uint32_t block = first; block <= first + kSlots; ++block) put(at, block, 1);
  }
  void fill_with_pins(uint32_t at) {
    Blocks& blocks = node(at).blocks();
    const Namespace& space = *blocks.namespaces.open(std::string(kKeyBytes, 'n'));
    for (uint32_t block = 1000 * at; block < 1000 * at + kSlots; ++block) {
      put(at, block, 1);
      REQUIRE(blocks.table.pin(key_of(block), space));
    }
  }
  LentBlock lend(size_t at, uint32_t block) {
    std::vector<LentBlock> lent;
    node(at).blocks().replicas.lend(key_of(block), now(), &lent);
    node(at).blocks().replicas.end_loan(lent.at(0));
    return std::move(lent[0]);
  }
  // The copy does not say when its value was put, so a test may pretend that it was lent later.
  LentBlock lend_undated(size_t at, uint32_t block) {
    LentBlock lent = lend(at, block);
    lent.about.put_age_min = 0;
    lent.about.put_age_max = -kLongAgo;
    return lent;
  }
  void take_copy(size_t at, const LentBlock& lent, Nanos asked_at) {
    Replicas& own = node(at).blocks().replicas;
    const SlotId slot = own.reserve(lent.about, asked_at).value().slot;
    REQUIRE(own.commit(lent.about, slot, wire::CopyReason::kRepair, asked_at, asked_at, 0) ==
            Status::kOk);
  }
  size_t replicas(uint32_t block) const {
    return static_cast<size_t>(std::ranges::count_if(running(), [&](const NodeProcess* node) {
      return std::ranges::count(node->blocks(), key_of(block), &wire::ReplicaCandidate::key) > 0;
    }));
  }
  wire::DrainProgress drain(size_t at, Nanos time) {
    node(at).replication().begin_drain(Replicas::Scope::kAll);
    run(time);
    return node(at).replication().drain().progress;
  }
  wire::DrainStage drain_to_end(size_t at) {
    drain(at, 0);
    return end_of_drain(at);
  }
  wire::DrainStage end_of_drain(size_t at) {
    for (int step = 0;; run(kSecond / 10)) {
      const wire::DrainStage stage = node(at).replication().drain().progress.stage;
      if (stage != wire::DrainStage::kRunning) return stage;
      REQUIRE(++step < 3000);
    }
  }
  void cut(size_t one, size_t other, Nanos until = kNever) {
    network.cut[{nodes[one].host, nodes[other].host}] = until;
  }
  void freeze(size_t at, Nanos time) { nodes[at].process->frozen_until = now() + time; }
  void keep(size_t at, uint32_t block) {
    Blocks& blocks = node(at).blocks();
    const auto space = blocks.namespaces.open(std::string(kKeyBytes, 'n'));
    REQUIRE(blocks.table.keep(key_of(block), *space, true));
  }

  std::vector<uint32_t> arrived;  // Lists the copied blocks in order of arrival.
};

}  // namespace

TEST_CASE("a put that is reported late gives way to a later one whose value is gone") {
  SmallCluster cluster(2);
  const std::string name = "a name";
  Nanos silence = 2 * kSecond;
  bool of_upsert = false;
  SUBCASE("on the same connection") {}
  SUBCASE("also if it is an upsert") { of_upsert = true; }
  SUBCASE("after the node has rejoined") { silence = 100 * kSecond; }
  for (const uint32_t block : {1, 2}) cluster.put(0, block, 1, 1, {&name, 1}, of_upsert);
  cluster.freeze(0, silence);
  cluster.run(kSecond / 2);
  cluster.put(1, 1, 1, 2, {&name, 1});
  cluster.run(kSecond / 2);
  cluster.flood(1, 100);
  cluster.run(silence + 5 * kSecond);
  CHECK(cluster.replicas(1) == 0);
  CHECK(cluster.replicas(2) == 1);
}

TEST_CASE("the later put wins although a delayed reply makes it look earlier") {
  SmallCluster cluster(2);
  const std::string name = "a name";
  cluster.freeze(1, kSecond / 2);
  cluster.run(kSecond / 10);
  auto& on_request = cluster.network.listeners.at(cluster.masters[0].addresses[0])->on_request;
  const auto usual = std::exchange(on_request, [&] { cluster.freeze(0, 2 * kSecond); });
  cluster.run(kSecond / 4);
  on_request = usual;
  cluster.run(kSecond / 2);
  cluster.put(1, 1, 1, 1, {&name, 1});
  cluster.run(kSecond / 2);
  cluster.put(0, 1, 1, 2, {&name, 1});
  cluster.run(5 * kSecond);
  CHECK(cluster.nodes[0].process->blocks().size() == 1);
  CHECK(cluster.replicas(1) == 1);
}

TEST_CASE("a copy that arrives after its name was put again is dropped") {
  SmallCluster cluster(3);
  Nanos pause = 0, silence = 0;
  SUBCASE("at once") {}
  SUBCASE("although its node reports it late") { silence = 200 * kSecond; }
  SUBCASE("unless it is too late to have been on its way") { pause = 100 * kSecond; }
  const std::string name = "a name";
  cluster.put(0, 1, 1, 1, {&name, 1});
  cluster.run(kSecond);
  const LentBlock lent = cluster.lend_undated(0, 1);
  const Nanos asked_at = cluster.now() + pause;
  cluster.put(1, 1, 1, 2, {&name, 1});
  cluster.run(kSecond + pause);
  cluster.take_copy(2, lent, asked_at);
  CHECK(cluster.replicas(1) == 2);
  cluster.freeze(2, silence);
  cluster.run(silence + 5 * kSecond);
  CHECK(cluster.replicas(1) == (pause > 0 ? 2 : 1));
  CHECK(cluster.nodes[1].process->blocks().size() == 1);
}

TEST_CASE("a copy gives way to a later put of which the master has not heard") {
  SmallCluster cluster(3);
  const std::string name = "a name";
  cluster.put(0, 1, 1, 1, {&name, 1});
  cluster.run(kSecond);
  const LentBlock lent = cluster.lend(0, 1);
  const Nanos asked_at = cluster.now();
  cluster.put(1, 1, 1, 2, {&name, 1});
  cluster.run(kSecond);
  cluster.take_copy(2, lent, asked_at);
  SUBCASE("its node rejoins first") { cluster.freeze(1, 100 * kSecond); }
  SUBCASE("its node rejoins last") { cluster.freeze(2, 100 * kSecond); }
  SUBCASE("the master fails again before it has asked the other node") {
    cluster.freeze(1, 200 * kSecond);
    cluster.start(cluster.masters[0]);
    cluster.run(100 * kSecond);
  }
  cluster.start(cluster.masters[0]);
  cluster.run(110 * kSecond);
  CHECK(cluster.replicas(1) == 1);
  CHECK(cluster.nodes[1].process->blocks().size() == 1);
}

TEST_CASE("a copy gives way to a later put although both values have left their nodes") {
  SmallCluster cluster(3);
  const std::string name = "a name";
  cluster.put(0, 1, 1, 1, {&name, 1});
  const LentBlock lent = cluster.lend(0, 1);
  const Nanos asked_at = cluster.now();
  for (const uint32_t value : {1, 2}) {
    if (value == 2) cluster.put(1, 1, 1, value, {&name, 1});
    cluster.run(kSecond);
    cluster.flood(value - 1, 100 * value);
    cluster.run(kSecond);
  }
  cluster.take_copy(2, lent, asked_at);
  cluster.run(kSecond);
  CHECK(cluster.replicas(1) == 0);
}

TEST_CASE("the date of a copied value spares the values that come after it") {
  SmallCluster cluster(3);
  const std::string name = "a name";
  cluster.put(0, 1, 2, 1, {&name, 1});
  cluster.run(5 * kSecond);
  REQUIRE(cluster.replicas(1) == 2);
  for (const uint32_t at : {0, 1, 2}) cluster.flood(at, 100 * (at + 1));
  cluster.run(kSecond);
  REQUIRE(cluster.replicas(1) == 0);
  SUBCASE("under its name") { cluster.put(0, 1, 2, 2, {&name, 1}); }
  SUBCASE("under its key alone, which the node does not date") { cluster.put(2, 1, 2, 2); }
  cluster.run(5 * kSecond);
  CHECK(cluster.replicas(1) == 2);
}

TEST_CASE("the dates of a copied name leave two upserts to agree by themselves") {
  SmallCluster cluster(3);
  const std::string name = "a name";
  cluster.put(0, 1, 1, 1, {&name, 1}, true);
  cluster.take_copy(1, cluster.lend(0, 1), cluster.now());
  cluster.run(kSecond);
  cluster.put(2, 1, 1, 2, {&name, 1}, true);
  cluster.run(kSecond);
  for (const size_t at : {0, 2}) CHECK(cluster.nodes[at].process->blocks().size() == 1);
}

TEST_CASE("a date that has aged on a slower clock spares the copy of a later value") {
  SmallCluster cluster(2);
  const std::string name = "a name";
  const Nanos put_at = cluster.now();
  cluster.put(0, 1, 1, 2, {&name, 1});
  cluster.take_copy(1, cluster.lend(0, 1), put_at);
  cluster.run(1000 * kSecond);
  Blocks& blocks = cluster.node(1).blocks();
  const auto is_dropped_by = [&](Nanos date) {
    std::optional<wire::NamedPut> later;
    return blocks.table.drop_earlier_copy({key_of(1), 7, date},
                                          *blocks.namespaces.open(std::string(kKeyBytes, 'n')),
                                          &later) != BlockTable::Replaced::kNothing;
  };
  CHECK_FALSE(is_dropped_by(put_at + kSecond / 10));
  SUBCASE("but not one that is certainly earlier") { CHECK(is_dropped_by(put_at + kSecond)); }
  SUBCASE("and of a value that has been put again") {
    cluster.flood(0, 100);
    cluster.put(0, 1, 1, 2, {&name, 1});
    cluster.run(kSecond);
    CHECK_FALSE(is_dropped_by(put_at + kSecond));
  }
}

TEST_CASE("a copy goes with the value whose put is reported late") {
  SmallCluster cluster(3);
  const std::string name = "a name";
  cluster.put(0, 1, 1, 1, {&name, 1});
  const LentBlock lent = cluster.lend_undated(0, 1);
  cluster.freeze(0, 100 * kSecond);
  cluster.run(kSecond);
  cluster.put(1, 1, 1, 2, {&name, 1});
  cluster.run(98 * kSecond);
  cluster.take_copy(2, lent, cluster.now());
  SUBCASE("its node still has it") {}
  SUBCASE("its node has evicted it") { cluster.flood(0, 100); }
  cluster.run(10 * kSecond);
  CHECK(cluster.replicas(1) == 1);
  CHECK(cluster.nodes[1].process->blocks().size() == 1);
}

TEST_CASE("a drain keeps a replaced value that has been put again") {
  for (const bool of_upsert : {false, true}) {
    for (const Nanos unreported : {Nanos{0}, kSecond}) {
      CAPTURE(of_upsert);
      CAPTURE(unreported);
      SmallCluster cluster(3);
      const std::string name = "a name";
      cluster.put(0, 1, 1, 1, {&name, 1});
      cluster.run(kSecond);
      cluster.put(1, 1, 1, 2, {&name, 1});
      for (int step = 0; cluster.replicas(1) == 2; cluster.run(kMillisecond / 100))
        REQUIRE(++step < 100'000);
      cluster.freeze(0, unreported);
      cluster.run(kSecond / 2);
      cluster.flood(1, 100);
      cluster.put(2, 1, 1, 1, {&name, 1}, of_upsert);
      cluster.run(5 * kSecond);
      REQUIRE(cluster.drain_to_end(2) == wire::DrainStage::kDone);
      cluster.run(kSecond);
      CHECK(cluster.replicas(1) == 2);
    }
  }
}

TEST_CASE("old news of a replaced value spares a value whose arrival the node has forgotten") {
  SmallCluster cluster(1);
  const std::string name = "a name";
  const Nanos heard_at = cluster.now();
  cluster.put(0, 1, 1, 1, {&name, 1}, true);
  Blocks& blocks = cluster.node(0).blocks();
  const Namespace& space = *blocks.namespaces.open(std::string(kKeyBytes, 'n'));
  const uint32_t content_id = blocks.table.named_puts().take().at(0).put.content_id;
  blocks.stripes.for_each([&](const LockedStripe& stripe) {
    const BlockName other = blocks.stripes.name(key_of(2), space);
    for (size_t i = 0; i < kBatchBlocksMax / kStripes; ++i)
      blocks.table.named_puts().add(stripe, {other.fingerprint(), cluster.now(), {}, true});
  });
  cluster.run(100 * kSecond);
  using enum BlockTable::LateCopy;
  CHECK(blocks.table.drop_late_copy({key_of(1), content_id, heard_at}, space) == kNone);
  CHECK(blocks.table.drop_late_copy({key_of(1), content_id, cluster.now()}, space) == kDropped);
}

TEST_CASE("repair waits for the silence, goes youngest first, and restores the count exactly") {
  SmallCluster cluster(3);
  cluster.put_pairs(20);
  cluster.put(1, 20, 1);
  cluster.nodes[0].process.reset();
  cluster.run(4 * kSecond);
  CHECK(cluster.num_ordered == 0);
  cluster.run(5 * kSecond);
  std::vector<uint32_t> youngest_first(20);
  std::iota(youngest_first.rbegin(), youngest_first.rend(), 0);
  CHECK(cluster.arrived == youngest_first);
  CHECK(cluster.num_ordered == 20);
  CHECK(cluster.under_replicated_blocks() == 0);
  const auto kept =
      cluster.node(2).blocks().replicas.candidates(Replicas::Scope::kReplicated, cluster.now());
  REQUIRE(kept.size() == 20);  // A copy preserves the block's target replica count and its age.
  CHECK(std::abs(kept.back().age - 30 * kSecond) < 2 * kSecond);
}

TEST_CASE("of several holders only one orders a copy") {
  SmallCluster cluster(6);
  for (uint32_t block = 0; block < 50; ++block) {
    for (const size_t at : {0, 1, 2}) cluster.put(at, block, 3);
  }
  cluster.run(5 * kSecond);
  cluster.nodes[0].process.reset();
  cluster.run(15 * kSecond);
  CHECK(cluster.num_ordered == 50);
}

TEST_CASE("orders for a kept block do not multiply while they fail, and bring its pin in the end") {
  SmallCluster cluster(3);
  for (const size_t other : {1, 2}) cluster.cut(0, other, cluster.now() + 300 * kSecond);
  cluster.put(0, 0, 3);
  cluster.keep(0, 0);
  cluster.start(cluster.masters[0]);  // A new master scans every node.
  cluster.run(290 * kSecond);
  CHECK(cluster.replicas(0) == 1);
  CHECK(cluster.num_ordered < 60);
  cluster.run(100 * kSecond);
  for (const size_t at : {1, 2}) CHECK(cluster.nodes[at].process->blocks().at(0).kept);
}

TEST_CASE("a repair goes on while nodes come and go without a pause") {
  SmallCluster cluster(3);
  cluster.put_pairs(5);
  cluster.nodes[0].process.reset();
  Master& master = *cluster.leader()->master;
  for (uint64_t passing = 100; passing < 200; ++passing, cluster.run(kSecond / 10))
    master.forget(master.join({{0, passing, "passing:1", "passing", 1, false, {}}}, cluster.now())
                      .value()
                      .reply.node);
  CHECK(cluster.replicas(0) == 2);
}

TEST_CASE("a drain waits for the other nodes to find a new master") {
  SmallCluster cluster(2);
  cluster.put(0, 0, 1);
  cluster.network.cut[{cluster.masters[0].host, cluster.nodes[1].host}] =
      cluster.now() + 2 * kSecond;
  cluster.start(cluster.masters[0]);
  CHECK(cluster.drain(0, 2 * kSecond).stage == wire::DrainStage::kRunning);
  cluster.run(10 * kSecond);
  CHECK(cluster.replicas(0) == 2);
}

TEST_CASE("a full node is given only what is younger than its next victim") {
  SmallCluster cluster(3);
  cluster.put_pairs(10);
  cluster.flood(2, 100);
  cluster.run(kSecond);
  for (uint32_t block = 0; block < 3; ++block) cluster.put(1, block, 2);
  cluster.nodes[0].process.reset();
  cluster.run(20 * kSecond);
  CHECK(cluster.num_ordered == 3);
  CHECK(cluster.arrived.size() == 3);
  CHECK(cluster.under_replicated_blocks() == 7);

  // The under-replicated count falls when a put adds a replica, or when such blocks are evicted.
  cluster.put(2, 9, 2);
  cluster.run(timing.copies.replica_wait + kSecond);
  CHECK(cluster.under_replicated_blocks() == 6);
  cluster.flood(1, 1000);
  cluster.run(kSecond);
  CHECK(cluster.under_replicated_blocks() == 0);
  CHECK(cluster.num_ordered == 3);
}

TEST_CASE("a copy goes to another node if its destination has filled up since the order") {
  bool drains = false;
  SUBCASE("in a repair") {}
  SUBCASE("in a drain") { drains = true; }
  uint64_t num_ordered = 0;
  for (const size_t full : {2, 3}) {  // The master chooses one of these nodes at first.
    SmallCluster cluster(4);
    cluster.put_pairs(5);
    if (drains) cluster.drain(0, 0);
    if (!drains) cluster.nodes[0].process.reset();
    cluster.run_until_ordered();
    cluster.flood(full, 100);
    cluster.run(10 * kSecond);
    for (uint32_t block = 0; block < 5; ++block) CHECK(cluster.replicas(block) == (drains ? 3 : 2));
    if (drains) CHECK(cluster.node(0).replication().drain().progress.moved == 5);
    num_ordered += cluster.num_ordered;
  }
  CHECK(num_ordered == 3 * 5);
}

TEST_CASE("a copy that a full node evicts at once goes to no other full node") {
  uint64_t num_moved = 0;
  for (const size_t evicting : {2, 3}) {  // The master chooses one of these nodes at first.
    SmallCluster cluster(4);
    for (const uint32_t at : {2, 3}) cluster.flood(at, 1000 * at);
    cluster.run(10 * kSecond);
    cluster.put_pairs(5);
    cluster.drain(0, 0);
    cluster.run_until_ordered();
    cluster.flood(evicting, 100);
    cluster.run(10 * kSecond);
    CHECK(cluster.num_ordered == 5);
    num_moved += cluster.node(0).replication().drain().progress.moved;
  }
  CHECK(num_moved == 5);
}

TEST_CASE("eviction is no reason to repair, but a use is") {
  SmallCluster cluster(3);
  cluster.put_pairs(10);
  cluster.flood(0, 100);
  cluster.run(100 * kSecond);
  CHECK(cluster.replicas(0) == 1);
  CHECK(cluster.num_ordered == 0);
  cluster.put(1, 0, 2);
  cluster.run(kSecond);
  CHECK(cluster.arrived == std::vector{0U});
}

TEST_CASE("the uses of a block that no node keeps share three further tries") {
  SmallCluster cluster(6);
  for (uint32_t at = 1; at < 6; ++at) cluster.fill_with_pins(at);
  cluster.run(100 * kSecond);
  for (int use = 0; use < 5; ++use, cluster.run(30 * kSecond)) cluster.put(0, 0, 2);
  CHECK(cluster.replicas(0) == 1);
  CHECK(cluster.num_ordered == 5 + 3);
}

TEST_CASE("the uses of a block find the only node that keeps it") {
  for (uint32_t open = 1; open < 8; ++open) {
    CAPTURE(open);
    SmallCluster cluster(8);
    cluster.flood(open, 100);
    for (uint32_t at = 1; at < 8; ++at) {
      if (at != open) cluster.fill_with_pins(at);
    }
    cluster.run(100 * kSecond);
    for (int use = 0; use < 4; ++use, cluster.run(30 * kSecond)) cluster.put(0, 0, 2);
    CHECK(cluster.replicas(0) == 2);
  }
}

TEST_CASE("the blocks that a node drops as stale are repaired") {
  SmallCluster cluster(2);
  cluster.put_pairs(3);
  cluster.run(10 * kSecond);
  const std::string digest(kKeyBytes, 'n');
  const auto miss = [&](const wire::Missed& missed) {
    cluster.nodes[0].process->agent->restoration.on_missed({&missed, 1}, 0, cluster.now());
  };
  Nanos within = 200 * kSecond;  // A dropped namespace leaves tombstones, which must expire first.
  SUBCASE("everything") {
    miss({1, wire::Missed::kEverything, false, true, {}});
    within = 2 * kSecond;
  }
  SUBCASE("a whole namespace") { miss({1, digest, false, true, {}}); }
  SUBCASE("upserts") {
    for (const uint32_t count : {2, 3, 4})
      cluster.node(1).clear_namespace(upsert_counter_of(digest), count);
    cluster.node(0).clear_namespace(upsert_counter_of(digest), 4);
  }
  REQUIRE(cluster.replicas(0) == 1);
  cluster.run(within);
  for (uint32_t block = 0; block < 3; ++block) CHECK(cluster.replicas(block) == 2);
}

TEST_CASE("blocks are repaired when their node loses them in the middle of its drain") {
  SmallCluster cluster(3);
  cluster.put_pairs(5);
  cluster.run(10 * kSecond);
  cluster.network.cut[{cluster.nodes[0].host, cluster.nodes[2].host}] = cluster.now() + 3 * kSecond;
  cluster.drain(0, kSecond);
  REQUIRE(cluster.num_ordered == 5);
  REQUIRE(cluster.arrived.empty());
  const wire::Missed everything{1, wire::Missed::kEverything, false, true, {}};
  cluster.nodes[0].process->agent->restoration.on_missed({&everything, 1}, 0, cluster.now());
  cluster.run(20 * kSecond);
  for (uint32_t block = 0; block < 5; ++block) CHECK(cluster.replicas(block) == 2);
}

TEST_CASE("repairs back off while a node keeps losing its blocks, and then restart no drain") {
  SmallCluster cluster(3);
  REQUIRE(cluster.drain(2, 5 * kSecond).stage == wire::DrainStage::kDone);
  cluster.put_pairs(1);
  cluster.run(10 * kSecond);
  const Nanos began = cluster.now();
  for (uint64_t name = 1; cluster.now() < began + 140 * kSecond; ++name) {
    const wire::Missed everything{name, wire::Missed::kEverything, false, true, {}};
    cluster.nodes[0].process->agent->restoration.on_missed({&everything, 1}, 0, cluster.now());
    for (int step = 0; step < 1000; ++step, cluster.run(kMillisecond)) {
      if (cluster.now() > began + 60 * kSecond)
        REQUIRE(cluster.node(2).replication().drain().progress.stage == wire::DrainStage::kDone);
    }
  }
  CHECK(cluster.arrived.size() == 8);  // The repairs start at 0, 1, 3, 7, 15, 31, 63 and 123 s.
  cluster.run(timing.master.rescan_max);
  CHECK(cluster.replicas(0) == 2);

  cluster.run(12 * timing.master.rescan_max);  // This quiet time resets the backoff.
  for (const uint64_t name : {1000, 1001}) {
    const wire::Missed everything{name, wire::Missed::kEverything, false, true, {}};
    cluster.nodes[0].process->agent->restoration.on_missed({&everything, 1}, 0, cluster.now());
    REQUIRE(cluster.replicas(0) == 1);
    cluster.run(3 * kSecond);
    CHECK(cluster.replicas(0) == 2);
  }
}

TEST_CASE("repairs back off while the copies of two holders keep failing") {
  SmallCluster cluster(2);
  for (const uint32_t at : {0, 1}) cluster.put(at, at, 3);  // Each node must repair one block.
  cluster.run(10 * kSecond);
  REQUIRE(cluster.num_ordered == 2);
  cluster.start(cluster.add_node());
  const Nanos outage = 300 * kSecond;
  for (const size_t at : {0, 1})
    cluster.network.cut[{cluster.nodes[at].host, cluster.nodes[2].host}] = cluster.now() + outage;
  cluster.run(outage);
  CHECK(cluster.num_ordered < 100);  // Without a backoff, the holders retry every two seconds.
  cluster.run(2 * timing.master.rescan_max);
  for (const uint32_t block : {0, 1}) CHECK(cluster.replicas(block) == 3);
}

TEST_CASE("a copy in flight does not outlive a missed removal that leaves no tombstone") {
  SmallCluster cluster(2);
  cluster.put(1, 0, 1);
  const Nanos now = cluster.now();
  std::vector<LentBlock> lent;
  cluster.node(1).blocks().replicas.lend(key_of(0), now, &lent);
  cluster.node(1).blocks().replicas.end_loan(lent.at(0));
  const wire::CopiedBlock& block = lent[0].about;
  auto& agent = *cluster.nodes[0].process->agent;
  const auto begin_copy = [&] {
    agent.pulls.add({{1, wire::CopyReason::kDrain, "", wire::Route::kDirect, 0, {block.key}}});
    return agent.pulls.next(now).value();
  };
  const auto end_copy = [&](Pulls::Pull& pull) {
    agent.pulls.commit(pull, block, agent.pulls.take_slot(pull, block, now).taken.value().slot,
                       true, now);
  };
  const auto miss = [&](const wire::Missed& missed) {
    agent.restoration.on_missed({&missed, 1}, 0, now);
  };

  Pulls::Pull early = begin_copy();
  SUBCASE("everything") { miss({1, wire::Missed::kEverything, false, true, {}}); }
  SUBCASE("a whole namespace") {
    cluster.put(0, 1, 1);
    miss({1, block.digest, false, true, {}});
  }
  SUBCASE("a key of an unknown namespace") { miss({1, block.digest, false, false, {block.key}}); }
  SUBCASE("upserts") {
    Node& node = cluster.node(0);
    node.clear(*node.blocks().namespaces.open(upsert_counter_of(block.digest)), 9);
  }
  end_copy(early);
  REQUIRE(cluster.replicas(0) == 1);
  CHECK(early.needs_retry);
  Pulls::Pull late = begin_copy();
  end_copy(late);
  CHECK(cluster.replicas(0) == 2);
}

TEST_CASE("a drain moves what is short elsewhere, and says when there is no destination") {
  SmallCluster cluster(2);
  cluster.put_pairs(5);
  for (uint32_t block = 5; block < 12; ++block) cluster.put(0, block, 1);
  const wire::DrainProgress progress = cluster.drain(0, 10 * kSecond);
  CHECK(progress.stage == wire::DrainStage::kDone);
  CHECK(progress.moved == 7);
  CHECK(progress.left == 5);
  CHECK(progress.only_here == 0);
  CHECK(cluster.drain(1, 2 * kSecond).stage == wire::DrainStage::kNoDestination);
}

TEST_CASE("a drain takes a pin to a full node if the copies to all others keep failing") {
  SmallCluster cluster(10);
  cluster.flood(1, 100);
  cluster.run(10 * kSecond);
  for (size_t other = 2; other < 10; ++other) cluster.cut(0, other);
  cluster.put(0, 0, 1);
  cluster.keep(0, 0);
  CHECK(cluster.drain_to_end(0) == wire::DrainStage::kDone);
  CHECK(cluster.replicas(0) == 2);
}

TEST_CASE("a drain returns to the only node that can take a pin after it has failed once") {
  SmallCluster cluster(6);
  cluster.flood(1, 100);
  cluster.run(10 * kSecond);
  for (size_t other = 1; other < 6; ++other) cluster.cut(0, other);
  cluster.put(0, 0, 1);
  cluster.keep(0, 0);
  cluster.drain(0, 0);
  // The eighth order comes when the block has failed at all five nodes, and twice more.
  for (int step = 0; cluster.num_ordered < 8; cluster.run(kMillisecond)) REQUIRE(++step < 300'000);
  cluster.cut(0, 1, cluster.now());
  CHECK(cluster.end_of_drain(0) == wire::DrainStage::kDone);
  CHECK(cluster.replicas(0) == 2);
}

TEST_CASE("a drain fails rather than give up a block that the only node with room cannot fetch") {
  SmallCluster cluster(6);
  for (uint32_t at = 1; at < 5; ++at) cluster.fill_with_pins(at);
  cluster.run(100 * kSecond);
  cluster.cut(0, 5);
  cluster.put(0, 0, 1);
  CHECK(cluster.drain_to_end(0) == wire::DrainStage::kFailed);
}

TEST_CASE("a drain whose copies all fail ends after a few orders for each replica") {
  for (const bool is_kept : {false, true}) {
    CAPTURE(is_kept);
    SmallCluster cluster(5);
    for (size_t other = 1; other < 5; ++other) cluster.cut(0, other);
    cluster.put(0, 0, 3);
    if (is_kept) cluster.keep(0, 0);
    CHECK(cluster.drain_to_end(0) == wire::DrainStage::kFailed);
    CHECK(cluster.num_ordered < 40);
  }
}

TEST_CASE("what a drained node leaves short is counted, and repaired once a node joins") {
  SmallCluster cluster(2);
  cluster.put_pairs(5);
  cluster.drain(0, kSecond);
  cluster.nodes[0].process->terminate();
  cluster.run(2 * kSecond);
  CHECK(cluster.under_replicated_blocks() == 5);
  cluster.start(cluster.add_node());
  cluster.run(2 * kSecond);
  CHECK(cluster.under_replicated_blocks() == 0);
  CHECK(cluster.arrived.size() == 5);
}

TEST_CASE("a dry run counts what only this node has, and copies nothing") {
  SmallCluster cluster(3);
  cluster.put_pairs(5);
  cluster.put(0, 5, 1);
  cluster.run(kSecond);
  for (const size_t at : {1, 2}) cluster.flood(at, static_cast<uint32_t>(1000 * at));
  cluster.run(kSecond);
  cluster.put(0, 6, 1);
  for (const size_t at : {0, 1}) cluster.put(at, 7, 2);
  cluster.node(0).replication().begin_dry_run();
  cluster.run(kSecond);
  const ReplicationState::DryRun run = cluster.node(0).replication().dry_run();
  CHECK(run.stage == wire::DrainStage::kDone);
  CHECK(std::array{run.result.blocks, run.result.only_here, run.result.young,
                   run.result.under_replicated_blocks} == std::array<uint64_t, 4>{8, 7, 1, 1});
  CHECK(cluster.num_ordered == 0);
}

TEST_CASE("more removals than there are tombstones stop every copy for a while") {
  CoreOptions options;
  options.clock_start = 0;
  Core core(1, options);
  core.blocks.clock.next(kSecond);
  core.blocks.table.remove(key_of(0), core.space);
  CHECK(!core.blocks.replicas.refuses(key_of(1), kSecond));
  for (uint32_t block = 2; block < 1'200'000; ++block)
    core.blocks.table.remove(key_of(block), core.space);
  CHECK(core.blocks.replicas.refuses(key_of(1'199'999), kSecond + timing.copies.copy_ttl));
  CHECK(!core.blocks.replicas.refuses(key_of(1'199'999), kSecond + 3 * timing.copies.copy_ttl));
}

TEST_CASE("the copy rate spaces copies, and an idle time earns little credit") {
  ReplicationState state;
  state.join(1, 1000);
  Nanos now = 100 * kSecond;
  for (int i = 0; i < 10; ++i) now += state.pace(500, now);
  CHECK(now > 104 * kSecond + 900 * kMillisecond);
  CHECK(now <= 105 * kSecond);
}

TEST_CASE("a block is hot once a window, for one host and for all") {
  ReplicationState state;
  state.join(1, 0);
  CHECK(!state.is_remote(1));
  for (uint32_t read = 1; read < ReplicationState::kHotReads; ++read)
    state.count_read(key_of(1), 9, 3, 0);
  state.count_read(key_of(1), 9, 3, timing.copies.hot_window);
  CHECK(state.take_hot().empty());
  for (int read = 0; read < 1000; ++read) state.count_read(key_of(2), 9, 3, 0);
  const std::vector<wire::HotBlock> hot = state.take_hot();
  REQUIRE(hot.size() == 2);
  CHECK(hot[0].reader == 3);
  CHECK(hot[1].reader == 0);
}

}  // namespace kvstore::sim
