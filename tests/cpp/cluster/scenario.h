// Generates a cluster's configuration, traffic and faults from a seed. Each round of a run:
// 1. injects random faults (the "storm"), and waits until all have healed;
// 2. performs one planned event, such as a drain;
// 3. runs without faults, pauses the traffic, and checks the cluster;
// 4. injects one lasting fault, and lets the holder of one block leave and return.
// Final checks follow the last round.
#pragma once

#include "cluster/lasting_faults.h"
#include "cluster/returns.h"

namespace kvstore::sim {

class Scenario {
 public:
  // A `num_nodes` of 0 picks a random cluster size. A `promise` of 0 checks all promises.
  Scenario(uint64_t seed, size_t num_nodes, int promise)
      : cluster(seed, mix(seed) % 8 == 0   ? StateKind::kNone
                      : mix(seed) % 8 == 1 ? StateKind::kFile
                                           : StateKind::kEtcd),
        fail_([this, promise](Failure found) {
          if (failure || (promise != 0 && promise != found.promise)) return;
          failure = std::move(found);
          cluster.log("promise ", failure->promise, " is broken: ", failure->what,
                      failure->block ? text_of(" (block ", *failure->block, ")") : "");
          history_end = cluster.history.size();
        }) {
    draw_set_up(num_nodes);
    for (int i = 0; i < 2; ++i) {
      Client& engine = clients_.emplace_back(cluster, "chains", replicas_);
      spawn(engine, [this, &engine] { run_engine(engine); });
      Client& writer = clients_.emplace_back(cluster, "objects", replicas_);
      writer.has_names = true;
      spawn(writer, [this, &writer] { run_writer(writer); });
    }
    Client& chat = clients_.emplace_back(cluster, "chains", replicas_);
    spawn(chat, [this, &chat] { run_chat(chat); });
    Client& pinner = clients_.emplace_back(cluster, "pins", replicas_);
    spawn(pinner, [this, &pinner] { run_pinner(pinner); });
    spawn(operator_, [this] { operate(); });
    spawn(operator_, [this] { sample(); });
  }
  ~Scenario() {
    for (const auto& fiber : fibers_) scheduler_.cancel(fiber);
  }
  Scenario(const Scenario&) = delete;
  Scenario& operator=(const Scenario&) = delete;

  void run() {
    while (!ended_ && !failure) cluster.scheduler.run(kSecond);
  }

  Cluster cluster;
  std::optional<Failure> failure;
  size_t history_end = SIZE_MAX;
  // These counters cover removals, clears, unpins and upserts.
  uint64_t num_calls = 0, num_returned = 0;

 private:
  static constexpr int kRounds = 4;
  static constexpr uint32_t kChainBlocks = 4, kChainsInUse = 6;
  static constexpr uint32_t kFirstReturning = 80, kFirstPinned = 90, kFirstInUse = 100,
                            kFirstNeverStored = 500, kFirstNew = 1000;

  void spawn(const Process& process, std::function<void()> body) {
    fibers_.push_back(scheduler_.spawn(process, std::move(body)));
  }
  void sleep(Nanos least, Nanos most) { scheduler_.sleep(scheduler_.draw_time(least, most)); }
  template <class Hosts>
  auto& any(Hosts& hosts) {
    return hosts[scheduler_.draw(hosts.size())];
  }

  static std::string digest_of(const std::string& name) {
    wire::Hello hello;
    hello.record = record_of(name);
    return wire::digest_of(hello);
  }

