// Copies between nodes: what is ordered, what a copy keeps, and what it must never bring back.
#include <doctest/doctest.h>

#include <map>
#include <numeric>

#include "node/replication.h"
#include "pool_simulation.h"

namespace kvstore {
namespace {

using Host = PoolSimulation::Host;
constexpr Nanos kSecond = PoolSimulation::kSecond;

// Clients and operators that do their worst to a simulated cluster.
class Mischief {
 public:
  Mischief(uint64_t seed, uint32_t blocks) : cluster(seed, 5), attempts(blocks, 1) {}

  void step() {
    const std::vector<Host*> alive = cluster.alive();
    Host& host = *alive[draw(alive.size())];
    for (int i = 0; i < 4; ++i) put(static_cast<uint32_t>(draw(attempts.size())));
    if (draw(3) == 0) begin_removal();
    if (draw(400) == 0 && !clearing_) begin_clear();
    if (draw(40) == 0) upset(host, alive.size());
    go_on();
    cluster.step();
    if (host.alive && draw(8) == 0) check(host);
  }

  // A block has the bytes of its key's current put, which a removal or a clear has ended.
  void check(Host& host) {
    for (const Listed& held : host.core.blocks.list(host.core.space)) {
      const uint32_t block = number_of(held.key);
      std::vector<LentBlock> lent;
      host.core.blocks.replicas.lend(held.key, cluster.now, &lent);
      const std::span bytes(host.core.segment->data() + lent.at(0).extents[0].offset, held.length);
      REQUIRE(payload_fault(bytes, block, attempts[block]) == "");
      host.core.blocks.replicas.end_loan(lent[0]);
    }
  }

  void finish() {
    while (!removals_.empty() || clearing_) {
      go_on();
      cluster.step();
    }
  }
  static uint8_t wanted(uint32_t block) { return static_cast<uint8_t>(1 + block % 3); }

  PoolSimulation cluster;
  std::vector<uint32_t> attempts;  // by block
  uint64_t upsets = 0;

 private:
  using Reached = std::set<NodeNumber>;
  uint64_t draw(uint64_t end) { return cluster.random() % end; }

  void put(uint32_t block) {
    if (clearing_ || removals_.contains(block)) return;
    const bool held = cluster.replicas(block) > 0;
    std::vector<Host*> hosts = cluster.alive();
    std::erase_if(hosts, [](const Host* host) { return host->heard == 0; });
    if (held || hosts.size() < wanted(block)) return;
    std::ranges::shuffle(hosts, cluster.random);
    for (Host* host : std::span(hosts).first(wanted(block)))
      cluster.put(*host, block, attempts[block], wanted(block));
  }

  // It takes a block that is being copied, if there is one.
  void begin_removal() {
    auto block = static_cast<uint32_t>(draw(attempts.size()));
    for (const Host* host : cluster.alive()) {
      if (host->copies.empty() || host->copies.back().order.keys.empty()) continue;
      const std::vector<BlockKey>& keys = host->copies.back().order.keys;
      block = number_of(keys[draw(keys.size())]);
    }
    removals_.try_emplace(block);
  }
  void begin_clear() {
    for (const Host* host : cluster.alive())
      version_ = std::max(version_, host->core.space.version.load());
    version_ = cluster.directory->namespaces().clear("first", version_ + 1).value();
    clearing_.emplace();
  }

  // A removal or a clear reaches one node after the other. Returns true once it has reached all.
  template <class Apply>
  bool spread(Reached& reached, Apply&& apply) {
    bool all = true;
    for (Host* host : cluster.alive()) {
      if (!reached.contains(host->number) && draw(3) == 0) {
        host->core.blocks.clock.next(cluster.now);
        apply(host->core);
        reached.insert(host->number);
      }
      all = all && reached.contains(host->number);
    }
    return all;
  }
  void go_on() {
    for (auto at = removals_.begin(); at != removals_.end();) {
      const BlockKey key = key_of(at->first);
      const bool done =
          spread(at->second, [&](Core& core) { core.blocks.table.remove(key, core.space); });
      attempts[at->first] += done ? 1 : 0;
      at = done ? removals_.erase(at) : std::next(at);
    }
    if (clearing_ &&
        spread(*clearing_, [&](Core& core) { core.blocks.table.clear(core.space, version_); })) {
      clearing_.reset();
      for (uint32_t& attempt : attempts) ++attempt;
    }
  }

