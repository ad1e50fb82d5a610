// Tests the master without sockets: membership, who may report, and when the index is complete.
#include <doctest/doctest.h>

#include "master/service.h"
#include "wire/wire_cluster.h"

using namespace kvstore;

namespace {

constexpr Nanos kLater = 2 * kDefaultTiming.master.settling;

template <class Message>
Outcome serve(Service& service, const Message& message) {
  const std::vector<uint8_t> body = wire::encode(message);
  wire::FrameHeader header;
  header.type = Message::kType;
  header.body_bytes = static_cast<uint32_t>(body.size());
  return service.serve(header, body, kLater);
}

template <class Answer>
Answer heard(const std::optional<Reply>& reply) {
  REQUIRE(reply);
  REQUIRE(reply->type == Answer::kType);
  return *wire::decode<Answer>(reply->body, 1);
}

wire::Report everything(uint32_t node, uint8_t key) {
  wire::Report report;
  report.node = node;
  for (uint32_t stripe = 0; stripe < kStripes; ++stripe)
    report.stripes.push_back({stripe, true, true, {}, {}});
  BlockKey held;
  held.bytes.fill(key);
  report.stripes.front().keys = {held};
  report.stripes.front().held = {1};
  return report;
}

using Applied = IndexFeed::Applied;
constexpr Nanos kSecond = 1'000 * kMillisecond;
constexpr uint64_t kGiB = uint64_t{1} << 30;

Applied take(Master& master, NodeNumber node, const StripeDelta& delta) {
  return master.on_stripes(node, {&delta, 1});
}

NodeNumber join(Master& master, uint64_t epoch, const std::string& host, uint64_t capacity = kGiB,
                Nanos now = 0, int port = 1) {
  return master
      .join({{0, epoch, host + ":" + std::to_string(port), host, capacity, false, {}}}, now)
      .value()
      .reply.node;
}

std::vector<NodeNumber> numbers(const Master& master) {
  std::vector<NodeNumber> all;
  for (const MemberStatus& member : master.members(0)) all.push_back(member.node.number);
  return all;
}

BlockKey key_number(uint32_t number) {
  BlockKey key;
  memcpy(key.bytes.data(), &number, sizeof number);
  return key;
}

}  // namespace

TEST_CASE("a node that comes back under its epoch is the same") {
  Master master(1, {}, 0);
  const NodeNumber node = join(master, 100, "a");
  for (Nanos now = 0; now <= 3 * kSecond + kSecond / 2; now += kSecond / 2)
    CHECK(master.tick(now).empty());
  CHECK(master.members(0).at(0).node.suspect);
  CHECK(join(master, 100, "a", kGiB, 4 * kSecond) == node);
  CHECK(!master.members(0).at(0).node.suspect);
}

TEST_CASE("a lookup tells silent nodes from others while the members are locked") {
  const Index index(0);
  const Tenancy tenancy;
  Members members({}, [](Member&, Members::Event) {});
  const auto lock = members.lock();
  const NodeNumber heard = members.add({0, 1, "a:1", "a", kGiB, false, {}}, 0).node.number;
  const NodeNumber silent = members.add({0, 2, "b:1", "b", kGiB, true, {}}, 0).node.number;
  const Namespaces namespaces;
  const ClusterHoldings holdings(index, tenancy, namespaces, members);
  CHECK(holdings.are_silent(std::array{silent, silent + 1}));
  CHECK_FALSE(holdings.are_silent(std::array{silent, heard}));
}

TEST_CASE("another epoch at an address ends the one before") {
  Master master(1, {}, 0);
  const NodeNumber first = join(master, 100, "a"), second = join(master, 101, "b");
  const NodeNumber reborn = join(master, 7, "a", 3 * kGiB);
  CHECK(numbers(master) == std::vector{second, reborn});
  CHECK(reborn != first);
  CHECK(master.members(0).at(1).node.capacity_bytes == 3 * kGiB);
  CHECK(!master.on_counts(first, {}, kSecond));
  CHECK(master.on_counts(second, {5, 6}, kSecond));
  CHECK(master.members(0).at(0).node.counts.blocks == 6);
}