  void draw_set_up(size_t num_nodes) {
    const size_t nics = 1 + scheduler_.draw(2), drawn = 2 + scheduler_.draw(7);
    const size_t num_masters = cluster.etcd.kind == StateKind::kEtcd ? 1 + scheduler_.draw(3) : 1;
    const bool mixed = scheduler_.chance(15),
               has_quota = cluster.etcd.kind != StateKind::kNone && scheduler_.chance(20);
    // A mixed-version cluster uses `oldest` as its lowest wire version.
    const auto oldest = static_cast<uint16_t>(2 + scheduler_.draw(3));
    const auto disks = static_cast<unsigned>(50 * scheduler_.draw(3)),
               pools = static_cast<unsigned>(50 * scheduler_.draw(3));
    const auto policy =
        static_cast<PolicyKind>(scheduler_.chance(60) ? 0 : scheduler_.draw(std::size(kPolicies)));
    replicas_ = static_cast<uint8_t>(scheduler_.chance(60) ? 2 : 1 + scheduler_.draw(3));
    cluster.limits.expiry = scheduler_.chance(50) ? scheduler_.draw_time(6 * kSecond, 20 * kSecond)
                                                  : cluster.limits.expiry;
    for (size_t i = 0; i < num_masters; ++i) {
      MasterHost& master = cluster.add_master(nics);
      if (mixed && scheduler_.chance(30)) master.version = std::max<uint16_t>(3, oldest);
    }
    uint64_t slots = 0;
    while (cluster.nodes.size() < (num_nodes == 0 ? drawn : num_nodes)) {
      NodeHost& node = cluster.add_node(nics);
      node.options.policy = policy;
      if (mixed && scheduler_.chance(50))
        node.version = static_cast<uint16_t>(oldest + scheduler_.draw(2));
      if (scheduler_.chance(pools) && node.version >= 3) node.options.keep_pool_ns = 600 * kSecond;
      if (scheduler_.chance(disks)) node.disk = {scheduler_.draw(UINT64_MAX) | 1, 2 * kFrameBytes};
      slots += node.disk ? 2 * kSlots : kSlots;
    }
    if (has_quota)
      cluster.etcd.quotas.push_back(
          {"chains", {cluster.nodes.size() * kFrameBytes / 2, wire::kNoQuota, wire::kNoQuota}});
    by_age_ = policy == PolicyKind::kLru && !has_quota;
    const Nanos eviction_age = scheduler_.draw_time(20 * kSecond, 150 * kSecond);
    chain_pause_ = eviction_age * 2 * kChainBlocks * replicas_ / static_cast<Nanos>(slots);
    first_chains_ = static_cast<uint32_t>(slots / kChainBlocks / replicas_);
    static constexpr const char* kStates[] = {"no state", "a state file", "etcd on host 0"};
    cluster.log("the set-up has ", kStates[static_cast<size_t>(cluster.etcd.kind)], ", ",
                +replicas_, " replicas, ", nics, " NICs a host, the policy ",
                kPolicies[static_cast<size_t>(policy)], has_quota ? ", a quota" : "",
                ", and strikes off after ", cluster.limits.expiry / kSecond, " s");
    for (MasterHost& master : cluster.masters) cluster.start(master);
    for (NodeHost& node : cluster.nodes) cluster.start(node);
  }

  // ---- traffic

  // An engine reads the same few chains all the time, and keeps the cluster full with new ones.
  void run_engine(Client& client) {
    uint32_t first = 0;
    client.on_put = [&](uint32_t, size_t host, bool) {
      for (uint32_t i = 0; i < kChainBlocks; ++i) {
        copies_.on_put(first + i, host);
        cluster.log_block(first + i, "its chain is sent to host ", host);
      }
    };
    const auto serve = [&](uint32_t chain) {
      first = chain;
      const auto held = static_cast<uint32_t>(client.get(keys_of(chain, kChainBlocks)).size());
      if (held < kChainBlocks) client.put(keys_of(chain + held, kChainBlocks - held), 1);
    };
    sleep(timing.master.settling, timing.master.settling + kSecond);
    Nanos next_chain = 0, next_use = 0;
    for (uint32_t turn = 0;; scheduler_.wait(nullptr, std::min(next_chain, next_use))) {
      while (paused_) scheduler_.sleep(kSecond / 4);
      if (cluster.now() >= next_use) {
        serve(kFirstInUse + turn++ % kChainsInUse * kChainBlocks);
        next_use = cluster.now() + kSecond / 4;
      } else {
        serve(kFirstNew + num_chains_++ * kChainBlocks);
        next_chain =
            cluster.now() + scheduler_.draw_time(0, num_chains_ < first_chains_ ? chain_pause_ / 8
                                                                                : 2 * chain_pause_);
      }
    }
  }

