// Tests that eviction follows last-access times regardless of call order, and compares random runs
// with a sorted map.
#include "policy/policy.h"

#include <doctest/doctest.h>

#include <algorithm>
#include <map>
#include <numeric>
#include <random>
#include <set>

#include "core.h"
#include "node/own_planner.h"
#include "policy/policy_cache.h"

using namespace kvstore;

namespace {

constexpr SizeClass kClass = 7;

struct LruPolicy {
  void insert(uint32_t id, SizeClass size_class, Stamp stamp) {
    policy.insert(id, size_class, stamp, id, false);
  }
  void touch(uint32_t id, SizeClass size_class, Stamp stamp) {
    policy.touch(id, size_class, stamp, true);
  }
  void erase(uint32_t id, SizeClass size_class) { policy.erase(id, size_class); }
  std::optional<uint32_t> victim(SizeClass size_class) const {
    return policy.victim(size_class, 0);
  }
  Stamp oldest(SizeClass size_class) const { return policy.oldest(size_class, 0); }
  Stamp stamp_of(uint32_t id) const { return policy.stamp_of(id); }
  size_t size() const { return policy.size(); }
  std::string audit() const { return policy.audit(); }

  PolicyRule rule{PolicyKind::kLru};
  Policy policy{rule};
};

// Evicts all blocks of a size class, and returns their ids from oldest to newest.
std::vector<uint32_t> drain(LruPolicy& policy, SizeClass size_class = kClass) {
  std::vector<uint32_t> order;
  while (const auto id = policy.victim(size_class)) {
    REQUIRE(policy.oldest(size_class) == policy.stamp_of(*id));
    policy.erase(*id, size_class);
    order.push_back(*id);
  }
  REQUIRE(policy.oldest(size_class) == kNoStamp);
  return order;
}

TEST_CASE("a later batch is newer, and a head is newer than its tail") {
  CHECK(make_stamp(2, 65535) > make_stamp(1, 0));
  CHECK(make_stamp(5, 0) > make_stamp(5, 1));
  CHECK(make_stamp(uint64_t{1} << 40, 3) < kNoStamp);
}

TEST_CASE("the order of eviction is by stamp under any order of insertion") {
  std::vector<uint32_t> ids(7);
  std::iota(ids.begin(), ids.end(), 0U);
  const std::vector<uint32_t> sorted = ids;
  do {
    LruPolicy policy;
    for (const uint32_t id : ids) policy.insert(id, kClass, 10 + id);
    REQUIRE(policy.size() == ids.size());
    REQUIRE(policy.audit() == "");
    REQUIRE(drain(policy) == sorted);
  } while (std::ranges::next_permutation(ids).found);
}

TEST_CASE("chains that arrive side by side are ordered by batch, then from tail to head") {
  LruPolicy policy;
  constexpr uint32_t kDepth = 50;
  // Three batches are inserted interleaved. Each id encodes its batch and depth.
  for (uint32_t depth = 0; depth < kDepth; ++depth) {
    for (const uint32_t batch : {2U, 0U, 1U}) {
      policy.insert(batch * kDepth + depth, kClass, make_stamp(batch + 1, depth));
    }
  }
  REQUIRE(policy.audit() == "");
  std::vector<uint32_t> wanted;
  for (uint32_t batch = 0; batch < 3; ++batch) {
    for (uint32_t depth = kDepth; depth-- > 0;) wanted.push_back(batch * kDepth + depth);
  }
  CHECK(drain(policy) == wanted);
}

TEST_CASE("a touch with an older stamp changes nothing") {
  LruPolicy policy;
  for (uint32_t id = 0; id < 3; ++id) policy.insert(id, kClass, 10 * (id + 1));
  policy.touch(2, kClass, 5);
  policy.touch(0, kClass, 25);
  CHECK(policy.stamp_of(2) == 30);
  CHECK(policy.stamp_of(0) == 25);
  CHECK(drain(policy) == std::vector<uint32_t>{1, 0, 2});
  CHECK(policy.size() == 0);
}

TEST_CASE("classes are ordered apart") {
  LruPolicy policy;
  policy.insert(1, 3, 100);
  policy.insert(2, kLargeClass, 50);
  policy.insert(3, 3, 70);
  CHECK(policy.oldest(3) == 70);
  CHECK(policy.oldest(kLargeClass) == 50);
  CHECK(policy.oldest(4) == kNoStamp);
  CHECK_FALSE(policy.victim(4).has_value());
  CHECK(drain(policy, 3) == std::vector<uint32_t>{3, 1});
  CHECK(policy.size() == 1);
}

TEST_CASE("lru agrees with a sorted map") {
  for (uint64_t seed = 1; seed <= 20; ++seed) {
    CAPTURE(seed);
    std::mt19937_64 random(seed);
    LruPolicy policy;
    std::map<uint32_t, std::pair<SizeClass, Stamp>> held;
    std::set<std::pair<Stamp, uint32_t>> ordered[2];  // Each size class has its own order.
    uint64_t batch = 1;
    for (int step = 0; step < 3000; ++step) {
      const auto id = static_cast<uint32_t>(random() % 60);
      // Access times arrive out of order, as with concurrent batches and long-held leases.
      batch += random() % 3 == 0 ? 1 : 0;
      const uint64_t back = random() % 10 == 0 ? random() % 40 : random() % 3;
      const Stamp stamp = make_stamp(batch - std::min(batch, back), random() % 5);
      const auto at = held.find(id);
      if (at == held.end()) {
        const auto size_class = static_cast<SizeClass>(random() % 2);
        policy.insert(id, size_class, stamp);
        held[id] = {size_class, stamp};
        ordered[size_class].insert({stamp, id});
      } else if (random() % 3 == 0) {
        policy.erase(id, at->second.first);
        ordered[at->second.first].erase({at->second.second, id});
        held.erase(at);
      } else {
        policy.touch(id, at->second.first, stamp);
        if (stamp > at->second.second) {
          ordered[at->second.first].erase({at->second.second, id});
          ordered[at->second.first].insert({stamp, id});
          at->second.second = stamp;
        }
      }
      REQUIRE(policy.size() == held.size());
      for (const SizeClass size_class : {SizeClass{0}, SizeClass{1}}) {
        const bool empty = ordered[size_class].empty();
        REQUIRE(policy.oldest(size_class) ==
                (empty ? kNoStamp : ordered[size_class].begin()->first));
        const auto victim = policy.victim(size_class);
        REQUIRE(victim.has_value() == !empty);
        if (victim) REQUIRE(held.at(*victim).second == policy.oldest(size_class));
      }
      if (step % 50 == 0) REQUIRE(policy.audit() == "");
    }
    for (const SizeClass size_class : {SizeClass{0}, SizeClass{1}}) {
      Stamp last = 0;
      for (const uint32_t id : drain(policy, size_class)) {
        REQUIRE(held.at(id).second >= last);
        last = held.at(id).second;
      }
    }
    CHECK(policy.size() == 0);
  }
}

// ---- every policy ------------------------------------------------------------------------------

// Generates chats that share a few system prompts. Older chats are less likely to continue.
class Chats {
 public:
  const std::vector<uint32_t>& next() {
    if (chats_.size() < 5 || random_() % 3 == 0) {
      chats_.emplace_back(kShared);
      std::iota(chats_.back().begin(), chats_.back().end(), 1 + random_() % 5 * kShared);
    }
    const size_t back = std::min<size_t>(random_() % 40 * (random_() % 10), chats_.size() - 1);
    std::vector<uint32_t>& chat = chats_[chats_.size() - 1 - back];
    if (chat.size() > kLongest - 9) chat.resize(kShared);
    for (uint64_t i = random_() % 9; i > 0; --i) chat.push_back(next_++);
    return chat;
  }
  static constexpr size_t kLongest = 100;

