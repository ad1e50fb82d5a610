// Tests the pool that holds the entries of the SSD tier's index.
#include <doctest/doctest.h>

#include <set>
#include <unordered_map>

#include "memory/small_object_pool.h"

namespace kvstore {

TEST_CASE("a map that is cleared and refilled reuses the slots of its pool") {
  constexpr size_t kEntries = 1000;
  SmallObjectPool<32> pool;
  std::pmr::unordered_map<size_t, size_t> map(&pool);
  std::set<const size_t*> slots;
  for (size_t round = 0; round < 3; ++round, map.clear()) {
    for (size_t key = 0; key < kEntries; ++key) map[key] = key + round;
    for (size_t key = 0; key < kEntries; ++key) {
      REQUIRE(map.at(key) == key + round);
      slots.insert(&map.at(key));
    }
  }
  CHECK(slots.size() == kEntries);
}

}  // namespace kvstore