  // A chat saves its turns block by block, after a prefix that is long enough to be registered.
  void run_chat(Client& client) {
    uint32_t block = 0;
    client.on_put = [&](uint32_t, size_t host, bool) { copies_.on_put(block, host); };
    while (true) {
      sleep(kSecond, 10 * kSecond);
      std::vector<BlockKey> head = keys_of(kFirstNeverStored, kLongChainBlocks);
      block = kFirstNew + num_chains_++ * kChainBlocks;
      for (uint32_t i = 0; i < kChainBlocks && !paused_; ++i, sleep(0, kSecond / 2)) {
        if (client.get({key_of(block)}).empty()) client.put({key_of(block)}, 1, head);
        head.push_back(key_of(block++));
      }
    }
  }

  // A session pins and unpins blocks that also have persistent pins.
  void run_pinner(Client& client) {
    uint32_t block = 0;
    client.on_put = [&](uint32_t, size_t host, bool) { copies_.on_put(block, host); };
    while (true) {
      sleep(0, 2 * kSecond);
      block = kFirstPinned + static_cast<uint32_t>(scheduler_.draw(4));
      if (paused_) continue;
      if (client.get({key_of(block)}).empty()) client.put({key_of(block)}, 1);
      client.pin(key_of(block));
      const Nanos ttl = scheduler_.chance(50) ? 0 : scheduler_.draw_time(1, 4 * kSecond);
      if (!client.pin_in_session(key_of(block), ttl)) continue;
      sleep(0, 4 * kSecond);
      client.unpin(key_of(block));
    }
  }

  // A writer changes a few objects in all the ways that Mooncake's API has.
  void run_writer(Client& client) {
    uint32_t block = 0;
    client.on_put = [&](uint32_t value, size_t host, bool unknown) {
      removals_.on_put(value, host, unknown);
      copies_.on_put(block, host);
      cluster.log_block(block, "value ", value,
                        unknown ? " may have reached host " : " is sent to host ", host);
    };
    while (true) {
      sleep(0, kSecond / 2);
      block = static_cast<uint32_t>(scheduler_.draw(kObjects));
      if (!paused_) use_object(client, block);
    }
  }
  void use_object(Client& client, uint32_t block) {
    using Call = RemovalsStay::Call;
    const Nanos began = cluster.now();
    const BlockKey key = key_of(block);
    const auto returned = [&](Call call, const char* name, uint32_t each, const Reach& reach) {
      std::string hosts;
      for (const size_t host : reach.applied) hosts += text_of(' ', host);
      cluster.log_block(each, name, " since ", (began - cluster.began) / kMillisecond,
                        reach.done ? " ms returns; it has reached the hosts" : " ms raises", hosts);
      removals_.on_returned(call, each, began, reach);
      calls_.on_returned(name, began, reach);
      ++num_calls;
      num_returned += reach.done ? 1 : 0;
    };
    uint32_t pin = 0;
    const auto on_pin = [&](std::optional<bool> in_time) {
      cluster.log_block(block, !in_time   ? "a pin begins"
                               : *in_time ? "the pin returns"
                                          : "the pin times out");
      in_time ? removals_.end_write(pin, !*in_time)
              : void(pin = removals_.begin_write(block, true));
    };
    if (const uint64_t kind = scheduler_.draw(200); kind < 50) {
      const uint32_t value = removals_.begin_write(block, false);
      const Reach reach = client.upsert(key, value, on_pin);
      removals_.end_write(value);
      returned(Call::kUpsert, "an upsert", block, reach);
    } else if (kind < 70) {
      returned(Call::kRemove, "a removal", block, client.remove({key}));
    } else if (kind < 90) {
      returned(Call::kUnpin, "an unpin", block, client.unpin(key));
    } else if (kind < 91) {
      const Reach reach = client.clear();
      for (uint32_t each = 0; each < kObjects; ++each)
        returned(Call::kClear, "a clear", each, reach);
    } else if (const auto reads = client.get({key}); reads.empty()) {
      const uint32_t value = removals_.begin_write(block, false);
      client.put({key}, value);
      removals_.end_write(value);
    } else {
      removals_.on_read(block, reads.front(), began);
      if (kind >= 120) return;
      on_pin(std::nullopt);
      on_pin(client.pin(key));
    }
  }

  // ---- the operator

