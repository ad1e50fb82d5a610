// An Agent holds a node's cluster logic, as a set of state machines. They use no clock or socket,
// so they can run both on real threads (membership.h) and in the simulation.
//   reporter.h     reports the node's blocks to one master
//   orders.h       tracks the leader, and takes its replica scans and copy orders
//   pulls.h        copies blocks from other nodes
//   restoration.h  serves restored blocks after a restart, and applies missed removals
// Any thread may call an Agent.
#pragma once

#include "member/match_relay.h"
#include "member/membership_lease.h"
#include "member/orders.h"
#include "member/restoration.h"
#include "values/placement.h"
#include "wire/revocations.h"

namespace kvstore {

struct AgentOptions {
  std::shared_ptr<Node> node;
  uint64_t epoch = 0;
  std::string host;
  std::vector<std::string> paths{};  // `paths` lists the node's addresses, if it has several.
  // copy_rate limits block copies between nodes, in bytes per second. Zero means unlimited.
  uint64_t copy_rate = 0;
  double hot_fraction = 0;  // Replicas of hot blocks may fill this fraction of the pool.
  std::shared_ptr<Revocations> revocations = std::make_shared<Revocations>();
  LogEvent log{};
  // Some requests, such as puts, wait until the node has reported their changes to the masters.
  // This callback wakes those requests.
  std::function<void()> on_reported{};
  std::string release{};
  // disks_full is the number of SSD folders whose file system is full. The caller keeps it up to
  // date, and the Agent reports it to the masters.
  std::shared_ptr<std::atomic<uint32_t>> disks_full = std::make_shared<std::atomic<uint32_t>>();
};

class Agent {
 public:
  // The `on_work` callback runs when there are new blocks to copy from other nodes, or when
  // do_chores() has work.
  Agent(AgentOptions given, std::function<void()> on_work, Nanos now)
      : options(std::move(given)),
        node(*options.node),
        pulls(node, options.hot_fraction),
        orders(node, pulls, options.log),
        restoration(node, options.log, now),
        wake(std::move(on_work)) {
    if (node.tier() != nullptr) node.tier()->begin_run();
    node.replication().join(host_id(options.host), options.copy_rate);
    node.report_rounds().set_in_cluster(true);
  }
  ~Agent() { node.report_rounds().set_in_cluster(false); }
  Agent(const Agent&) = delete;
  Agent& operator=(const Agent&) = delete;

  // Does slow background work, and returns the time of the next call. Do not call it on a thread
  // that reports to a master, because a late report delays puts.
  Nanos do_chores(Nanos now) {
    const Nanos next = restoration.advance(now);
    orders.list_blocks(now);
    return next;
  }
  // Returns why the node is not ready, or an empty string if it is.
  const char* why_unready() {
    if (node.report_rounds().num_answering() == 0) return "the master does not answer";
    if (!restoration.is_reported()) return "it does not serve its restored blocks yet";
    return node.replication().draining() ? "draining" : "";
  }
  // Prepares the node for shutdown. Returns true if the node may still have blocks after a restart.
  // REQUIRES: the node has stopped serving requests.
  bool prepare_stop(Nanos now);

  const AgentOptions options;
  Node& node;
  Pulls pulls;
  Orders orders;
  Restoration restoration;
  MatchRelay matches;
  MembershipLease lease;
  const std::function<void()> wake;
};

}  // namespace kvstore
