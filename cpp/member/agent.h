// A node's part in its cluster, as step machines. They decide, and read no clock or socket: messages
// and `now` go in, and messages come out. membership.h runs them on threads, and a simulation on
// virtual time.
//   reporter.h     the reports to one master
//   orders.h       which master leads, its surveys and its orders
//   pulls.h        the copies from other nodes
//   restoration.h  the start with restored blocks, and removals that the node has missed
// Threads: any.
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
  std::vector<std::string> paths{};  // the addresses of the node's server, if it has several
  uint64_t copy_rate = 0;            // in bytes a second; zero has no bound
  double hot_fraction = 0;           // of the pool that hot copies may take
  std::shared_ptr<Revocations> revocations = std::make_shared<Revocations>();
  LogEvent log{};
  std::function<void()> on_reported{};  // It follows each round that somebody waits for.
  std::string release{};
  // The node's owner keeps this count of wire::Report up to date.
  std::shared_ptr<std::atomic<uint32_t>> disks_full = std::make_shared<std::atomic<uint32_t>>();
};

class Agent {
 public:
  // `on_work` is called when there are new pulls or chores.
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

  // Does what takes too long for a reporter, which puts wait for. Returns when to call it again.
  Nanos do_chores(Nanos now) {
    const Nanos next = restoration.advance(now);
    orders.list_blocks(now);
    return next;
  }
  // Says why the node should not count as ready yet, or nothing.
  const char* why_unready() {
    if (node.report_rounds().num_answering() == 0) return "the master does not answer";
    if (!restoration.is_reported()) return "it does not serve its restored blocks yet";
    return node.replication().draining() ? "draining" : "";
  }
  // Removes the blocks that an operator's drain has moved, which would come back from the SSD as
  // duplicates. Returns whether any block outlives this process. REQUIRES: no server uses the node.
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
