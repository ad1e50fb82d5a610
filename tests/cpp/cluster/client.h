// Simulates a client of one namespace. The production classes decide on puts, long prefixes, pins,
// removals and upserts, and this file replaces their socket I/O. All calls must run on a fiber.
#pragma once

#include "cluster/chain_map.h"
#include "cluster/cluster.h"
#include "cluster_client/put_placement.h"
#include "cluster_client/removal.h"
#include "cluster_client/upsert.h"
#include "node_client/pin_ledger.h"

namespace kvstore::sim {

// Reach is the outcome of a call that must reach all nodes, such as a removal.
struct Reach {
  bool done = false;
  std::set<size_t> applied{};  // These hosts applied the operation.
  std::set<size_t> unknown{};  // The master could not have known of these hosts.
  bool was_pinned = false;
  std::string error{};
  std::optional<uint64_t> applied_at{};  // See Removal::applied_at().
};

class Client : public Process {
 public:
  Client(Cluster& cluster, const std::string& name, uint8_t replicas)
      : Process{cluster.num_hosts++},
        cluster_(cluster),
        record_(record_of(name)),
        replicas_(replicas),
        master_(cluster.network, host, wire::kVersionMax, record_),
        turn_(cluster.scheduler.draw(6)) {}

  // `on_put` runs before a value is sent to a host, and again if the outcome is unknown.
  std::function<void(uint32_t value, size_t host, bool unknown)> on_put = [](auto...) {};

  bool has_names = false;  // If true, the keys are names, and no hashes of tokens.

  struct Read {
    uint32_t value;
    uint64_t epoch;  // The epoch identifies the node that served the read.
  };
  // Reads the longest stored prefix of `keys`, each block from one node.
  std::vector<Read> get(const std::vector<BlockKey>& keys) {
    std::vector<Read> reads;
    if (!locate(keys, true)) return reads;
    for (const wire::HeldRun& run : std::vector(located_.runs)) {
      std::vector<wire::ClusterNode> holders = nodes_;
      std::erase_if(holders, [&](const auto& node) {
        return node.fenced || std::ranges::count(run.nodes, node.number) == 0;
      });
      if (holders.empty()) break;
      const wire::ClusterNode node = std::ranges::min(holders, {}, [&](const auto& one) {
        return std::pair(one.suspect, mix(one.epoch + host));
      });
      for (const auto value :
           values_at(node, std::span(keys).subspan(reads.size(), run.blocks)).value_or(Values(1))) {
        if (!value) return reads;
        reads.push_back({*value, node.epoch});
      }
    }
    return reads;
  }

  // Returns every value that some node gives for the key.
  std::set<uint32_t> values_of(const BlockKey& key) {
    std::set<uint32_t> values;
    locate({}, false);
    for (const wire::ClusterNode& node : nodes_) {
      if (const auto value = values_at(node, {&key, 1}).value_or(Values(1)).front())
        values.insert(*value);
    }
    return values;
  }

  // Returns whether a node had the first key already. REQUIRES: get() has not found these keys.
  bool put(const std::vector<BlockKey>& keys, uint32_t value, std::vector<BlockKey> head = {},
           bool of_upsert = false) {
    const size_t skip = head.size();
    head.insert(head.end(), keys.begin(), keys.end());
    const auto request_to = [&](size_t end) {
      return PutRequest{std::span(head).first(skip + end), skip, {}, {}};
    };
    auto long_prefix = heads_.touch_long(request_to(keys.size()), {});
    std::vector<Candidate> candidates;
    for (size_t i = 0; i < nodes_.size(); ++i)
      candidates.push_back({nodes_[i].epoch, nodes_[i].capacity_bytes, host_id(nodes_[i].host),
                            nodes_[i].suspect, located_.states[i].load});
    const std::vector<size_t> order = place(keys.front(), candidates, 0);
    std::vector<size_t> items(keys.size());
    std::iota(items.begin(), items.end(), 0);
    PutPlacement plan(order.size(), items, replicas_, true);
    bool existed = false;
    while (const auto step = plan.next()) {
      const wire::ClusterNode& node = nodes_[order[step->node]];
      const auto member = chain_map_.member_of(node);
      wire::Put message;
      message.of_upsert = of_upsert;
      if (long_prefix) {
        message.omitted = static_cast<uint32_t>(skip + step->items.front() - 1);
        message.keys = {head[message.omitted]};
        message.skip = 1;
        message.after = long_prefix->at(member).id;
      }
      const std::vector<Status> statuses =
          put_at(node, std::move(message),
                 std::span(keys).subspan(step->items.front(), step->items.size()), value);
      if (statuses.empty()) continue;
      if (long_prefix) long_prefix->on_put(member, request_to(step->items.back() + 1), statuses);
      existed = existed || statuses.front() == Status::kExists;
      plan.on_result(*step, statuses);
    }
    if (long_prefix) heads_.keep(std::move(*long_prefix), request_to(keys.size()));
    return existed;
  }

