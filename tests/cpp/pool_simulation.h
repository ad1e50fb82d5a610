// A cluster without sockets, threads or a clock: real tables, a real master's service, and a seed
// that decides when each message and each step of a copy happens.
#pragma once

#include <deque>
#include <optional>
#include <set>

#include "core.h"
#include "member/survey.h"
#include "server/requests.h"

namespace kvstore {

class PoolSimulation {
 public:
  static constexpr Nanos kSecond = 1'000 * kMillisecond, kStep = 100 * kMillisecond;
  static constexpr uint64_t kLength = 16 << 10;
  static constexpr uint32_t kSlots = kFrameBytes / kLength;  // of a node

  // A copy between its order and its commit.
  struct Copy {
    wire::Order order;
    Nanos asked_at = 0;
    std::optional<std::vector<std::pair<wire::CopiedBlock, std::vector<uint8_t>>>> pulled{};
    bool failed = false;
  };
  struct Host {
    Host(NodeNumber of, Nanos now) : number(of), core(1, options(of, now)) {}
    static CoreOptions options(uint64_t seed, Nanos now) {
      CoreOptions options{seed};
      options.clock_start = now;
      return options;
    }
    const NodeNumber number;
    Core core;
    std::unique_ptr<Service> master;  // It is null while the node is not joined.
    bool alive = true, suspect = false;
    Nanos heard = 0, cut_from_master = 0, cut_from_nodes = 0;  // The last two say until when.
    uint32_t drain = 0;
    uint64_t namespaces_told = 0, news_seen = 0;
    wire::CopyPlan plan;
    Survey survey;
    std::deque<Copy> copies;
    std::vector<wire::OrderDone> done;
  };

  PoolSimulation(uint64_t seed, size_t nodes) : random(seed) {
    while (hosts.size() < nodes) add();
  }

  Host& add() { return hosts.emplace_back(static_cast<NodeNumber>(hosts.size() + 1), now); }
  std::vector<Host*> alive() {
    std::vector<Host*> some;
    for (Host& host : hosts) {
      if (host.alive) some.push_back(&host);
    }
    return some;
  }
  size_t replicas(uint32_t block) {
    return static_cast<size_t>(std::ranges::count_if(alive(), [&](const Host* host) {
      return host->core.blocks.table.holds(key_of(block), host->core.space);
    }));
  }
  void put(Host& host, uint32_t block, uint32_t attempt, uint8_t wanted) {
    put_block(host.core, block, kLength, attempt, host.core.blocks.clock.next(now));
    host.core.blocks.replicas.want(key_of(block), host.core.space, wanted);
  }
  void restart_master() {
    directory = std::make_shared<Directory>(random(), now);
    for (Host& host : hosts) host.master.reset();
    admitted_.clear();
  }

  void step() {
    now += kStep;
    for (Host& host : hosts) {
      host.suspect = now - host.heard > 3 * kSecond;
      if (admitted_.contains(host.number)) admit(host);
      if (!host.alive) continue;
      if (now < host.cut_from_master) host.master.reset();
      if (now >= host.cut_from_master && random() % 4 != 0) report(host);
      if (!host.copies.empty() && random() % 2 == 0) copy(host);
    }
    directory->planner().tick(now);
  }
  void run(Nanos time) {
    for (const Nanos end = now + time; now < end;) step();
  }

  std::mt19937_64 random;
  Nanos now = kSecond;
  std::shared_ptr<Directory> directory = std::make_shared<Directory>(1, now);
  std::deque<Host> hosts;
  uint64_t ordered = 0;           // keys
  std::vector<uint32_t> arrived;  // the blocks that were copied, in order

 private:
  void admit(const Host& host) {
    const std::string name = "host" + std::to_string(host.number);
    directory->admit({host.number, host.number, name + ":1", name, kFrameBytes, host.suspect}, now);
    admitted_.insert(host.number);
  }

  template <class Message>
  Outcome send(Host& host, const Message& message) {
    wire::FrameHeader header;
    header.type = Message::kType;
    header.version = 2;
    return host.master->serve(header, wire::encode(message, 2), now);
  }

