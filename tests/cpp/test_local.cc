// Tests the embedded store's put and get while several callers compete for space.
#include <doctest/doctest.h>

#include <atomic>
#include <numeric>
#include <random>
#include <string>
#include <thread>
#include <vector>

#include "core.h"
#include "node/transport_local.h"

namespace kvstore {
namespace {

constexpr uint32_t kFrames = 8;

std::shared_ptr<Node> open_node(Nanos lease = 30'000 * kMillisecond, uint32_t frames = kFrames) {
  NodeOptions options;
  options.dram_bytes = frames * kFrameBytes;
  options.copy_threads = 1;
  options.lease_ns = lease;
  options.view_fraction = 1;
  std::string error;
  auto node = Node::open(options, &error);
  REQUIRE_MESSAGE(node != nullptr, error);
  REQUIRE(node->settle(monotonic_now() + 60'000 * kMillisecond));
  return node;
}

// Returns a new deadline for each call, because a whole test may take longer under a sanitizer.
CallLimits a_minute() { return {monotonic_now() + 60'000 * kMillisecond, nullptr, true}; }

// A Chain consists of identical blocks that each fill one frame.
struct Chain {
  Chain(uint32_t first, uint32_t count)
      : keys(keys_of(first, count)),
        lengths(count, kFrameBytes),
        bytes(payload(first, 1, kFrameBytes)),
        blocks(count, BlockMemory(reinterpret_cast<uintptr_t>(bytes.data()), bytes.size())) {}
  PutRequest request(LocalTransport& store) const {
    return {keys, 0, lengths, {}, store.version(), true};
  }
  std::vector<BlockKey> keys;
  std::vector<uint64_t> lengths;
  std::vector<uint8_t> bytes;
  std::vector<BlockMemory> blocks;
};

}  // namespace

TEST_CASE("a node's free space counts the put that has just ended") {
  NodeOptions options;
  options.dram_bytes = kFrameBytes;
  options.in_cluster = true;
  std::string error;
  const auto node = Node::open(options, &error);
  REQUIRE(node->settle(a_minute().deadline));
  LocalTransport store(node, "space", kFrameBytes);
  for (uint32_t block = 0; block < 15; ++block) {
    Chain one(block, 1);
    one.lengths = {4096};
    one.blocks = {BlockMemory(reinterpret_cast<uintptr_t>(one.bytes.data()), 4096)};
    const uint64_t before = node->load(monotonic_now()).free_bytes;
    REQUIRE(store.put(one.request(store), one.blocks, a_minute()).statuses[0] == Status::kOk);
    CHECK(node->load(monotonic_now()).free_bytes == before - 4096);
  }
}

TEST_CASE("two puts that each hold half of the pool do not wait for one another") {
  const auto node = open_node();
  LocalTransport first(node, "space", kFrameBytes);
  LocalTransport second(node, "space", kFrameBytes);
  const Chain held(1, 4);
  const CallLimits limits = a_minute();
  REQUIRE(first.put(held.request(first), held.blocks, limits).statuses.back() == Status::kOk);
  const auto view = first.lookup(held.keys, 0, true);
  REQUIRE(first.session().make_view(*view));

  // Each of the two puts needs six frames, but gets only four at first.
  const Chain a(100, 6);
  const Chain b(200, 6);
  const auto grants_a = first.reserve(a.request(first), limits);
  first.apply(KeyOperation::kRemove, held.keys);
  first.release(*view);
  const auto grants_b = second.reserve(b.request(second), limits);
  const auto granted = [](const GrantBatch& grants) {
    return std::ranges::count(grants.statuses, Status::kOk);
  };
  REQUIRE(granted(*grants_a) == 4);
  REQUIRE(granted(*grants_b) == 4);

  const auto finish = [&limits](LocalTransport& store, GrantBatch& grants, const Chain& chain) {
    store.reserve_more(grants, true, limits);
    REQUIRE(store.write(grants, chain.blocks, {}, limits) == Status::kOk);
    store.commit(grants, chain.keys.size(), Status::kOk);
  };
  const Nanos began = monotonic_now();
  std::thread other([&] { finish(second, *grants_b, b); });
  finish(first, *grants_a, a);
  other.join();
  // Neither put may have waited until its deadline.
  CHECK(monotonic_now() - began < 30'000 * kMillisecond);
  // One put gave up and committed its prefix, from whose end the other put then evicted.
  const auto smaller = std::min(granted(*grants_a), granted(*grants_b));
  const auto larger = std::max(granted(*grants_a), granted(*grants_b));
  CHECK(smaller == 4);
  CHECK(larger == 6);
  CHECK(node->audit() == "");
}

TEST_CASE("puts that wait never miss the room that comes while they look for it") {
  const auto node = open_node(30'000 * kMillisecond, 1);
  LocalTransport holder(node, "space", kFrameBytes);
  std::atomic<int> refused{0};
  std::atomic<int> running{3};
  std::vector<std::thread> others;
  for (uint32_t number = 1; number <= 3; ++number) {
    others.emplace_back([&, number] {
      LocalTransport store(node, "space", kFrameBytes);
      const Chain chains[] = {{10 * number, 1}, {10 * number + 1, 1}};
      for (int round = 0; round < 300; ++round) {
        const Chain& chain = chains[round % 2];
        for (const Status status :
             store.put(chain.request(store), chain.blocks, a_minute()).statuses)
          refused.fetch_add(status == Status::kOk || status == Status::kExists ? 0 : 1);
      }
      running.fetch_sub(1);
    });
  }
  std::mt19937_64 random(5);
  while (running.load() > 0) {
    const uint32_t number = 1 + random() % 3;
    const auto leases = holder.lookup(keys_of(10 * number + random() % 2, 1), 0, true);
    for (uint64_t spin = random() % 3000; spin > 0; --spin) node->populating();
    holder.release(*leases);
  }
  for (std::thread& other : others) other.join();
  CHECK(refused.load() == 0);
  CHECK(node->audit() == "");
}

TEST_CASE("a get is not cut short by the shortest lease") {
  const auto node = open_node(0);
  LocalTransport store(node, "space", kFrameBytes);
  std::vector<uint8_t> bytes = payload(1, 1, 1000);
  const std::vector<BlockMemory> blocks{
      BlockMemory(reinterpret_cast<uintptr_t>(bytes.data()), bytes.size())};
  const std::vector<BlockKey> keys = keys_of(1, 1);
  const std::vector<uint64_t> lengths{1000};
  REQUIRE(
      store.put({keys, 0, lengths, {}, store.version(), true}, blocks, a_minute()).statuses[0] ==
      Status::kOk);
  std::atomic<bool> done{false};
  std::thread revoker([&] {
    while (!done.load()) store.session().revoke_overdue(monotonic_now() + kMillisecond);
  });
  int cut_short = 0;
  for (int i = 0; i < 50'000; ++i) {
    cut_short += store.get(keys, blocks, {}, a_minute()).statuses[0] != Status::kOk;
  }
  done.store(true);
  revoker.join();
  CHECK(cut_short == 0);
  CHECK(node->audit() == "");
}

TEST_CASE("what is held all the time is never missed while the index grows and shrinks") {
  constexpr uint32_t kKept = 200;
  constexpr uint32_t kOthers = 30'000;
  std::vector<uint8_t> bytes(64, 1);
  const BlockMemory memory(reinterpret_cast<uintptr_t>(bytes.data()), bytes.size());
  const std::vector<BlockKey> kept = keys_of(1, kKept);
  const std::vector<BlockKey> absent = keys_of(5'000'000, kKept);
  uint64_t matches = 0;
  uint64_t missed = 0;
  uint64_t invented = 0;
  for (int round = 0; round < 10; ++round) {
    const auto node = open_node();  // A new node's hash index is small, so the puts make it grow.
    LocalTransport store(node, "space", kFrameBytes);
    const auto put = [&](uint32_t first, uint32_t count) {
      const std::vector<BlockKey> keys = keys_of(first, count);
      const std::vector<uint64_t> lengths(count, bytes.size());
      const PutOutcome outcome = store.put({keys, 0, lengths, {}, store.version(), false},
                                           std::vector<BlockMemory>(count, memory), a_minute());
      return std::ranges::count(outcome.statuses, Status::kOk);
    };
    REQUIRE(put(1, kKept) == kKept);
    std::atomic<bool> done{false};
    std::thread others([&] {
      CHECK(put(10'000, kOthers) == kOthers);
      store.apply(KeyOperation::kRemove, keys_of(10'000, kOthers));
      done.store(true);
    });
    while (!done.load()) {
      ++matches;
      missed += kKept - store.match(kept, 0, 1).blocks;
      invented += store.match(absent, 0, 1).blocks;
    }
    others.join();
    CHECK(node->audit() == "");
  }
  CHECK(matches > 100);
  CHECK(missed == 0);
  CHECK(invented == 0);
}

TEST_CASE("an audit reports a slot that is lost but not one that is on its way") {
  const auto node = open_node();
  bool agreed = false;
  // Retry, because the worker thread may be scheduled too late.
  for (int attempt = 0; attempt < 100 && !agreed; ++attempt) {
    const auto taken = node->pool().take(4096);
    REQUIRE(taken.has_value());
    CHECK(node->audit() != "");
    const std::jthread worker([&] {
      std::this_thread::sleep_for(std::chrono::milliseconds(20));
      node->blocks().table.abort(taken->slot);
    });
    agreed = node->audit().empty();
  }
  CHECK(agreed);
}

}  // namespace kvstore