  // Sets a persistent pin. Returns false if a node did not answer, and so may apply it later.
  bool pin(const BlockKey& key) {
    return std::ranges::count(apply_at(nodes_, KeyOperation::kKeep, {key}, nullptr),
                              Removal::Answer::kSilent, &Removal::Answer::result) == 0;
  }
  // Returns whether any node has taken this pin, which ends with the session or after `ttl`.
  bool pin_in_session(const BlockKey& key, Nanos ttl) {
    wire::Apply message{static_cast<uint8_t>(KeyOperation::kPin), {key}};
    message.ttl_ns = ttl;
    std::vector<Ledger::Pinned> pinned;
    for (const wire::ClusterNode& node : nodes_) {
      wire::Applied applied;
      ask_node(node, message, &applied);
      if (applied.count > 0)
        pinned.push_back({{node.epoch, connections_.at(node.epoch).number()}, {true}});
    }
    ledger_.add({&key, 1}, pinned, {}, now());
    return !pinned.empty();
  }
  Reach remove(const std::vector<BlockKey>& keys) {
    return apply(Removal::Kind::kRemove, KeyOperation::kRemove, keys);
  }
  Reach unpin(const BlockKey& key) {
    const Ledger::Unpins own = ledger_.take({&key, 1});
    for (const auto& [place, items] : own.items) {
      Connection& session = connections_.at(place.first);
      if (!session.is_open() || session.number() != place.second) continue;
      const auto operation =
          session.version() >= 5 ? KeyOperation::kUnpinOwn : KeyOperation::kUnpin;
      wire::Applied applied;
      session.ask(wire::Apply{static_cast<uint8_t>(operation), {key}}, &applied, kCallTimeout);
    }
    if (own.others.empty()) return {true};
    const Reach first = apply(Removal::Kind::kUnpin, KeyOperation::kUnpin, {key});
    if (!first.done || !first.was_pinned) return first;
    Reach second = apply(Removal::Kind::kUnpin, KeyOperation::kUnkeep, {key});
    second.unknown.insert(first.unknown.begin(), first.unknown.end());
    return second;
  }
  Reach clear() {
    for (uint32_t newest = 0;;) {
      wire::Cleared next;
      if (!ask_master(wire::Clear{newest + 1}, &next)) return {};
      Reach reach;
      run(Removal::Kind::kClear, {}, &reach, [&](const auto& nodes) {
        return clear_at(nodes, {next.namespace_version}, &newest, &reach);
      });
      if (!reach.done || newest <= next.namespace_version) return reach;
    }
  }

  // Replaces a value. If the old value was pinned, `on_pin` is called twice: before the new value
  // is pinned, and afterwards with the result of pin().
  Reach upsert(const BlockKey& key, uint32_t value,
               const std::function<void(std::optional<bool>)>& on_pin) {
    OneKeyUpsert io(*this, key, value, on_pin);
    try {
      const bool done = run_upsert(io, 1, kTimeout, cluster_.scheduler.draw(UINT64_MAX)).empty();
      io.reach.done = done;
      return io.reach;
    } catch (const Reach& failed) {
      return failed;
    }
  }

