// The stored members, and the removals that they have missed.
#include <doctest/doctest.h>

#include "master/roster.h"

namespace kvstore {
namespace {

const std::string kOurs(kKeyBytes, 'o'), kTheirs(kKeyBytes, 't');

Roster::Record record_of(uint64_t epoch, std::vector<uint64_t> storage = {}) {
  return {{0, epoch, "a:1", "a", 1, false, {}}, wire::Route::kDirect, std::move(storage)};
}

void defer(Roster& roster, const std::string& digest, size_t keys, std::vector<uint64_t> members,
           const std::string& tenant = "") {
  static uint64_t name = 0;
  REQUIRE(roster.defer(tenant, {++name, digest, false, false, std::vector<BlockKey>(keys)},
                       std::move(members)));
}

void sync(Roster& roster, Roster::Stored& stored, bool rewound = false) {
  const Roster::Writes writes = roster.take_writes();
  for (const auto& [key, value] : writes.in_order)
    value ? void(stored[key] = *value) : void(stored.erase(key));
  CHECK(roster.on_read(writes.ticket, stored, rewound).empty());
  roster.tidy();
}

TEST_CASE(
    "a successor with the same disk gets what was missed, from any master, until it has applied "
    "it") {
  Roster::Stored stored;
  Roster first, second;
  for (Roster* const roster : {&first, &second}) roster->await_store();
  first.activate(record_of(1, {10, 11}));
  first.forget(1);
  defer(first, kOurs, 3, first.to_defer_for(kOurs));
  sync(first, stored);

  second.activate(record_of(2, {11}));
  CHECK(!second.is_stored(2));
  sync(second, stored);
  CHECK(second.is_stored(2));
  second.activate(record_of(2, {11}));
  CHECK(second.to_defer_for(kOurs).empty());
  REQUIRE(second.missed_by(2).size() == 1);
  second.on_applied(2, std::array{second.missed_by(2)[0]->name});
  for (int i = 0; i < 2; ++i) sync(second, stored);
  CHECK(stored.size() == 1);
}

TEST_CASE("an overflow costs only the member that has missed the most one namespace") {
  Roster roster;
  for (const uint64_t epoch : {1, 2}) {
    roster.activate(record_of(epoch));
    roster.forget(epoch);
  }
  defer(roster, kTheirs, 5, {1, 2});
  defer(roster, kOurs, 5, {1, 2});
  defer(roster, kOurs, Roster::kMissedKeysMax, {1});
  CHECK(roster.to_defer_for(kOurs) == std::vector<uint64_t>{2});
  CHECK(roster.to_defer_for(kTheirs).size() == 2);
  for (const wire::Missed* const missed : roster.missed_by(1))
    CHECK(missed->all == (missed->digest == kOurs));
  CHECK(roster.missed_by(1).size() == 2);
  CHECK(std::ranges::count(roster.missed_by(2), false, &wire::Missed::all) == 2);
}

TEST_CASE("a tenant with many namespaces costs another tenant nothing") {
  Roster roster;
  roster.activate(record_of(1));
  roster.forget(1);
  defer(roster, kOurs, 64, {1}, "a");
  for (int space = 0; space < 1100; ++space) defer(roster, std::to_string(space), 1, {1}, "b");
  CHECK(roster.to_defer_for(kOurs).size() == 1);
}

TEST_CASE("removals are deferred until the drop of their namespace is stored") {
  Roster::Stored stored;
  Roster roster;
  roster.await_store();
  roster.activate(record_of(1));
  roster.forget(1);
  defer(roster, kOurs, Roster::kMissedKeysMax + 1, {1});
  CHECK(roster.to_defer_for(kOurs).size() == 1);
  sync(roster, stored);
  CHECK(roster.to_defer_for(kOurs).empty());
}

TEST_CASE("the oldest of too many forgotten members go, with what they have missed") {
  Roster roster;
  for (uint64_t epoch = 1000; epoch > 1000 - Roster::kAwayMax - 1; --epoch) {
    roster.activate(record_of(epoch));
    roster.forget(epoch);
    defer(roster, kOurs, 1, {epoch});
    roster.tidy();
  }
  CHECK(roster.records().size() == Roster::kAwayMax);
  CHECK((roster.find(1000) == nullptr && roster.missed_by(1000).empty()));
}

TEST_CASE("a store that has lost its data gets it back, and a damaged entry is named once") {
  Roster::Stored stored;
  Roster roster;
  roster.await_store();
  roster.activate(record_of(1, {10}));
  sync(roster, stored);
  const Roster::Stored before = std::exchange(stored, {});
  sync(roster, stored, true);
  sync(roster, stored);
  CHECK(stored == before);
  stored["members/2"] = "no record";
  stored["a later kind"] = "is ignored";
  CHECK(roster.on_read(0, stored, false) == std::vector<std::string>{"members/2"});
  sync(roster, stored);
  CHECK(roster.records().size() == 1);
}

}  // namespace
}  // namespace kvstore
