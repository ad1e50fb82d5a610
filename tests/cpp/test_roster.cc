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
  roster.defer(tenant, digest, {false, std::vector<BlockKey>(keys), std::move(members)});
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
  CHECK(stored.size() == 2);  // These are the record and the roster's id.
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

TEST_CASE("a tenant's many namespaces are dropped before another's, and in the end everything is") {
  Roster::Stored stored;
  Roster roster;
  roster.await_store();
  roster.activate(record_of(1));
  roster.forget(1);
  defer(roster, kOurs, 640, {1}, "a");
  for (int space = 1000; space < 2100; ++space) {
    defer(roster, kTheirs.substr(4) + std::to_string(space), 256, {1}, "b");
    if (space % 100 == 0) sync(roster, stored);
    if (space == 1200) CHECK(roster.to_defer_for(kOurs).size() == 1);
  }
  CHECK(roster.to_defer_for(kOurs).empty());
  CHECK(roster.take_writes().in_order.empty());
  CHECK(std::ranges::count(roster.missed_by(1), wire::Missed::kEverything, &wire::Missed::digest) ==
        1);
}

TEST_CASE("an absent member is owed five minutes of single removals exactly, in a few entries") {
  Roster roster;
  roster.activate(record_of(1));
  roster.forget(1, true);
  for (int i = 0; i < 30'000; ++i) defer(roster, kOurs, 1, {1});
  size_t keys = 0;
  for (const wire::Missed* const missed : roster.missed_by(1)) keys += missed->keys.size();
  CHECK(keys == 30'000);
  CHECK(roster.missed_by(1).size() < 30);
}

TEST_CASE("unpins cost no write once all pins of their namespace are to end") {
  Roster::Stored stored;
  Roster roster;
  roster.await_store();
  roster.activate(record_of(1));
  roster.forget(1);
  const wire::Defer unpins{true, std::vector<BlockKey>(Roster::kStruckOffKeysMax + 1), {1}};
  roster.defer("", kOurs, unpins);
  sync(roster, stored);
  roster.defer("", kOurs, unpins);
  CHECK(roster.take_writes().in_order.empty());
  CHECK(roster.to_defer_for(kOurs).size() == 1);
}

TEST_CASE("a successor gets a removal that its master had not read at the join") {
  Roster::Stored stored;
  Roster first, second;
  for (Roster* const roster : {&first, &second}) roster->await_store();
  first.activate(record_of(1, {10}));
  for (Roster* const roster : {&first, &second}) sync(*roster, stored);
  defer(first, kOurs, 3, {1});
  sync(first, stored);
  second.activate(record_of(2, {10}));
  second.tidy();
  sync(second, stored);
  CHECK(second.missed_by(2).size() == 1);
}

TEST_CASE("a restored store revives no member that was forgotten or has left") {
  Roster::Stored stored;
  Roster roster;
  roster.await_store();
  for (const uint64_t epoch : {1, 2, 3, 4}) roster.activate(record_of(epoch));
  roster.forget(3, true);
  sync(roster, stored);
  const Roster::Stored snapshot = stored;
  roster.forget(1);
  roster.erase(2);
  roster.forget(3);
  sync(roster, stored);
  sync(roster, stored = snapshot, true);
  sync(roster, stored);
  CHECK(roster.to_defer_for(kOurs) == std::vector<uint64_t>{1, 2, 3});
  CHECK(!roster.is_absent(3));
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