 private:
  // Does the I/O for an upsert of one key. A failed step throws the progress made so far.
  struct OneKeyUpsert final : UpsertIo {
    using OnPin = std::function<void(std::optional<bool>)>;
    OneKeyUpsert(Client& its_client, const BlockKey& its_key, uint32_t its_value, const OnPin& pins)
        : client(its_client), key(its_key), value(its_value), on_pin(pins) {}
    UpsertView look(const std::vector<size_t>&) override {
      if (!client.settled_list({key})) throw Reach{};
      const wire::Located& located = client.located_;
      list = located.map_version;
      reach.unknown.insert(client.unknown_.begin(), client.unknown_.end());
      return {!located.settled || !located.runs.at(0).nodes.empty(), located.quiet,
              !located.durable, client.raised_on_ == list};
    }
    void check() override {
      if (const Reach checked = client.remove({}); !checked.done) throw checked;
    }
    std::vector<bool> remove() override {
      if (!(reach = client.remove({key})).done) throw reach;
      return {reach.was_pinned};
    }
    bool raise_counter() override {
      if (!client.settled_list({}) ||
          (client.located_.map_version == list && !client.raise_counter(list)))
        throw Reach{};
      return client.located_.map_version == list;
    }
    std::vector<bool> put(const std::vector<bool>& pinned) override {
      const bool existed = client.put({key}, value, {}, true);
      if (pinned[0]) {
        on_pin(std::nullopt);
        on_pin(client.pin(key));
      }
      return {existed};
    }
    std::vector<bool> compare() override { return {client.is_disputed(key, reach.applied_at)}; }
    void pause(Nanos duration) override { client.cluster_.scheduler.sleep(duration); }
    Nanos now() override { return client.now(); }

    Client& client;
    const BlockKey key;
    const uint32_t value;
    const OnPin& on_pin;
    Reach reach;
    uint64_t list = 0;
  };

  static constexpr Nanos kTimeout = 2 * kSecond, kCallTimeout = kSecond / 2;
  using Answers = std::vector<Removal::Answer>;
  // The ledger identifies where a pin is held by (node epoch, connection number).
  using Ledger = PinLedger<std::pair<uint64_t, uint64_t>>;
  using Values = std::vector<std::optional<uint32_t>>;
  using Nodes = std::vector<wire::ClusterNode>;
  Nanos now() const { return cluster_.now(); }
  size_t host_of(const wire::ClusterNode& node) const {
    return cluster_.network.hosts.at(node.address);
  }
  MasterHost& master_host() const { return cluster_.masters[turn_ % cluster_.masters.size()]; }

  // ---- the masters
  bool ask_master(const auto& message, auto* answer) {
    for (size_t tries = 0; tries < 2 * cluster_.masters.size(); ++tries, ++turn_) {
      const std::vector<std::string>& addresses = master_host().addresses;
      if ((master_.is_open() ||
           master_.open(addresses[turn_ / cluster_.masters.size() % addresses.size()],
                        kCallTimeout) == Result::kDone) &&
          master_.ask(message, answer, kCallTimeout) == Result::kDone)
        return true;
    }
    return false;
  }
  void leave_master() {
    master_.close();
    ++turn_;
  }
  bool locate(const std::vector<BlockKey>& keys, bool is_match) {
    wire::Locate message{keys, is_match, is_match};
    message.wants_membership = !is_match;
    wire::Located located;
    const Nanos began = now();
    // Maps each master's host to the time when that master last read the stored state.
    std::map<size_t, Nanos> read_at;
    std::map<size_t, std::set<uint64_t>> admitted;
    for (const MasterHost& master : cluster_.masters) {
      if (master.process == nullptr || is_match) continue;
      read_at[master.host] = master.process->read_at;
      admitted[master.host] = master.process->admitted;
    }
    if (!ask_master(message, &located)) return false;
    located_ = std::move(located);
    nodes_ = located_.nodes;
    defers_ = master_.version() >= 4;
    if (!is_match) unknown_.clear();
    for (const NodeHost& node : cluster_.nodes) {
      const size_t asked = master_host().host;
      const bool could_know =
          (read_at[asked] > node.could_be_stored_at && node.could_be_stored_at < began) ||
          (node.running() && admitted[asked].contains(node.process->epoch));
      if (!could_know && !is_match) unknown_.insert(node.host);
    }
    if (located_.behind) leave_master();
    return true;
  }
  bool settled_list(const std::vector<BlockKey>& keys) {
    for (const Nanos deadline = now() + kTimeout; now() < deadline;
         cluster_.scheduler.sleep(10 * timing.cluster.cluster_retry)) {
      if (locate(keys, false) &&
          (located_.settled || (located_.durable && located_.complete_in == 0)))
        return true;
    }
    return false;
  }

