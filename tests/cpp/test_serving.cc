// Tests server and clients in one process, so that the sanitizers see both. The Python tests cover
// behaviour that needs several processes.
#include <atomic>
#include <map>
#include <random>
#include <string>
#include <thread>
#include <vector>

#include "served.h"

namespace kvstore {

TEST_CASE("put, get, lease and view over each way") {
  Served served;
  for (const PathKind way : ways()) {
    const auto store = served.connect(way);
    REQUIRE_MESSAGE(store != nullptr, served.error);
    CHECK(store->name() == std::map<PathKind, std::string>{{PathKind::kTcp, "tcp"},
                                                           {PathKind::kShm, "shm"},
                                                           {PathKind::kUcx, "ucx"}}[way]);
    const uint32_t first = 100 * static_cast<uint32_t>(way);
    for (const uint64_t bytes : {uint64_t{1}, kPart, 3 * kPart + 1, kFrameBytes + 5}) {
      Batch batch(first + static_cast<uint32_t>(bytes % 97), {bytes, bytes, bytes, bytes});
      CHECK(store->put(batch.request(1), batch.sources, soon()).statuses == kFourOk);
      CHECK(store->match(batch.keys, 0, 1).blocks == 4);
      CHECK(store->get(batch.keys, batch.targets, {}, soon()).statuses == kFourOk);
      CHECK(batch.got == batch.data);
      const auto leases = store->lookup(batch.keys, 0, true);
      REQUIRE(leases->items.size() == 4);
      for (auto& got : batch.got) std::ranges::fill(got, 0);
      CHECK(store->read(*leases, 0, batch.targets, {}, soon()).statuses == kFourOk);
      CHECK(batch.got == batch.data);
      CHECK(store->verify(*leases) == kFourOk);
      const auto again = store->redeem(store->ticket(*leases));
      REQUIRE(again != nullptr);
      CHECK(store->make_view(*again) == (way == PathKind::kShm));
      if (way == PathKind::kShm) {
        std::vector<uint8_t> seen;
        for (const auto piece : store->view(*again, 2))
          seen.insert(seen.end(), piece.begin(), piece.end());
        CHECK(seen == batch.data[2]);
      }
      CHECK(store->release(*again) == Released::kHeld);
      CHECK(store->release(*leases) == Released::kHeld);
    }
    store->end();
  }
  served.settle();
}

TEST_CASE("a put that was granted and never ended leaves nothing when its store is closed") {
  Served served;
  for (const PathKind way : ways()) {
    const auto store = served.connect(way);
    const Batch batch(1, {kFrameBytes, kFrameBytes, kFrameBytes, kFrameBytes});
    const auto grants = store->reserve(batch.request(1), soon());
    CHECK(grants->statuses == kFourOk);
    CHECK(served.node->num_granted() == 4);
    store->end();
    served.settle();
  }
}

TEST_CASE("a node that went and came back is the next incarnation") {
  Served served;
  for (const PathKind way : ways()) {
    const auto store = served.connect(way);
    Batch batch(10 * static_cast<uint32_t>(way), {kPart, kPart, kPart, kPart});
    REQUIRE(store->put(batch.request(1), batch.sources, soon()).statuses == kFourOk);
    const auto leases = store->lookup(batch.keys, 0, true);
    served.server.reset();
    CHECK(served.node->audit() == "");
    CHECK(served.node->blocks().table.num_leased() == 0);
    served.serve();  // The new server has the same address and blocks, but a new epoch.
    const Nanos wait = monotonic_now() + 10'000 * kMillisecond;
    GetOutcome outcome;
    do {
      outcome = store->get(batch.keys, batch.targets, {}, soon());
    } while (outcome.statuses != kFourOk && monotonic_now() < wait);
    CHECK(outcome.statuses == kFourOk);
    CHECK(batch.got == batch.data);
    if (way == PathKind::kTcp) {
      const auto gone = store->read(*leases, 0, batch.targets, {}, soon());
      CHECK(gone.statuses == std::vector<Status>(4, Status::kUnavailable));
      CHECK(store->release(*leases) == Released::kRevoked);
    }
    if (!leases->ended) store->release(*leases);
    store->end();
    served.settle();
  }
}

TEST_CASE("both sides refuse another token") {
  Served served;
  CHECK(served.connect(PathKind::kTcp, "other") == nullptr);
  CHECK(served.error.find("token") != std::string::npos);
  CHECK(served.connect(PathKind::kShm, "") == nullptr);
}

TEST_CASE("stopping ends what waits for room") {
  Served served(4);
  const auto store = served.connect(PathKind::kTcp);
  const Batch all(1, {kFrameBytes, kFrameBytes, kFrameBytes, kFrameBytes});
  REQUIRE(store->put(all.request(1), all.sources, soon()).statuses == kFourOk);
  const auto leases = store->lookup(all.keys, 0, true);  // The leases prevent all eviction.
  const Batch more(10, {kFrameBytes});
  PutOutcome outcome;
  std::thread waiting([&] { outcome = store->put(more.request(1), more.sources, soon()); });
  while (served.server->counts()[5].second < 5) std::this_thread::yield();
  CHECK(served.server->stop(monotonic_now() + 5'000 * kMillisecond));
  waiting.join();
  CHECK(outcome.statuses[0] != Status::kOk);
  CHECK(served.node->num_granted() == 0);
  CHECK(served.node->audit() == "");
}

TEST_CASE("many clients, every way, a pool too small, sessions cut") {
  Served served(12, 50 * kMillisecond);
  std::atomic<int> hits{0}, wrong{0};
  const std::vector<PathKind> all = ways();
  std::vector<std::thread> threads;
  for (uint32_t number = 0; number < 6; ++number) {
    threads.emplace_back([&, number] {
      std::mt19937 random(number);
      for (int life = 0; life < 4; ++life) {
        const auto store = served.connect(all[number % all.size()]);
        if (store == nullptr) continue;
        for (int round = 0; round < 25; ++round) {
          const uint32_t first = random() % 60;
          const uint64_t bytes = 1 + random() % (random() % 3 == 0 ? 3 * kPart : 20'000);
          Batch batch(first, {bytes, bytes, bytes});
          if (random() % 2 == 0) {
            store->put(batch.request(1, false), batch.sources, soon());
            continue;
          }
          const auto leases = store->lookup(batch.keys, 0, true);
          std::vector<std::vector<uint8_t>> got;
          std::vector<BlockMemory> targets;
          for (const auto& item : leases->items) {
            got.emplace_back(item->length);
            targets.emplace_back(reinterpret_cast<uintptr_t>(got.back().data()), item->length);
          }
          if (random() % 4 == 0) store->make_view(*leases);
          const auto outcome = store->read(*leases, 0, targets, {}, soon());
          for (size_t i = 0; i < got.size(); ++i) {
            if (outcome.statuses[i] != Status::kOk) continue;
            ++hits;
            if (got[i] != payload(first + static_cast<uint32_t>(i), 1, got[i].size())) ++wrong;
          }
          if (random() % 8 != 0) store->release(*leases);
        }
      }
    });
  }
  for (auto& thread : threads) thread.join();
  CHECK(hits > 0);
  CHECK(wrong == 0);
  served.server.reset();
  CHECK(served.node->num_granted() == 0);
  CHECK(served.node->blocks().table.num_leased() == 0);
  CHECK(served.node->audit() == "");
}

}  // namespace kvstore
