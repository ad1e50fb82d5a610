// Runs seeded simulations of two nodes whose clients stall, die, act late or never release leases.
// Each run checks safety during faults, then heals them, and then checks progress.
//
// KVSTORE_SEED=n replays one run, and prints every action.
#include <doctest/doctest.h>

#include <cstdlib>

#include "actors.h"

using namespace kvstore;

namespace {

constexpr uint64_t kSchedules = 120;
constexpr int kHealingRounds = 200;

void populate(World& world) {
  for (const auto& node : world.nodes) {
    const auto add = [&]<class Kind>(uint32_t count, Kind*) {
      for (; count > 0; --count) node->actors.push_back(std::make_unique<Kind>(*node));
    };
    add(world.plan.writers, static_cast<Writer*>(nullptr));
    add(world.plan.readers, static_cast<Reader*>(nullptr));
    add(world.plan.viewers, static_cast<Viewer*>(nullptr));
    add(1, static_cast<Operator*>(nullptr));
  }
}

void run_faults(World& world) {
  for (; world.step < world.plan.steps; ++world.step) {
    world.now += static_cast<Nanos>(world.below(20)) * kMillisecond;
    if (world.chance(world.plan.leap_permille)) {
      world.now += world.plan.lease + world.plan.grant;
      world.say("time leaps");
    }
    world.at = world.below(world.nodes.size());
    SimulatedNode& node = *world.nodes[world.at];
    node.actors[world.below(node.actors.size())]->step();
    if (world.step % 25 == 0) node.census();
  }
}

// Stops injecting faults, and lets all actors finish and close their views.
void heal(World& world) {
  world.healing = true;
  for (int round = 0; round < kHealingRounds; ++round) {
    for (world.at = 0; world.at < world.nodes.size(); ++world.at) {
      SimulatedNode& node = *world.nodes[world.at];
      for (const auto& actor : node.actors) actor->step();
      node.census();
    }
    const bool quiet =
        std::ranges::all_of(world.nodes, [](const auto& node) { return node->idle(); });
    if (quiet) return;
  }
  FAIL("somebody never finishes");
}

// Checks that no grant or lease remains, and that blocks of every size can be stored and read.
void check_progress(World& world, SimulatedNode& node) {
  Core& core = node.core;
  REQUIRE(node.checker.nothing_claimed());
  REQUIRE(core.limits.view_bytes == 0);
  REQUIRE(core.blocks.table.num_leased() == 0);
  REQUIRE(core.pool.usage().slots == core.blocks.list(core.space).size());
  for (uint32_t block = 0; block < world.plan.keys + 4; ++block) {
    while (core.blocks.table.unpin(key_of(block), core.space)) {
    }
  }
  for (const uint64_t length : world.plan.sizes) {
    const uint32_t block = 60'000 + world.next_attempt;
    const uint32_t attempt = world.next_attempt++;
    CAPTURE(length);
    REQUIRE(put_block(core, block, length, attempt) == Status::kOk);
    const auto found =
        core.blocks.table.lease(core.blocks.stripes.name(key_of(block), core.space), 0);
    REQUIRE(found.has_value());
    REQUIRE(payload_fault(read_slot(core, found->slot, length), block, attempt) == "");
    core.blocks.table.release(found->entry);
  }
  REQUIRE(core.blocks.audit(0, 0) == "");
  core.blocks.table.clear(core.space);
  REQUIRE(core.pool.usage().slots == 0);
  REQUIRE(core.pool.usage().taken_bytes == 0);
  REQUIRE(core.blocks.audit(0, 0) == "");
}

void run_schedule(uint64_t seed, bool printing, EventCounts& event_counts) {
  World world(seed, printing, event_counts);
  const std::string plan = to_text(world.plan);
  INFO("KVSTORE_SEED=", seed, " draws ", plan);
  if (printing) printf("seed %lu: %s\n", seed, plan.c_str());
  populate(world);
  run_faults(world);
  heal(world);
  for (const auto& node : world.nodes) {
    event_counts.evictions += node->core.blocks.table.counters().evictions;
    check_progress(world, *node);
  }
}

TEST_CASE("seeded random schedules keep every promise and heal") {
  EventCounts event_counts;
  if (const char* chosen = getenv("KVSTORE_SEED")) {
    run_schedule(strtoull(chosen, nullptr, 10), true, event_counts);
    return;
  }
  // Each seed is printed before it runs, so that a crash shows which seed caused it.
  printf("simulation, seeds:");
  for (uint64_t seed = 1; seed <= kSchedules; ++seed) {
    printf(" %lu", seed);
    fflush(stdout);
    run_schedule(seed, false, event_counts);
  }
  printf("\n");
  CHECK(event_counts.committed > 1000);
  CHECK(event_counts.reads > 1000);
  CHECK(event_counts.existed > 20);
  CHECK(event_counts.stale > 20);
  CHECK(event_counts.refused > 20);
  CHECK(event_counts.aborted > 20);
  CHECK(event_counts.late > 20);
  CHECK(event_counts.stops > 20);
  CHECK(event_counts.corrupt > 20);
  CHECK(event_counts.revoked > 20);
  CHECK(event_counts.views > 20);
  CHECK(event_counts.views_refused > 20);
  CHECK(event_counts.deaths > 20);
  CHECK(event_counts.stuck > 20);
  CHECK(event_counts.evictions > 20);
}

}  // namespace
