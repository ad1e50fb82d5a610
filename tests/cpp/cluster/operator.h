// Implements an operator's actions on one host of a simulated cluster. They must run on a fiber.
#pragma once

#include "cluster/cluster.h"

namespace kvstore::sim {

class Operator : public Process {
 public:
  explicit Operator(Cluster& cluster) : cluster_(cluster) {}

  void start_if_down(NodeHost& node) {
    if (node.running() == nullptr)
      cluster_.start(node, scheduler_.chance(50) ? 0 : scheduler_.draw_time(0, 3 * kSecond));
  }
  void stop(NodeHost& node) {
    if (node.running() == nullptr) return;
    cluster_.log("the node on host ", node.host, " gets SIGTERM");
    const uint64_t epoch = node.process->epoch;
    node.process->terminate();
    while (cluster_.node_with(epoch) != nullptr) scheduler_.sleep(kSecond / 10);
  }
  void kill(auto& machine) {
    cluster_.log("the process on host ", machine.host, " is killed");
    machine.process.reset();
  }
  void drain(NodeHost& node, Nanos wait_max) {
    if (node.running() == nullptr) return;
    cluster_.log("the operator drains host ", node.host);
    const uint64_t epoch = node.process->epoch;
    node.process->node->replication().begin_drain(Replicas::Scope::kAll);
    const auto runs = [&] {
      return node.process->node->replication().drain().progress.stage == wire::DrainStage::kRunning;
    };
    for (const Nanos end = cluster_.now() + wait_max;
         cluster_.now() < end && cluster_.node_with(epoch) && runs();)
      scheduler_.sleep(kSecond / 5);
  }
  void cancel_drain(NodeHost& node) {
    if (node.running() == nullptr || node.process->stopping) return;
    cluster_.log("the operator cancels the drain of host ", node.host);
    node.process->node->replication().cancel_drain();
  }

 private:
  Cluster& cluster_;
  Scheduler& scheduler_ = cluster_.scheduler;
};

}  // namespace kvstore::sim
