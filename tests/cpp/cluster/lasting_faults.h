// Injects faults that do not heal by themselves, one at a time, into a healthy cluster. Client
// calls must keep completing during each fault. All functions must run on a fiber.
#pragma once

#include "cluster/checkers.h"
#include "cluster/operator.h"

namespace kvstore::sim {

class LastingFaults {
 public:
  LastingFaults(Cluster& cluster, Operator& by, CallsGoOn& calls)
      : cluster_(cluster), operator_(by), calls_(calls) {}

  // Injects one random fault, and returns when all processes run again.
  // REQUIRES: all processes run, and Cluster::owes_removals() is true.
  void cause_one() {
    const size_t at = scheduler_.draw(cluster_.nodes.size());
    NodeHost& node = cluster_.nodes[at];
    if (const uint64_t kind = scheduler_.draw(7); kind == 0 && node.disk) {
      turn_read_only(node);
    } else if (kind == 1 && node.disk) {
      clone(node, cluster_.nodes[(at + 1) % cluster_.nodes.size()]);
    } else if (kind == 2 && cluster_.etcd.kind == StateKind::kEtcd) {
      restore_etcd(node);
    } else if (kind == 3) {
      restart_each();
    } else {
      lose(node);
    }
    calls_.end();
    for (NodeHost& each : cluster_.nodes) operator_.start_if_down(each);
  }

 private:
  static constexpr Nanos kWatched = 10 * kSecond, kSilenceMax = 30 * kSecond;

  void end_process(NodeHost& node) {
    scheduler_.chance(50) ? operator_.kill(node) : operator_.stop(node);
  }

  void turn_read_only(NodeHost& node) {
    calls_.begin(text_of("the disk of host ", node.host, " turns read-only"));
    node.disk->read_only_until = kNever;
    scheduler_.sleep(kWatched);
    if (scheduler_.chance(50)) {
      end_process(node);
      operator_.start_if_down(node);
      scheduler_.sleep(kWatched);
    }
    end_process(node);
    node.disk->read_only_until = 0;
  }

  void clone(NodeHost& node, NodeHost& other) {
    calls_.begin(text_of("the disk of host ", node.host, " is cloned for host ", other.host));
    operator_.stop(node);
    std::optional<FakeDisk> disk = node.disk->clone();
    operator_.start_if_down(node);
    scheduler_.sleep(kWatched);
    if (scheduler_.chance(50)) end_process(node);
    operator_.kill(other);
    std::swap(disk, other.disk);
    operator_.start_if_down(other);
    scheduler_.sleep(kWatched);
    operator_.kill(other);
    std::swap(disk, other.disk);
  }

  void restore_etcd(NodeHost& node) {
    const bool wipes = scheduler_.chance(30);
    const FakeEtcd snapshot = wipes ? FakeEtcd() : cluster_.etcd;
    operator_.kill(node);
    cut_off(node, kNever);
    scheduler_.sleep(cluster_.limits.suspect + kSecond);
    cluster_.forget(node);
    scheduler_.sleep(kWatched);
    calls_.begin(wipes ? "etcd is wiped" : "etcd is restored");
    cluster_.etcd.restore(snapshot);
    scheduler_.sleep(kWatched);
    cut_off(node, 0);
  }

  void restart_each() {
    calls_.begin("the nodes restart in turn");
    for (NodeHost& node : cluster_.nodes) {
      operator_.stop(node);
      scheduler_.sleep(scheduler_.draw_time(0, 4 * kSecond));
      operator_.start_if_down(node);
      scheduler_.sleep(kSecond);
    }
  }

  // Takes a node away. Later it either returns unchanged, or a new host takes over its address.
  void lose(NodeHost& node) {
    if (const uint64_t way = scheduler_.draw(3); way == 0) {
      calls_.begin(text_of("host ", node.host, " falls silent"), kSilenceMax);
      cut_off(node, kNever);
      scheduler_.sleep(kSilenceMax);
    } else if (way == 1) {
      calls_.begin(text_of("host ", node.host, " is scaled in"));
      operator_.drain(node, kWatched);
      operator_.stop(node);
    } else {
      calls_.begin(text_of("the node on host ", node.host, " crashes"));
      operator_.kill(node);
    }
    scheduler_.sleep(kWatched);
    if (scheduler_.chance(15)) remove_in_many_namespaces(node);
    if (scheduler_.chance(50)) {
      operator_.kill(node);
      if (node.disk) node.disk = {scheduler_.draw(UINT64_MAX) | 1, node.disk->capacity_bytes};
      node.could_be_stored_at = kNever;
    }
    cut_off(node, 0);
  }

  // Sends the removals only to the master, because so many namespaces would slow the nodes down.
  void remove_in_many_namespaces(const NodeHost& node) {
    cluster_.forget(node);
    const MasterHost& master = cluster_.masters.front();
    for (int space = 0; space < 1200; ++space) {
      wire::Located membership;
      master.process->master->describe_membership("", &membership, cluster_.now());
      if (membership.forgotten.empty()) break;
      Connection connection(cluster_.network, master.host, wire::kVersionMax,
                            record_of(text_of("job ", space)));
      wire::Deferred reply{"no master answers"};
      if (connection.open(master.addresses.front(), kSecond) == Result::kDone)
        connection.ask(wire::Defer{false, keys_of(0, 256), membership.forgotten}, &reply, kSecond);
      calls_.on_returned("a removal in a new namespace", cluster_.now(),
                         {.done = reply.error.empty(), .error = reply.error});
    }
    scheduler_.sleep(kWatched);
  }

  void cut_off(const NodeHost& node, Nanos until) {
    for (size_t host = 0; host < cluster_.num_hosts; ++host)
      cluster_.network.cut[std::minmax(host, node.host)] = until;
  }

  Cluster& cluster_;
  Scheduler& scheduler_ = cluster_.scheduler;
  Operator& operator_;
  CallsGoOn& calls_;
};

}  // namespace kvstore::sim