 private:
  static constexpr size_t kShared = 12;
  std::mt19937_64 random_{5};
  std::vector<std::vector<uint32_t>> chats_;
  uint32_t next_ = 1000;
};

TEST_CASE("a table evicts as the cache of studies does, by every policy") {
  constexpr uint64_t kBytes = 4096;
  constexpr uint32_t kFrames = 2;
  const uint64_t slots = slots_in(kFrames, shape_of(kBytes));
  const uint64_t capacity = slots - Chats::kLongest;
  for (size_t kind = 0; kind < std::size(kPolicies); ++kind) {
    CAPTURE(kPolicies[kind]);
    const auto policy = static_cast<PolicyKind>(kind);
    Core core(kFrames, {7, Chats::kLongest, true, policy});
    Session session(core.blocks, core.space, core.limits);
    OwnPlanner planner(core.blocks, core.segment->bytes());
    PolicyCache cache(policy, capacity);
    Chats chats;
    size_t hits = 0, hits_of_cache = 0;
    size_t used = 0;
    while (used < 100'000) {
      const std::vector<uint32_t>& chat = chats.next();
      const Nanos now = static_cast<Nanos>(used) * kMillisecond;
      std::vector<BlockKey> keys;
      for (const uint32_t block : chat) keys.push_back(key_of(block));
      const auto missing = std::ranges::find_if(
          keys, [&](const BlockKey& key) { return !core.blocks.table.holds(key, core.space); });
      const auto held = static_cast<size_t>(missing - keys.begin());
      planner.add({keys}, now);
      planner.before_put(now);
      if (held > 0) session.release(*session.lookup(std::span(keys).first(held), 0, true, now));
      const std::vector<uint64_t> lengths(keys.size() - held, kBytes);
      const auto put =
          session.reserve({keys, held, lengths, {}, core.space.version.load(), true}, now);
      for (auto& item : put->items) std::ranges::fill(item.parts, 1);
      REQUIRE(session.commit(put->id, put->items.size(), Status::kCancelled));
      REQUIRE(core.blocks.evictor.refill_reserves());

      const auto wanted = cache.use(std::vector<uint64_t>(chat.begin(), chat.end()), used * 1000);
      used += keys.size();
      hits += held;
      hits_of_cache += wanted.hits;
      // The node's entries and clock differ from the model's, so for the adaptive policy only the
      // total hit counts are compared.
      if (policy == PolicyKind::kAdaptive) continue;
      REQUIRE(wanted.hits == held);
      std::vector<uint64_t> evicted;
      for (const BlockKey& key : core.blocks.change_log.take_evicted())
        evicted.push_back(number_of(key));
      REQUIRE(evicted == wanted.evicted);
    }
    CHECK(hits > hits_of_cache - hits_of_cache / 20);
    CHECK(hits < hits_of_cache + hits_of_cache / 20);
    CHECK(hits > used / 4);
    CHECK(hits < used);
    CHECK(core.blocks.audit(0, 0) == "");
  }
}

TEST_CASE("what comes back soon after it went outlives what came once") {
  PolicyCache cache(PolicyKind::kTwoQueues, 4);
  const auto use = [&](uint64_t name) { return cache.use(std::vector{name}).hits > 0; };
  for (uint64_t name = 1; name <= 5; ++name) use(name);
  CHECK_FALSE(use(1));  // Block 1 has just been evicted.
  for (uint64_t name = 10; name < 100; ++name) use(name);
  CHECK(use(1));
}

}  // namespace

TEST_CASE("a grace ends by time or by later puts, but not that of the latest put") {
  constexpr uint64_t kOneSecond = 1'000'000;
  using Ended = std::vector<EntryRef>;
  Grace grace(3200);
  const auto put = [&](EntryRef entry, uint64_t size, uint64_t seconds) {
    Ended ended;
    grace.hold(grace.next(), entry);
    grace.commit(size, seconds * kOneSecond, [&](EntryRef one, uint64_t) { ended.push_back(one); });
    return ended;
  };
  CHECK(put(1, 500, 0).empty());
  CHECK(put(2, 99, 2).empty());
  CHECK(put(3, 1, 2) == Ended{1});
  CHECK(put(4, 1, 4).empty());
  CHECK(put(5, 0, 5) == Ended{2, 3});
  CHECK(put(6, 0, 100) == Ended{5});
  CHECK(put(7, 1, 100) == Ended{4});
}