  // ---- one node
  Removal::Answer::Result ask_node(const wire::ClusterNode& node, const auto& message, auto* answer,
                                   std::vector<uint8_t>* payload = nullptr) {
    using enum Removal::Answer::Result;
    Connection& connection =
        connections_.try_emplace(node.epoch, cluster_.network, host, wire::kVersionMax, record_)
            .first->second;
    bool nobody_listens = true;
    for (const std::string& address : node.paths.empty() ? std::vector{node.address} : node.paths) {
      if (connection.is_open()) break;
      nobody_listens =
          connection.open(address, kCallTimeout) == Result::kNobodyListens && nobody_listens;
    }
    if (!connection.is_open()) return nobody_listens ? kNobodyListens : kSilent;
    if (connection.epoch() == node.epoch)
      return connection.ask(message, answer, kCallTimeout, payload) == Result::kDone ? kApplied
                                                                                     : kSilent;
    connection.close();
    return kOtherProcess;
  }
  std::optional<Values> values_at(const wire::ClusterNode& node, KeySpan keys) {
    wire::Blocks blocks;
    std::vector<uint8_t> bytes;
    if (ask_node(node, wire::Get{{keys.begin(), keys.end()}, std::vector(keys.size(), kLength)},
                 &blocks, &bytes) != Removal::Answer::kApplied)
      return std::nullopt;
    Values values(keys.size());
    for (size_t i = 0, at = 0; i < keys.size(); ++i) {
      if (blocks.blocks[i].status != Status::kOk) continue;
      const auto block = std::span(bytes).subspan(std::exchange(at, at + kLength), kLength);
      values[i] = payload_attempt(block);
      const std::string fault = payload_fault(block, number_of(keys[i]) & 0xFFFF, *values[i]);
      require(fault.empty(), fault.c_str());
    }
    return values;
  }
  std::vector<Status> put_at(const wire::ClusterNode& node, wire::Put message, KeySpan keys,
                             uint32_t value) {
    message.keys.insert(message.keys.end(), keys.begin(), keys.end());
    message.lengths.assign(keys.size(), kLength);
    if (has_names) message.texts.assign(keys.size(), "a name");
    message.replicas = replicas_;
    std::vector<uint8_t> bytes(keys.size() * kLength);
    for (size_t i = 0; i < keys.size(); ++i) {
      const auto block = std::span(bytes).subspan(i * kLength, kLength);
      fill_payload(block, number_of(keys[i]) & 0xFFFF, value);
      message.parts.push_back(checksums(block, kOpaquePartBytes));
    }
    on_put(value, host_of(node), false);
    wire::PutDone done;
    if (ask_node(node, message, &done, &bytes) == Removal::Answer::kSilent)
      on_put(value, host_of(node), true);
    return done.statuses;
  }