  void sample() {
    for (int turn = 0;; scheduler_.sleep(kSecond / 10)) {
      ready_.sample();
      if (++turn % 5 == 0) replicas_real_.sample();
      if (turn % 20 == 0) pins_.sample(digest_of("pins"));
    }
  }
  void operate() {
    Client& single = clients_.emplace_back(cluster, "names", 1);
    Client& paired = clients_.emplace_back(cluster, "names", 2);
    single.has_names = paired.has_names = true;
    scheduler_.sleep(25 * kSecond);
    for (int round = 0; round < kRounds; ++round) {
      storm();
      scheduler_.sleep(12 * kSecond);
      plan_one_event();
      if (!cluster.owes_removals()) continue;
      scheduler_.sleep(5 * kSecond);
      LastingFaults(cluster, operator_, calls_).cause_one();
      if (cluster.has_older_wire(6) || scheduler_.chance(50)) continue;
      scheduler_.sleep(8 * kSecond);
      const uint32_t block = kFirstReturning + static_cast<uint32_t>(round);
      single.on_put = paired.on_put = [this, block](uint32_t, size_t host, bool) {
        copies_.on_put(block, host);
      };
      Returns(cluster, operator_, fail_, block).try_one(single, paired);
    }
    paused_ = true;
    // A copy that a tombstone rejects is retried until the tombstone expires, so wait that long.
    scheduler_.sleep(4 * timing.copies.copy_ttl + timing.master.rescan_max + 10 * kSecond);
    copies_.at_the_end(5 * kSecond);
    check_indexes(cluster, fail_);
    removals_.at_the_end(digest_of("objects"));
    ended_ = true;
  }

  // Injects random faults, and returns when all have healed and all processes run.
  void storm() {
    std::vector<Scheduler::FiberPtr> faults;
    for (uint64_t left = 1 + scheduler_.draw(6); left > 0; --left, sleep(0, 6 * kSecond)) {
      spawn(operator_, [this] { cause_fault(); });
      faults.push_back(fibers_.back());
    }
    while (!std::ranges::all_of(faults, &Scheduler::Fiber::done)) scheduler_.sleep(kSecond);
    for (MasterHost& master : cluster.masters) {
      if (master.process == nullptr) cluster.start(master);
    }
    for (NodeHost& node : cluster.nodes) {
      if (node.running() && !node.process->node->dead_disks().empty()) operator_.stop(node);
      operator_.start_if_down(node);
    }
  }

  void cause_fault() {
    NodeHost& node = any(cluster.nodes);
    MasterHost& master = any(cluster.masters);
    const Nanos time = scheduler_.draw_time(0, scheduler_.chance(50) ? 4 * kSecond : 25 * kSecond),
                until = cluster.now() + time;
    const auto lasts = [&](Nanos& end, const auto&... what) {
      cluster.log(what..., " for ", time / kMillisecond, " ms");
      end = std::max(end, until);
    };
    const size_t one = scheduler_.chance(50) ? node.host : master.host,
                 other = scheduler_.draw(cluster.num_hosts);
    switch (scheduler_.draw(15)) {
      case 0:
        operator_.kill(node);
        break;
      case 1:
      case 2:
        operator_.stop(node);
        break;
      case 3:
        operator_.kill(master);
        break;
      case 4:
        if (node.running()) lasts(node.process->frozen_until, "host ", node.host, " freezes");
        break;
      case 5:
        if (master.process) lasts(master.process->frozen_until, "host ", master.host, " freezes");
        break;
      case 6:
        if (one != other)
          lasts(cluster.network.cut[std::minmax(one, other)], "host ", one,
                " is cut off from host ", other);
        break;
      case 7:
        for (const MasterHost& each : cluster.masters)
          lasts(cluster.network.cut[{each.host, node.host}], "host ", node.host,
                " is cut off from host ", each.host);
        break;
      case 8:
        lasts(cluster.network.lossy[one], "host ", one, " has late and lost messages");
        break;
      case 9:
        lasts(cluster.etcd.away_until, "etcd is away");
        break;
      case 10:
        operator_.drain(node, time);
        scheduler_.chance(50) ? operator_.cancel_drain(node) : operator_.stop(node);
        break;
      case 11:
        return restart_all();
      case 12:
        lasts(cluster.etcd.full_until, "the state is full");
        break;
      case 13:
        if (node.disk && cluster.owes_removals())
          lasts(node.disk->read_only_until, "the disk of host ", node.host, " is read-only");
        break;
      default:
        scheduler_.chance(50) ? operator_.kill(node) : operator_.stop(node);
        scheduler_.sleep(cluster.limits.suspect + kSecond);
        cluster.forget(node);
    }
    scheduler_.wait(nullptr, until);
    if (master.process == nullptr) cluster.start(master);
    operator_.start_if_down(node);
  }
  void restart_all() {
    cluster.log("a rolling restart begins");
    NodeHost& first = any(cluster.nodes);
    operator_.stop(first);
    for (MasterHost& master : cluster.masters) {
      cluster.start(master);
      for (int i = 0; i < 20 && master.process && !master.process->is_ready(); ++i)
        scheduler_.sleep(kSecond / 4);
    }
    sleep(0, 3 * kSecond);
    for (NodeHost& node : cluster.nodes) {
      operator_.stop(node);
      operator_.start_if_down(node);
      for (int i = 0; i < 20 && node.running() && *node.process->agent->why_unready() != '\0'; ++i)
        scheduler_.sleep(kSecond / 4);
    }
  }

