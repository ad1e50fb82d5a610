// What a master answers, without sockets: who may report, and when its answers are whole.
#include <doctest/doctest.h>

#include "server/requests.h"
#include "wire/wire_cluster.h"

using namespace kvstore;

namespace {

constexpr Nanos kLater = 2 * Timing{}.settling;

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

Directory::Taken take(Directory& directory, NodeNumber node, const StripeNews& news) {
  return directory.take(node, {&news, 1});
}

}  // namespace

TEST_CASE("a node reports for itself alone, and its answers count once all have told everything") {
  const auto directory = std::make_shared<Directory>(1, 0);
  const OpenService open = serve_master(directory);
  const auto node = open("", {}, false), other = open("", {}, false);
  wire::Join join;
  join.self.epoch = 7;
  join.self.address = "127.0.0.1:1";
  join.self.host = "here";
  const Outcome joining = serve(*node, join);
  CHECK_FALSE(joining.again());  // until somebody has decided
  for (auto& [name, member] : directory->take_joining()) {
    member.number = 3;
    directory->admit(member);
    directory->answer(name, 3);
  }
  CHECK(heard<wire::Joined>(joining.again()).node == 3);
  CHECK_FALSE(directory->settled(kLater));
  CHECK_FALSE(heard<wire::Reported>(serve(*other, everything(3, 1)).reply).known);
  CHECK_FALSE(directory->settled(kLater));
  CHECK(heard<wire::Reported>(serve(*node, everything(3, 1)).reply).known);
  CHECK(directory->settled(kLater));
  wire::Locate locate;
  locate.keys = everything(3, 1).stripes.front().keys;
  CHECK(heard<wire::Located>(serve(*other, locate).reply).runs.front().nodes == std::vector{3U});
}

TEST_CASE("a stripe told anew replaces the old one in one step") {
  Directory directory(1, 0);
  CHECK_FALSE(directory.settled(0));  // nobody had time to join
  directory.admit({3, 7, "127.0.0.1:1", "here", 1, false});
  const uint64_t version = directory.version(kLater);
  BlockKey first, second;
  first.bytes.fill(1);
  second.bytes.fill(2);
  const auto held = [&](const BlockKey& key) {
    return !directory.index().locate({&key, 1}, false).front().nodes.empty();
  };
  CHECK(take(directory, 9, {}) == Directory::Taken::kStranger);
  CHECK(take(directory, 3, {0, false, false, {{first}}}) == Directory::Taken::kHalf);
  for (uint32_t stripe = 0; stripe < kStripes; ++stripe)
    CHECK(take(directory, 3, {stripe, true, true, {}}) == Directory::Taken::kYes);
  CHECK(directory.settled(kLater));
  CHECK(directory.version(kLater) != version);
  take(directory, 3, {0, false, false, {{first}}});
  take(directory, 3, {0, true, false, {{second}}});  // more of it is to come
  CHECK(held(first));
  take(directory, 3, {0, false, true, {}});
  CHECK_FALSE(held(first));
  CHECK(held(second));
  directory.admit({4, 8, "127.0.0.1:2", "here", 1, false});
  CHECK_FALSE(directory.settled(kLater));
  directory.admit({4, 8, "127.0.0.1:2", "here", 1, true});  // nobody waits for the silent
  CHECK(directory.settled(kLater));
  directory.forget(3);
  CHECK_FALSE(held(second));
  CHECK(directory.settled(kLater));
}

TEST_CASE("one message tells a stripe anew and has news of another") {
  Directory directory(1, 0);
  directory.admit({3, 7, "127.0.0.1:1", "here", 1, false});
  for (uint32_t stripe = 0; stripe < kStripes; ++stripe)
    take(directory, 3, {stripe, true, true, {}});
  std::array<BlockKey, 2> keys;
  for (uint8_t i = 0; i < keys.size(); ++i) keys[i].bytes.fill(i);
  const std::vector<StripeNews> news{{5, true, true, {{keys[0]}}}, {6, false, false, {{keys[1]}}}};
  const auto held = [&] {
    const auto found = directory.index().locate(keys, false);
    return std::array{!found[0].nodes.empty(), !found[1].nodes.empty()};
  };
  REQUIRE(directory.take(3, news) == Directory::Taken::kYes);
  CHECK(held() == std::array{true, true});
  take(directory, 3, {5, true, true, {}});
  CHECK(held() == std::array{false, true});
  take(directory, 3, {6, true, true, {}});
  CHECK(held() == std::array{false, false});
}

TEST_CASE("the newest version of a namespace is everybody's") {
  Namespaces namespaces;
  const std::string name(32, 'n');
  CHECK(namespaces.list().empty());
  namespaces.hear(1, {{name, 1}});
  namespaces.hear(2, {{name, 4}});  // cleared before this master started
  uint64_t seen = 0;
  REQUIRE(namespaces.news(&seen).size() == 1);
  CHECK(namespaces.news(&seen).empty());
  CHECK(namespaces.list().front().behind == std::vector{1U});
  CHECK(namespaces.clear(name, 0) == 5);
  CHECK(namespaces.clear(name, 9) == 9);  // a client has met a node that was further
  CHECK(namespaces.news(&seen).front().version == 9);
  namespaces.hear(1, {{name, 9}});
  namespaces.forget(2);
  CHECK(namespaces.list().front().behind.empty());
}

TEST_CASE("a follower hears every change, or that it must begin anew") {
  Directory directory(1, 0);
  directory.admit({3, 7, "127.0.0.1:1", "here", 1, false});
  const auto follower = directory.follow();
  CHECK_FALSE(follower->take());  // it knows nothing yet
  BlockKey key;
  key.bytes.fill(1);
  take(directory, 3, {0, true, true, {{key}}});
  const auto changes = follower->take();
  REQUIRE(changes);
  CHECK(changes->front().events.front().key == key);
  take(directory, 3, {0, true, true, {}});  // told whole again: without it
  CHECK_FALSE(follower->take());
  directory.forget(3);
  CHECK(follower->take()->front().gone);
}
