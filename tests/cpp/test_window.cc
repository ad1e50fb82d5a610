// Tests how a transfer is cut into slices, and how the window shares its workers among transfers.
#include <doctest/doctest.h>

#include <future>
#include <latch>
#include <numeric>
#include <random>

#include "connection/connection_pool.h"
#include "transfer/slices.h"
#include "transfer/transfers.h"

namespace kvstore {
namespace {

constexpr uint64_t kMib = 1 << 20;

std::vector<Slice> all_slices(const Slicing& slicing) {
  std::vector<Slice> all;
  for (Slice next = slicing.next(0); next.count > 0; next = slicing.next(0)) all.push_back(next);
  return all;
}

void wait_until(const std::function<bool()>& holds) {
  while (!holds()) std::this_thread::sleep_for(std::chrono::milliseconds(1));
}

}  // namespace

TEST_CASE("slices cover every block once, in order, and within their limit") {
  std::mt19937_64 random(1);
  for (int round = 0; round < 300; ++round) {
    std::vector<uint64_t> lengths(1 + random() % 200);
    const uint64_t longest = uint64_t{64 << 10} << random() % 9;
    for (uint64_t& length : lengths) length = round % 2 == 0 ? longest : random() % longest;
    const Slicing slicing = even_slices(lengths, 1 + random() % 16, kSliceBytesMax);
    size_t end = 0;
    for (const Slice& one :
         slicing.next ? all_slices(slicing) : std::vector{Slice{0, lengths.size()}}) {
      CHECK(std::exchange(end, one.first + one.count) == one.first);
      const auto own = std::span(lengths).subspan(one.first, one.count);
      CHECK((one.count == 1 || std::reduce(own.begin(), own.end()) <= kSliceBytesMax));
    }
    CHECK(end == lengths.size());
  }
}

TEST_CASE("every lane gets as many slices as the others") {
  for (const size_t blocks : {64, 200, 256, 270, 1000}) {
    const Slicing slicing = even_slices(std::vector(blocks, kMib * 5 / 8), 16, UINT64_MAX);
    CHECK(slicing.lanes == 16);
    CHECK(all_slices(slicing).size() % 16 == 0);
  }
  CHECK_FALSE(even_slices(std::vector(3, kMib), 16, UINT64_MAX).next);
}

TEST_CASE("a stalled lane holds up no other slice") {
  Window window;
  std::atomic<int> begun{0}, done{0};
  window.run({4, 100}, [&](size_t) -> uint64_t {
    const int number = begun.fetch_add(1);
    if (number == 0) wait_until([&] { return done.load() == 99; });
    if (number < 100) done.fetch_add(1);
    return number < 100 ? 1 : 0;
  });
  CHECK(done.load() == 100);
}

TEST_CASE("workers leave a long transfer and a save for a short load, and the others go on") {
  for (const Window::Work other : {Window::Work{Window::kLanesMax, uint64_t{1} << 60},
                                   Window::Work{Window::kLanesMax, 1, true}}) {
    Window window;
    std::atomic<bool> ends{false};
    std::atomic<uint64_t> steps{0};
    auto running = std::async(std::launch::async, [&] {
      window.run(other, [&](size_t) -> uint64_t {
        std::this_thread::sleep_for(std::chrono::milliseconds(1));
        steps.fetch_add(1);
        return ends.load() ? 0 : 1;
      });
    });
    wait_until([&] { return steps.load() > 100; });
    // The short load ends only if it gets every worker, and the other transfer still advances.
    std::latch all_lanes(Window::kWorkersMax + 1);
    window.run({Window::kWorkersMax + 1, 1000}, [&](size_t) -> uint64_t {
      all_lanes.arrive_and_wait();
      wait_until([&, before = steps.load()] { return steps.load() > before; });
      return 0;
    });
    ends.store(true);
    running.get();
    CHECK(steps.load() > 100);
  }
}

TEST_CASE("a step's exception ends the transfer, and reaches its caller") {
  Window window;
  CHECK_THROWS_AS(window.run({8, 100},
                             [](size_t lane) -> uint64_t {
                               if (lane == 5) throw std::bad_alloc();
                               return 1;
                             }),
                  std::bad_alloc);
}

TEST_CASE("no slice begins after one has timed out") {
  Window window;
  const Memories blocks(10, BlockMemory(0, kSliceBytesMax));
  const auto fetch = [](size_t first, const Memories& some, const CallLimits&) {
    CHECK(first <= 3);
    return GetOutcome::all(some.size(), first == 3 ? Status::kTimedOut : Status::kOk);
  };
  const GetOutcome got =
      get_in_slices(window, even_slices(lengths_of(blocks), 1, kSliceBytesMax), blocks, {}, fetch);
  CHECK(std::ranges::count(got.statuses, Status::kOk) == 3);
  CHECK(std::ranges::count(got.statuses, Status::kTimedOut) == 7);
}

TEST_CASE("a short load passes long ones, which keep their order") {
  Transfers transfers;
  const auto load = [&](uint64_t bytes, bool lasts) {
    const auto work = [lasts](Transfer& self) {
      wait_until([&] { return !lasts || self.cancelled.load(); });
    };
    return transfers.submit(work, false, Transfers::Kind::kLoad, {}, bytes);
  };
  std::vector<std::shared_ptr<Transfer>> long_ones(8);
  for (auto& one : long_ones) one = load(1000 * kMib, true);
  const auto last = load(1000 * kMib, false);
  CHECK(transfers.wait(*load(kMib, false), monotonic_now() + 30'000 * kMillisecond));
  CHECK_FALSE(last->done.load());
  for (const auto& one : long_ones) transfers.cancel(*one);
  CHECK(transfers.wait(*last, monotonic_now() + 30'000 * kMillisecond));
}

TEST_CASE("a lane that gives its connection back cannot pass a call that waits for one") {
  ConnectionPool pool;
  std::condition_variable changed;
  pool.begin_use();
  pool.begin_use();
  REQUIRE(pool.narrow());
  ConnectionPool::Turn waiting(pool, changed), lane(pool, changed);
  CHECK(!waiting.has_come());
  waiting.queue_up();
  pool.end_use();
  CHECK(waiting.has_come());
  CHECK(!lane.has_come());
  lane.queue_up();
  pool.end_use();
  CHECK(lane.has_come());  // The pool has enough for both, so the lane need not wait.
  waiting.leave();
  pool.begin_use();
  CHECK(lane.has_come());
}

}  // namespace kvstore