  void upset(Host& host, size_t alive) {
    ++upsets;
    const Nanos until = cluster.now + static_cast<Nanos>(draw(12)) * kSecond;
    switch (draw(8)) {
      case 0:
        host.cut_from_master = until;
        break;
      case 1:
        host.cut_from_nodes = until;
        break;
      case 2:
        host.drain = host.drain == 0 ? static_cast<uint32_t>(upsets) : 0;
        break;
      case 3:
        cluster.restart_master();
        break;
      default:
        host.alive = false;
        if (draw(2) == 0) cluster.directory->forget(host.number);  // Else it falls silent.
        if (alive <= 4 || draw(2) == 0) cluster.add();
    }
  }

  std::map<uint32_t, Reached> removals_;
  std::optional<Reached> clearing_;
  uint32_t version_ = 1;
};

void check_index(PoolSimulation& cluster, uint32_t blocks) {
  const auto found = cluster.directory->index().locate(keys_of(0, blocks), false);
  for (Host* host : cluster.alive()) {
    REQUIRE(host->core.blocks.audit(0, 0) == "");
    for (uint32_t block = 0; block < blocks; ++block) {
      REQUIRE((std::ranges::count(found[block].nodes, host->number) == 1) ==
              host->core.blocks.table.holds(key_of(block), host->core.space));
    }
  }
}

// Blocks 0, 1, ... are put on two nodes a second apart, so the last is the youngest.
void put_pairs(PoolSimulation& cluster, uint32_t blocks, size_t first, size_t second) {
  for (uint32_t block = 0; block < blocks; ++block) {
    for (const size_t host : {first, second}) cluster.put(cluster.hosts[host], block, 1, 2);
    cluster.run(kSecond);
  }
}

}  // namespace

TEST_CASE("kills, partitions, removals and clears during copies leave a whole and quiet pool") {
  uint64_t copied = 0;
  for (uint64_t seed = 1; seed <= 12; ++seed) {
    CAPTURE(seed);
    const bool full = seed % 2 == 0;
    const uint32_t blocks = full ? 8 * PoolSimulation::kSlots : PoolSimulation::kSlots / 2;
    Mischief mischief(seed, blocks);
    PoolSimulation& cluster = mischief.cluster;
    for (int step = 0; step < 600; ++step) mischief.step();
    mischief.finish();
    for (Host* host : cluster.alive()) host->drain = 0;
    cluster.run(130 * kSecond);  // Partitions heal, tombstones expire, and retries come due.
    const uint64_t ordered = cluster.ordered;
    cluster.run(70 * kSecond);
    CHECK(cluster.ordered == ordered);
    CHECK(ordered <= mischief.upsets * 2 * PoolSimulation::kSlots);
    for (Host* host : cluster.alive()) {
      CHECK(!host->plan.busy);
      mischief.check(*host);
    }
    check_index(cluster, blocks);
    for (uint32_t block = 0; !full && block < blocks; ++block) {
      CAPTURE(block);
      const size_t replicas = cluster.replicas(block);
      CHECK((replicas == 0 || replicas >= Mischief::wanted(block)));
    }
    copied += cluster.arrived.size();
  }
  CHECK(copied > 1000);
}

TEST_CASE("repair waits for the silence, goes youngest first, and restores the count exactly") {
  PoolSimulation cluster(1, 3);
  put_pairs(cluster, 20, 0, 1);
  cluster.put(cluster.hosts[1], 20, 1, 1);
  cluster.hosts[0].alive = false;
  cluster.run(4 * kSecond);
  CHECK(cluster.ordered == 0);
  cluster.run(6 * kSecond);
  std::vector<uint32_t> youngest_first(20);
  std::iota(youngest_first.rbegin(), youngest_first.rend(), 0);
  CHECK(cluster.arrived == youngest_first);
  CHECK(cluster.ordered == 20);
  CHECK(cluster.directory->planner().short_blocks(2) == 0);
  const auto kept =
      cluster.hosts[2].core.blocks.replicas.offers(Replicas::Scope::kReplicated, cluster.now);
  REQUIRE(kept.size() == 20);  // A copy keeps the wanted count, and the age.
  CHECK(std::abs(kept.back().age - 30 * kSecond) < 2 * kSecond);
}

TEST_CASE("of several holders only one orders a copy") {
  PoolSimulation cluster(1, 6);
  for (uint32_t block = 0; block < 50; ++block) {
    for (const size_t host : {0, 1, 2}) cluster.put(cluster.hosts[host], block, 1, 3);
  }
  cluster.run(5 * kSecond);
  cluster.hosts[0].alive = false;
  cluster.run(15 * kSecond);
  CHECK(cluster.ordered == 50);
}

TEST_CASE("a repair goes on while nodes come and go without a pause") {
  PoolSimulation cluster(1, 3);
  put_pairs(cluster, 5, 0, 1);
  cluster.hosts[0].alive = false;
  cluster.directory->forget(1);
  for (NodeNumber passing = 100; passing < 200; ++passing) {
    cluster.directory->admit({passing, passing, "passing:1", "passing", 1, false}, cluster.now);
    cluster.directory->forget(passing);
    cluster.step();
  }
  CHECK(cluster.replicas(0) >= 2);
}

TEST_CASE("a drain waits for the other nodes to find a new master") {
  PoolSimulation cluster(1, 2);
  cluster.put(cluster.hosts[0], 0, 1, 1);
  cluster.hosts[0].drain = 1;
  cluster.hosts[1].cut_from_master = cluster.now + 2 * kSecond;
  cluster.run(kSecond);
  CHECK(cluster.hosts[0].plan.drain.stage == wire::DrainStage::kRunning);
  cluster.run(10 * kSecond);
  CHECK(cluster.replicas(0) == 2);
}

TEST_CASE("a full node is given only what is younger than its next victim") {
  PoolSimulation cluster(1, 3);
  put_pairs(cluster, 10, 0, 1);
  for (uint32_t block = 100; block < 101 + PoolSimulation::kSlots; ++block)
    cluster.put(cluster.hosts[2], block, 1, 1);
  cluster.run(kSecond);
  for (uint32_t block = 0; block < 3; ++block) cluster.put(cluster.hosts[1], block, 1, 2);
  cluster.hosts[0].alive = false;
  cluster.run(20 * kSecond);
  CHECK(cluster.ordered == 3);
  CHECK(cluster.arrived.size() == 3);
  CHECK(cluster.directory->planner().short_blocks(2) == 7);

  // The count falls when a put brings a replica, and when the short blocks are evicted.
  cluster.put(cluster.hosts[2], 9, 1, 2);
  cluster.run(kSecond);
  CHECK(cluster.directory->planner().short_blocks(2) == 6);
  for (uint32_t block = 1000; block < 1000 + PoolSimulation::kSlots; ++block)
    cluster.put(cluster.hosts[1], block, 1, 1);
  cluster.run(kSecond);
  CHECK(cluster.directory->planner().short_blocks(2) == 0);
  CHECK(cluster.ordered == 3);
}

TEST_CASE("eviction is no reason to repair") {
  PoolSimulation cluster(1, 3);
  put_pairs(cluster, 10, 0, 1);
  for (uint32_t block = 100; block < 100 + PoolSimulation::kSlots; ++block)
    cluster.put(cluster.hosts[0], block, 1, 1);
  cluster.run(100 * kSecond);
  CHECK(cluster.replicas(0) == 1);
  CHECK(cluster.ordered == 0);
}

TEST_CASE("a drain moves what is short elsewhere, and says when there is no destination") {
  PoolSimulation cluster(1, 2);
  put_pairs(cluster, 5, 0, 1);
  for (uint32_t block = 5; block < 12; ++block) cluster.put(cluster.hosts[0], block, 1, 1);
  cluster.hosts[0].drain = 1;
  cluster.run(10 * kSecond);
  const wire::DrainProgress progress = cluster.hosts[0].plan.drain;
  CHECK(progress.stage == wire::DrainStage::kDone);
  CHECK(progress.moved == 7);
  CHECK(progress.left == 5);
  CHECK(progress.only_here == 0);
  cluster.hosts[1].drain = 1;
  cluster.run(2 * kSecond);
  CHECK(cluster.hosts[1].plan.drain.stage == wire::DrainStage::kNoDestination);
}

TEST_CASE("more removals than there are tombstones stop every copy for a while") {
  Core core(1, Host::options(1, 0));
  core.blocks.clock.next(kSecond);
  core.blocks.table.remove(key_of(0), core.space);
  CHECK(!core.blocks.replicas.refuses(key_of(1), kSecond));
  for (uint32_t block = 2; block < 1'200'000; ++block)
    core.blocks.table.remove(key_of(block), core.space);
  CHECK(core.blocks.replicas.refuses(key_of(1'199'999), kSecond + timing.copy_life));
  CHECK(!core.blocks.replicas.refuses(key_of(1'199'999), kSecond + 3 * timing.copy_life));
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
  state.count_read(key_of(1), 9, 3, timing.hot_window);
  CHECK(state.take_hot().empty());
  for (int read = 0; read < 1000; ++read) state.count_read(key_of(2), 9, 3, 0);
  const std::vector<wire::HotBlock> hot = state.take_hot();
  REQUIRE(hot.size() == 2);
  CHECK(hot[0].reader == 3);
  CHECK(hot[1].reader == 0);
}

}  // namespace kvstore