  void join(Host& host) {
    host.master = serve_master(directory)("", {}, false);
    const Outcome joining =
        send(host, wire::Join{{0, host.number, "host:1", "host", 0, false, {}}});
    host.suspect = false;
    admit(host);
    directory->answer(directory->take_joining().at(0).name, host.number);
    REQUIRE(joining.again());
    host.core.blocks.change_log.resync();
    host.namespaces_told = host.news_seen = 0;
    host.plan = {};
    host.survey = {};
    host.copies.clear();
    host.done.clear();
  }

  void report(Host& host) {
    if (host.master == nullptr) join(host);
    Blocks& blocks = host.core.blocks;
    wire::Report message;
    message.node = host.number;
    message.news_seen = host.news_seen;
    message.state.load = blocks.load(now);
    message.copies.drain = host.drain;
    message.copies.done = std::exchange(host.done, {});
    if (host.plan.survey != host.survey.number()) {
      const auto scope = host.drain != 0 ? Replicas::Scope::kAll : Replicas::Scope::kReplicated;
      host.survey = Survey(host.plan.survey, blocks.replicas.offers(scope, now), now);
    }
    host.survey.offer(host.plan, now, &message.copies);
    for (const auto& [stripe, whole, events, departures] : blocks.take_changes(0)) {
      if (!whole && events.empty()) continue;
      wire::StripeReport& told = message.stripes.emplace_back(stripe, whole, whole);
      for (const BlockEvent& event : events) {
        told.keys.push_back(event.key);
        told.held.push_back(static_cast<uint8_t>(event.tier));
      }
    }
    for (const Namespace* const space : blocks.namespaces.all_if_changed(&host.namespaces_told))
      message.namespaces.push_back({space->digest, space->version.load()});
    Reply reply = send(host, message).reply.value();
    reply.body.insert(reply.body.end(), reply.wire2.begin(), reply.wire2.end());
    wire::Reported answer = wire::decode<wire::Reported>(reply.body, 2).value();
    REQUIRE(answer.known);
    host.heard = now;
    host.news_seen = answer.news_seen;
    for (const auto& each : answer.namespaces) blocks.table.clear(host.core.space, each.version);
    host.plan = std::move(answer.copies);
    for (wire::Order& order : std::exchange(host.plan.orders, {})) {
      ordered += order.keys.size();
      host.copies.push_back({std::move(order)});
    }
  }

  // One of a copy's three steps: it is asked for, the source answers, and it is committed.
  void copy(Host& host) {
    Copy& copy = host.copies.front();
    Blocks& blocks = host.core.blocks;
    Host& source = hosts.at(copy.order.epoch - 1);
    wire::OrderDone done{copy.order.id, 0, copy.failed};
    if (copy.asked_at == 0) {
      copy.asked_at = now;
      const auto removed = [&](const BlockKey& key) { return blocks.replicas.refuses(key, now); };
      copy.failed = std::erase_if(copy.order.keys, removed) > 0;
      return;
    }
    if (copy.pulled) {
      for (const auto& [about, bytes] : *copy.pulled) {
        const auto taken = blocks.replicas.reserve(about, copy.asked_at);
        if (!taken) continue;
        std::ranges::copy(bytes, host.core.segment->data() + taken->extents[0].offset);
        const Status status = blocks.replicas.commit(about, taken->slot, false, copy.asked_at);
        done.failed |= status == Status::kMiss;
        if (status != Status::kOk) continue;
        ++done.copied;
        arrived.push_back(number_of(about.key));
      }
    } else if (source.alive && now >= std::max(source.cut_from_nodes, host.cut_from_nodes)) {
      std::vector<LentBlock> lent;
      for (const BlockKey& key : copy.order.keys) source.core.blocks.replicas.lend(key, now, &lent);
      auto& pulled = copy.pulled.emplace();
      for (const LentBlock& block : lent) {
        const uint8_t* const bytes = source.core.segment->data() + block.extents[0].offset;
        pulled.emplace_back(block.about, std::vector(bytes, bytes + block.about.length));
        source.core.blocks.replicas.end_loan(block);
      }
      return;
    } else {
      done.failed = true;
    }
    host.done.push_back(done);
    host.copies.pop_front();
  }

  std::set<NodeNumber> admitted_;
};

}  // namespace kvstore
