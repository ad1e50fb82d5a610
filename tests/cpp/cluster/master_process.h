// Simulates a master process. It runs the real Master and its service, with models of etcd and of
// the Python leader election (kvstore/master/leadership.py).
#pragma once

#include "cluster/world.h"
#include "master/service.h"

namespace kvstore::sim {

enum class StateKind : uint8_t { kNone, kFile, kEtcd };

// FakeEtcd also models a state file, which is always reachable and has no leases.
struct FakeEtcd {
  StateKind kind = StateKind::kNone;
  size_t host = 0;
  Nanos away_until = 0, full_until = 0;
  std::vector<wire::Quota> quotas{};
  std::map<std::string, uint32_t> versions{};
  std::map<std::string, std::string> member_records{};
  struct Lease {
    Nanos until = 0;
    size_t nodes = 0;  // The lease's master hears from this many nodes.
  };
  std::map<uint64_t, Lease> leases{};  // Leases are keyed by the master's epoch.
  uint64_t leader = 0, term = 0, restores = 0;

  void restore(const FakeEtcd& snapshot) {
    versions = snapshot.versions;
    member_records = snapshot.member_records;
    ++restores;
  }
};

class MasterProcess : public Process {
 public:
  MasterProcess(World& world, FakeEtcd& etcd, size_t on_host,
                const std::vector<std::string>& addresses, uint16_t version,
                const SilenceLimits& limits)
      : Process{on_host},
        master(std::make_shared<Master>(world.scheduler.draw(UINT64_MAX), limits, world.now())),
        world_(world),
        etcd_(etcd),
        has_membership_(version >= 4),
        listener_(std::make_shared<Listener>(this, epoch, version, serve_master(master),
                                             [this] { on_request(); })) {
    master->hit_stats.curve.stop();
    for (const std::string& address : addresses) world.network.listeners[address] = listener_;
    if (addresses.size() > 1) master->set_paths(addresses);
    if (etcd.kind == StateKind::kNone) {
      master->tenancy.set_quotas({});
    } else {
      if (has_membership_) master->registry.await_store();
      master->set_leadership(0, 0, 0, world.now());
      fibers_.push_back(world.scheduler.spawn(*this, [this] { follow_state(); }));
    }
    fibers_.push_back(world.scheduler.spawn(*this, [this] { tick(); }));
  }
  ~MasterProcess() {
    for (const auto& fiber : fibers_) world_.scheduler.cancel(fiber);
    listener_->close();
  }
  MasterProcess(const MasterProcess&) = delete;
  MasterProcess& operator=(const MasterProcess&) = delete;

  bool leads() const { return master->leadership.state(world_.now()).leads; }
  bool is_ready() {
    return ready_ = ready_ || (master->settled(world_.now()) &&
                               (read_at > 0 || etcd_.kind == StateKind::kNone));
  }
  std::optional<MemberStatus> member(uint64_t node_epoch) const {
    for (MemberStatus& each : master->members(world_.now())) {
      if (each.node.epoch == node_epoch) return std::move(each);
    }
    return std::nullopt;
  }

  const std::shared_ptr<Master> master;
  const uint64_t epoch = random_id().low;
  // The checkers use the following members, which are independent of the master's stored state.
  std::set<uint64_t> admitted;  // The nodes of these epochs have joined this master.
  Nanos read_at = 0;            // The master last read the stored state at this time.
  std::function<void(uint64_t node_epoch)> on_could_store = [](uint64_t) {};

 private:
  void tick() {
    while (true) {
      if (etcd_.kind == StateKind::kEtcd) master->leadership.note_awake(world_.now());
      for (const wire::ClusterNode& node : master->tick(world_.now()))
        world_.log("the master on host ", host, " strikes off host ",
                   world_.network.hosts.at(node.address));
      on_request();
      world_.scheduler.sleep(timing.master.master_tick);
    }
  }
  void on_request() {
    if (std::exchange(member_changes_, master->member_changes()) != member_changes_) {
      for (const MemberStatus& each : master->members(world_.now())) {
        if (!each.node.suspect) admitted.insert(each.node.epoch);
      }
    }
    std::ranges::move(master->calls.take(), std::back_inserter(calls_));
    if (has_work()) world_.scheduler.raise(has_work_);
  }

  bool has_work() const { return !calls_.empty() || master->registry.wants_sync(); }
  void follow_state() {
    while (true) {
      const bool synced = sync() && store_versions();
      if (!synced) master->registry.on_failure("etcd is away");
      for (const Calls::Call& call : std::exchange(calls_, {}))
        master->calls.answer(call.name, synced ? clear(call) : 0U);
      listener_->look_again();
      if (!has_work()) world_.scheduler.wait(&has_work_, world_.now() + timing.etcd.sync);
    }
  }
  // Simulates sending a request to etcd, and returns whether it arrived. On success, the caller
  // applies the request to `etcd_` and then calls reply().
  bool reach() {
    world_.scheduler.sleep(world_.scheduler.draw_time(0, 3 * kMillisecond));
    if (etcd_.kind == StateKind::kFile ||
        (world_.now() >= etcd_.away_until && !world_.network.is_cut(host, etcd_.host)))
      return true;
    world_.scheduler.sleep(timing.etcd.request);
    return false;
  }
  bool is_full() const { return world_.now() < etcd_.full_until; }
  bool reply() { return reach(); }

