// Defines a simulated cluster's hosts, and the actions that an operator can take on them.
#pragma once

#include "cluster/master_process.h"
#include "cluster/node_process.h"

namespace kvstore::sim {

class Cluster : public World {
 public:
  Cluster(uint64_t seed, StateKind state) : World(seed), etcd{state, num_hosts++} {
    // Reports are spaced out, because idle ones would dominate the simulation's run time.
    timing_for_tests.member.report_pause = 40 * kMillisecond;
  }
  ~Cluster() {
    nodes.clear();
    masters.clear();
    scheduler.drop_events();
    timing_for_tests = {};
  }
  Cluster(const Cluster&) = delete;
  Cluster& operator=(const Cluster&) = delete;

  MasterHost& add_master(size_t nics = 1) {
    MasterHost& master = masters.emplace_back();
    master.host = add_host(&master.addresses, nics, 7500);
    return master;
  }
  NodeHost& add_node(size_t nics = 1) {
    NodeHost& node = nodes.emplace_back();
    node.host = add_host(&node.addresses, nics, 7400);
    return node;
  }

  // Both overloads of start() first kill any process that already runs on the host.
  void start(MasterHost& master) {
    log("a master of wire ", master.version, " starts on host ", master.host);
    master.process.reset();
    master.process = std::make_unique<MasterProcess>(*this, etcd, master.host, master.addresses,
                                                     master.version, limits);
    master.process->on_could_store = [this](uint64_t epoch) {
      if (NodeHost* const node = node_with(epoch))
        node->could_be_stored_at = std::min(node->could_be_stored_at, now());
    };
  }
  void start(NodeHost& node, Nanos restoring = 0) {
    std::vector<std::string> addresses;
    for (const MasterHost& master : masters) addresses.push_back(master.addresses.front());
    node.process.reset();
    node.process = std::make_unique<NodeProcess>(*this, node, addresses, restoring);
    if (!node.disk && !node.process->has_kept_pool) node.could_be_stored_at = kNever;
    hosts_of_epochs[node.process->epoch] = node.host;
    log("a node of wire ", node.version, " starts on host ", node.host,
        node.disk ? ", with a disk" : "", node.process->has_kept_pool ? ", with a kept pool" : "");
    take_notices();
  }
  // Removes the node, like `kvstore forget`, at every running master that considers it suspect.
  void forget(const NodeHost& node) {
    log("the operator forgets host ", node.host);
    for (const MasterHost& master : masters) {
      if (master.process == nullptr) continue;
      for (const MemberStatus& member : master.process->master->members(now())) {
        if (member.node.address == node.addresses.front() && member.node.suspect)
          master.process->master->forget(member.node.number);
      }
    }
  }

  NodeHost* node_with(uint64_t epoch) {
    const auto at = std::ranges::find_if(nodes, [&](const NodeHost& node) {
      return node.running() && node.process->epoch == epoch;
    });
    return at == nodes.end() ? nullptr : &*at;
  }
  std::vector<NodeProcess*> running() const {
    std::vector<NodeProcess*> all;
    for (const NodeHost& node : nodes) {
      if (node.running() != nullptr) all.push_back(node.running());
    }
    return all;
  }
  MasterProcess* leader() const {
    const auto at = std::ranges::find_if(masters, [](const MasterHost& master) {
      return master.process && master.process->leads();
    });
    return at == masters.end() ? nullptr : at->process.get();
  }
  uint64_t under_replicated_blocks() const {  // Returns the count that the leading master reports.
    uint64_t sum = 0;
    for (const MemberStatus& member : leader()->master->members(now()))
      sum += member.state.under_replicated_blocks;
    return sum;
  }
  bool has_older_wire(uint16_t than = 4) const {
    const auto is_older = [&](const auto& host) { return host.version < than; };
    return std::ranges::any_of(nodes, is_older) || std::ranges::any_of(masters, is_older);
  }

  // Returns whether masters store removals for absent nodes, which promise 6 depends on.
  bool owes_removals() const { return etcd.kind != StateKind::kNone && !has_older_wire(5); }

  FakeEtcd etcd;
  SilenceLimits limits;
  std::deque<MasterHost> masters;
  std::deque<NodeHost> nodes;
  std::map<uint64_t, size_t> hosts_of_epochs;
};

}  // namespace kvstore::sim