  // ---- all nodes
  Answers apply_at(const Nodes& nodes, KeyOperation operation, const std::vector<BlockKey>& keys,
                   Reach* reach) {
    Answers answers;
    for (const wire::ClusterNode& node : nodes) {
      wire::Applied applied;
      const bool skips = operation == KeyOperation::kUnkeep && node.version < 4;
      const auto result =
          skips ? Removal::Answer::kApplied
                : ask_node(node, wire::Apply{static_cast<uint8_t>(operation), keys}, &applied);
      answers.push_back(
          {applied.lasts ? result : Removal::Answer::kMayNotLast, applied.member_records});
      if (reach == nullptr || answers.back().result != Removal::Answer::kApplied) continue;
      reach->applied.insert(host_of(node));
      reach->was_pinned |=
          !applied.results.empty() && (applied.results[0] & wire::Applied::kWasKept) != 0;
    }
    return answers;
  }
  Answers clear_at(const Nodes& nodes, const wire::Clear& message, uint32_t* newest, Reach* reach) {
    Answers answers;
    for (const wire::ClusterNode& node : nodes) {
      wire::Cleared cleared;
      const bool skips =
          message.of_counter && cluster_.nodes[host_of(node) - cluster_.nodes[0].host].version < 3;
      answers.push_back({skips ? Removal::Answer::kApplied : ask_node(node, message, &cleared)});
      if (!cleared.lasts) answers.back().result = Removal::Answer::kMayNotLast;
      *newest = std::max(*newest, cleared.namespace_version);
      if (answers.back().result == Removal::Answer::kApplied) reach->applied.insert(host_of(node));
    }
    return answers;
  }
  Reach apply(Removal::Kind kind, KeyOperation operation, const std::vector<BlockKey>& keys) {
    Reach reach;
    run(kind, keys, &reach,
        [&](const Nodes& nodes) { return apply_at(nodes, operation, keys, &reach); });
    return reach;
  }
  void run(Removal::Kind kind, const std::vector<BlockKey>& keys, Reach* reach,
           const std::function<Answers(const Nodes&)>& call) {
    Removal removal(kind, kTimeout, now());
    while (removal.step() < Removal::Step::kDone) {
      if (removal.step() == Removal::Step::kList) {
        const bool answers = removal.asks_master() && locate({}, false);
        if (located_.map_version == 0) return;
        removal.on_list(member_list(answers), now());
      } else if (removal.step() == Removal::Step::kApply) {
        Nodes targets = nodes_;
        std::erase_if(targets, [&](const auto& node) {
          return std::ranges::count(removal.targets(), node.epoch, &MemberList::Node::epoch) == 0;
        });
        const Answers got = call(targets);
        removal.on_answers(got, now());
      } else if (removal.step() == Removal::Step::kDefer) {
        wire::Deferred reply{"no master answers"};
        if (master_.is_open())
          master_.ask(wire::Defer{kind == Removal::Kind::kUnpin, keys, removal.to_defer_for()},
                      &reply, kTimeout);
        if (!reply.error.empty()) leave_master();
        removal.on_deferred(reply, now());
      } else {
        cluster_.scheduler.sleep(10 * timing.cluster.cluster_retry);
        removal.on_paused();
      }
    }
    reach->done = removal.step() == Removal::Step::kDone;
    reach->unknown = unknown_;
    reach->applied_at = removal.applied_at();
    reach->error = removal.error();
  }
  MemberList member_list(bool fresh) const {
    MemberList list{{},
                    fresh,
                    defers_,
                    located_.member_records,
                    located_.any_forgotten,
                    fresh ? located_.complete_in : 0,
                    {},
                    located_.stores_removals};
    if (fresh) list.forgotten = located_.forgotten;
    for (const wire::ClusterNode& node : nodes_)
      list.nodes.push_back({node.epoch, node.address,
                            node.keeps || node.counts.disk_id != 0 || (!fresh && !defers_),
                            node.version});
    return list;
  }
  bool raise_counter(uint64_t list) {
    bool reached = true;
    if (raised_on_ == list) return true;
    raise_upsert_counter([&](uint32_t to) {
      uint32_t highest = 0;
      Reach reach;
      const Answers answers = reached ? clear_at(nodes_, {to, true}, &highest, &reach) : Answers();
      for (size_t i = 0; i < answers.size(); ++i) {
        reached = reached &&
                  (answers[i].result == Removal::Answer::kApplied ||
                   (answers[i].result >= Removal::Answer::kNobodyListens && nodes_[i].suspect));
      }
      return highest;
    });
    if (reached) raised_on_ = list;
    return reached;
  }
  bool is_disputed(const BlockKey& key, std::optional<uint64_t> reached) {
    std::set<uint32_t> values;
    uint64_t all = 0, answered = 0;
    for (const wire::ClusterNode& node : nodes_) {
      const auto found = values_at(node, {&key, 1});
      all += node.epoch;
      answered += found ? node.epoch : 0;
      if (found && found->front()) values.insert(*found->front());
    }
    return values.size() > 1 || answered != reached.value_or(all);
  }

  Cluster& cluster_;
  const std::string record_;
  const uint8_t replicas_;
  Connection master_;
  size_t turn_;  // `turn_` selects which master and which of its addresses to try.
  std::map<uint64_t, Connection> connections_;  // Connections are keyed by node epoch.
  wire::Located located_;                       // This is the master's latest reply.
  Nodes nodes_;
  std::set<size_t> unknown_;
  bool defers_ = false;
  uint64_t raised_on_ = 0;
  Ledger ledger_;
  ChainMap chain_map_{cluster_,
                      {replicas_, kCallTimeout},
                      [this](KeySpan keys) {
                        wire::Located located;
                        ask_master(wire::Locate{{keys.begin(), keys.end()}, false}, &located);
                        return located;
                      },
                      [this](const wire::ClusterNode& node, const wire::Chain& message) {
                        wire::Chained chained;
                        ask_node(node, message, &chained);
                        return chained;
                      }};
  LongPrefixes<ChainMap> heads_{chain_map_};
};

}  // namespace kvstore::sim