  // Applies one planned event to a healthy cluster, possibly while another node restarts.
  void plan_one_event() {
    NodeHost& node = any(cluster.nodes);
    NodeHost& restarts = any(cluster.nodes);
    std::set<uint32_t> away;
    copies_.begin_calm();
    if (&restarts != &node && restarts.options.keep_pool_ns > 0 &&
        cluster.limits.expiry > 60 * kSecond && scheduler_.chance(50)) {
      for (const wire::ReplicaCandidate& candidate : restarts.process->blocks())
        away.insert(number_of(candidate.key));
      operator_.stop(restarts);
      for (const wire::ReplicaCandidate& candidate : restarts.process->blocks())
        away.insert(number_of(candidate.key));
    }
    const uint64_t kind = scheduler_.draw(5);
    if (kind == 0) operator_.kill(node);
    if (kind == 1 || kind == 2) operator_.drain(node, 20 * kSecond);
    if (kind == 1 || kind == 2) copies_.check_drain(*node.process);
    if (kind == 2) operator_.stop(node);
    if (kind == 3 && node.addresses.size() > 1 && !cluster.has_older_wire()) {
      const std::string& address =
          any(scheduler_.chance(50) ? node.addresses : any(cluster.masters).addresses);
      cluster.log("the link of ", address, " is down for 15 s");
      cluster.network.links_down[address] = cluster.now() + 15 * kSecond;
    }
    scheduler_.sleep(15 * kSecond);
    paused_ = true;
    scheduler_.sleep(5 * kSecond);
    // A repair may still be running, so the checks wait for one second without copies.
    for (int i = 0; i < 10 && copies_.any_within(kSecond); ++i) scheduler_.sleep(kSecond);
    std::set<uint32_t> in_use;
    for (uint32_t i = 0; i < kChainsInUse * kChainBlocks; ++i) in_use.insert(kFirstInUse + i);
    replicas_real_.when_calm(in_use, by_age_, away);
    ready_.when_calm();
    check_indexes(cluster, fail_);
    copies_.end_calm();
    paused_ = false;
    if (kind == 1) operator_.cancel_drain(node);
    for (NodeHost& each : cluster.nodes) operator_.start_if_down(each);
  }

  Scheduler& scheduler_ = cluster.scheduler;
  const Fail fail_;
  RemovalsStay removals_{cluster, fail_};
  ReplicasAreReal replicas_real_{cluster, fail_};
  CopiesEnd copies_{cluster, fail_};
  ReadyServes ready_{cluster, fail_};
  PinsLast pins_{cluster, fail_};
  CallsGoOn calls_{cluster, fail_};
  Operator operator_{cluster};
  std::deque<Client> clients_;
  std::vector<Scheduler::FiberPtr> fibers_;
  uint8_t replicas_ = 1;
  bool by_age_ = true, paused_ = false, ended_ = false;
  Nanos chain_pause_ = 0;
  // The first `first_chains_` chains are put quickly, to fill the cluster.
  uint32_t first_chains_ = 0, num_chains_ = 0;
};

}  // namespace kvstore::sim