TEST_CASE("silence makes a node suspect, and only long silence strikes it off") {
  Master master(1, {2 * kSecond, 5 * kSecond, 5 * kSecond}, 0);
  const NodeNumber node = join(master, 1, "a"), other = join(master, 2, "b");
  std::vector<NodeNumber> gone;
  for (Nanos step = 1; step < 15; ++step) {
    master.on_counts(other, {}, step * kSecond / 2);
    const uint64_t changes = master.member_changes();
    for (const wire::ClusterNode& each : master.tick(step * kSecond / 2))
      gone.push_back(each.number);
    CHECK(master.member_changes() == changes + (step == 5 || step == 11 ? 1 : 0));
  }
  CHECK(gone == std::vector{node});
  CHECK(numbers(master) == std::vector{other});
}

TEST_CASE("a master that has slept blames no node") {
  Master master(1, {}, 0);
  join(master, 1, "a");
  CHECK(master.tick(kSecond).empty());
  CHECK(master.tick(10'000 * kSecond).empty());
  CHECK(!master.members(0).at(0).node.suspect);
}

TEST_CASE("chains go by capacity, and stay when a node joins") {
  constexpr uint32_t kChains = 4000;
  Master master(1, {}, 0);
  std::map<NodeNumber, double> shares{{join(master, 100, "a"), 0.25},
                                      {join(master, 101, "b"), 0.25},
                                      {join(master, 102, "c", 2 * kGiB), 0.5}};
  std::vector<NodeNumber> before;
  for (uint32_t chain = 0; chain < kChains; ++chain)
    shares[before.emplace_back(master.place(key_number(chain), 1, "", 0).at(0))] -= 1.0 / kChains;
  for (const auto& [node, error] : shares) CHECK(std::abs(error) < 0.03);
  const NodeNumber fresh = join(master, 999, "new", 4 * kGiB);
  double moved = 0;
  for (uint32_t chain = 0; chain < kChains; ++chain) {
    const NodeNumber node = master.place(key_number(chain), 1, "", 0).at(0);
    REQUIRE((node == before[chain] || node == fresh));
    moved += node == fresh ? 1.0 / kChains : 0;
  }
  CHECK(std::abs(moved - 0.5) < 0.03);
}

TEST_CASE("replicas stand on different hosts, the caller's first, and on no suspect") {
  Master master(1, {kSecond}, 0);
  const NodeNumber one = join(master, 1, "a"), two = join(master, 2, "a", kGiB, 0, 2),
                   apart = join(master, 3, "b");
  for (uint32_t chain = 0; chain < 200; ++chain) {
    CHECK(std::ranges::count(master.place(key_number(chain), 2, "", 0), apart) == 1);
    CHECK(master.place(key_number(chain), 9, "", 0).size() == 3);
    CHECK(master.place(key_number(chain), 1, "b", 0) == std::vector{apart});
  }
  for (const NodeNumber node : {one, two}) master.on_counts(node, {}, kSecond);
  master.tick(kSecond + kSecond / 5);
  CHECK(std::ranges::count(master.place(key_number(0), 3, "b", 0), apart) == 0);
}

TEST_CASE("a late report on a connection that the node has left changes nothing") {
  const auto master = std::make_shared<Master>(1, SilenceLimits{}, 0);
  const auto left = serve_master(master)("", {}, false),
             current = serve_master(master)("", {}, false);
  const wire::Join joining{{0, 7, "a:1", "a", 1, false, {}}};
  const uint32_t node = heard<wire::Joined>(serve(*left, joining).reply).node;
  CHECK(heard<wire::Joined>(serve(*current, joining).reply).node == node);
  CHECK(heard<wire::Reported>(serve(*current, everything(node, 1)).reply).known);
  CHECK(!heard<wire::Reported>(serve(*left, everything(node, 2)).reply).known);
  CHECK(master->index.locate(everything(node, 1).stripes.front().keys, true).size() == 1);
}

TEST_CASE("a node reports for itself alone, and its answers count once all have told everything") {
  const auto master = std::make_shared<Master>(1, SilenceLimits{}, 0);
  const OpenService open = serve_master(master);
  const auto node = open("", {}, false), other = open("", {}, false);
  wire::Join join;
  join.self.epoch = 7;
  join.self.address = "127.0.0.1:1";
  join.self.host = "here";
  CHECK(heard<wire::Joined>(serve(*node, join).reply).node == 1);
  CHECK_FALSE(master->settled(kLater));
  CHECK_FALSE(heard<wire::Reported>(serve(*other, everything(1, 1)).reply).known);
  CHECK_FALSE(master->settled(kLater));
  CHECK(heard<wire::Reported>(serve(*node, everything(1, 1)).reply).known);
  CHECK(master->settled(kLater));
  wire::Locate locate;
  locate.keys = {everything(1, 1).stripes.front().keys.front()};
  CHECK(heard<wire::Located>(serve(*other, locate).reply).runs.front().nodes == std::vector{1U});
}

TEST_CASE("a stripe told anew replaces the old one in one step") {
  Master master(1, {}, 0);
  CHECK_FALSE(master.settled(0));  // No node has had time to join yet.
  join(master, 7, "a");
  const uint64_t version = master.map_version(kLater);
  BlockKey first, second;
  first.bytes.fill(1);
  second.bytes.fill(2);
  const auto held = [&](const BlockKey& key) {
    return !master.index.locate({&key, 1}, false).front().nodes.empty();
  };
  CHECK(take(master, 9, {}) == Applied::kUnknownNode);
  CHECK(take(master, 1, {0, false, false, {{first}}}) == Applied::kNeedsResync);
  for (uint32_t stripe = 0; stripe < kStripes; ++stripe)
    CHECK(take(master, 1, {stripe, true, true, {}}) == Applied::kYes);
  CHECK(master.settled(kLater));
  CHECK(master.map_version(kLater) != version);
  take(master, 1, {0, false, false, {{first}}});
  // The stripe's resync has begun, but is not complete.
  take(master, 1, {0, true, false, {{second}}});
  CHECK(held(first));
  take(master, 1, {0, false, true, {}});
  CHECK_FALSE(held(first));
  CHECK(held(second));
  join(master, 8, "b");
  CHECK_FALSE(master.settled(kLater));
  master.on_counts(1, {}, kLater);
  master.tick(kLater);  // The master does not wait for silent nodes.
  CHECK(master.settled(kLater));
  master.forget(1);
  CHECK_FALSE(held(second));
  CHECK(master.settled(kLater));
}

TEST_CASE("one message tells a stripe anew and has deltas of another") {
  Master master(1, {}, 0);
  join(master, 7, "a");
  for (uint32_t stripe = 0; stripe < kStripes; ++stripe) take(master, 1, {stripe, true, true, {}});
  std::array<BlockKey, 2> keys;
  for (uint8_t i = 0; i < keys.size(); ++i) keys[i].bytes.fill(i);
  const std::vector<StripeDelta> deltas{{5, true, true, {{keys[0]}}},
                                        {6, false, false, {{keys[1]}}}};
  const auto held = [&] {
    const auto found = master.index.locate(keys, false);
    return std::array{!found[0].nodes.empty(), !found[1].nodes.empty()};
  };
  REQUIRE(master.on_stripes(1, deltas) == Applied::kYes);
  CHECK(held() == std::array{true, true});
  take(master, 1, {5, true, true, {}});
  CHECK(held() == std::array{false, true});
  take(master, 1, {6, true, true, {}});
  CHECK(held() == std::array{false, false});
}

TEST_CASE("the newest version of a namespace is everybody's") {
  Namespaces namespaces;
  const auto report = [&](NodeNumber node, std::vector<wire::NamespaceVersion> versions) {
    wire::Report message;
    message.node = node;
    message.namespaces = std::move(versions);
    namespaces.on_report(message, [](const std::string&) { return true; });
  };
  const std::string name(32, 'n');
  CHECK(namespaces.list().empty());
  report(1, {{name, 1}});
  report(2, {{name, 4}});  // The namespace was cleared before this master started.
  uint64_t seen = 0;
  REQUIRE(namespaces.changed_since(&seen).size() == 1);
  CHECK(namespaces.changed_since(&seen).empty());
  CHECK(namespaces.list().front().behind == std::vector{1U});
  CHECK(namespaces.clear(name, 0) == 5);
  CHECK(namespaces.clear(name, 9) == 9);  // A client has seen a newer version on some node.
  CHECK(namespaces.changed_since(&seen).front().version == 9);
  report(1, {{name, 9}});
  Member second;
  second.node.number = 2;
  namespaces.forget(second);
  CHECK(namespaces.list().front().behind.empty());
}

TEST_CASE("a follower hears every change, or that it must begin anew") {
  Master master(1, {}, 0);
  join(master, 7, "a");
  const auto follower = master.follow();
  CHECK_FALSE(follower->take());  // A new follower has no snapshot to update yet.
  BlockKey key;
  key.bytes.fill(1);
  take(master, 1, {0, true, true, {{key}}});
  const auto changes = follower->take();
  REQUIRE(changes);
  CHECK(changes->front().events.front().key == key);
  take(master, 1, {0, true, true, {}});  // The node resyncs the stripe without the key.
  CHECK_FALSE(follower->take());
  master.forget(1);
  CHECK(follower->take()->front().gone);
}
