// Tests the curve of hit ratios when its thread falls behind. tests/cluster/test_plan.py compares
// the curve with real clusters.
#include <doctest/doctest.h>

#include <chrono>
#include <latch>
#include <thread>

#include "core.h"
#include "hit_stats/curve.h"

namespace kvstore {
namespace {

// LateHoldings is a store of one block. It makes the curve's thread wait until `ready` opens.
struct LateHoldings : Holdings {
  Size size() const override {
    ready.wait();
    return {.dram_bytes = 1 << 20, .used_bytes = 1 << 10, .blocks = 1};
  }
  bool holds(const BlockKey&, uint64_t) const override { return true; }
  size_t count_on_disk(std::span<const BlockKey>, uint64_t) const override { return 0; }
  std::latch ready{1};
};

}  // namespace

TEST_CASE("the curve counts the lookups that find its queue full") {
  LateHoldings holdings;
  EvictionRecords records(monotonic_now());
  Curve curve(holdings, records, false);
  const std::vector<BlockKey> keys(wire::kSamplesMax / 4, key_of(1));
  for (int lookup = 0; lookup < 8; ++lookup) curve.add(keys, 0, 0, monotonic_now());
  holdings.ready.count_down();
  const uint64_t asked = 8 * keys.size(), decayed = asked - asked / 100;
  for (int step = 0; step < 6000 && curve.read().blocks < decayed; ++step)
    std::this_thread::sleep_for(std::chrono::milliseconds(10));
  CHECK(curve.read().blocks >= decayed);
  CHECK(curve.read().blocks <= asked);
}

}  // namespace kvstore