  bool sync() {
    const Nanos began = world_.now();
    const std::set<uint64_t> joined = admitted;
    const bool was_known = read_at > 0;
    MemberRecords::Writes writes =
        has_membership_ ? master->registry.take_writes() : MemberRecords::Writes();
    if (!writes.in_order.empty() && !reach()) return false;
    const bool is_refused = !writes.in_order.empty() && is_full();
    if (is_refused) writes = {};
    for (const auto& [key, value] : writes.in_order)
      value ? void(etcd_.member_records[key] = *value) : void(etcd_.member_records.erase(key));
    if (!reach()) return false;
    for (const uint64_t node_epoch : is_refused || !was_known ? std::set<uint64_t>() : joined)
      on_could_store(node_epoch);
    const Nanos read = world_.now();
    const auto [leads, behind] =
        etcd_.kind == StateKind::kEtcd ? elect(began) : std::pair(true, false);
    const FakeEtcd stored = etcd_;
    if (!reply()) return false;
    const bool rewound = std::exchange(restores_, stored.restores) != stored.restores;
    read_at = read;
    stored_versions_ = stored.versions;
    for (const auto& [digest, version] : stored.versions) master->namespaces.raise(digest, version);
    master->tenancy.set_quotas(stored.quotas);
    if (has_membership_)
      master->registry.on_read(writes.ticket, stored.member_records, rewound, world_.now());
    const bool alone = etcd_.kind == StateKind::kFile;
    master->set_leadership(stored.term,
                           alone   ? kNever
                           : leads ? began + timing.etcd.leads
                                   : 0,
                           alone ? kNever : began + timing.etcd.holds, world_.now());
    master->leadership.set_behind(behind);
    return !is_refused;
  }
  // Returns whether this master leads, and whether another hears more of the nodes.
  std::pair<bool, bool> elect(Nanos began) {
    std::erase_if(etcd_.leases,
                  [&](const auto& lease) { return lease.second.until <= world_.now(); });
    if (!etcd_.leases.contains(etcd_.leader)) etcd_.leader = 0;
    const auto nodes = static_cast<size_t>(
        std::ranges::count_if(master->members(world_.now()),
                              [](const MemberStatus& each) { return !each.node.suspect; }));
    etcd_.leases[epoch] = {world_.now() + timing.etcd.lease, nodes};
    if (std::ranges::all_of(etcd_.leases,
                            [&](const auto& lease) { return lease.second.nodes <= nodes; }))
      level_at_ = began;
    const bool behind = began - level_at_ > timing.etcd.behind;
    if (etcd_.leader == 0 && !behind && !is_full()) {
      etcd_.leader = epoch;
      world_.log("the master on host ", host, " leads in term ", ++etcd_.term);
    }
    if (etcd_.leader == epoch && behind) etcd_.leases.erase(epoch);
    return {etcd_.leader == epoch && !behind, behind};
  }
  bool store_version(const std::string& digest, uint32_t version) {
    if (!reach() || is_full()) return false;
    etcd_.versions[digest] = std::max(etcd_.versions[digest], version);
    return reply();
  }
  bool store_versions() {
    uint64_t seen = 0;
    return std::ranges::all_of(master->namespaces.changed_since(&seen), [&](const auto& each) {
      return each.version <= stored_versions_[each.digest] ||
             store_version(each.digest, each.version);
    });
  }
  uint32_t clear(const Calls::Call& call) {
    const uint32_t least = std::get<uint32_t>(call.request);
    const uint32_t version = std::max(master->namespaces.version(call.digest) + 1, least);
    if (!store_version(call.digest, version)) return 0U;
    return sync() ? version : 0U;
  }

  World& world_;
  FakeEtcd& etcd_;
  const bool has_membership_;
  const std::shared_ptr<Listener> listener_;
  std::vector<Scheduler::FiberPtr> fibers_;
  Scheduler::Signal has_work_;
  std::vector<Calls::Call> calls_;
  std::map<std::string, uint32_t> stored_versions_;
  Nanos level_at_ = world_.now();
  uint64_t member_changes_ = 0, restores_ = etcd_.restores;
  bool ready_ = false;
};

struct MasterHost {
  size_t host = 0;
  std::vector<std::string> addresses{};
  uint16_t version = wire::kVersionMax;
  std::unique_ptr<MasterProcess> process{};
};

}  // namespace kvstore::sim
