// Tells one master what a node holds, and hands its answers on: versions, quotas and orders.
//
// Life: join → everything → what has changed, round after round; a master that is away is tried
//   again, and then told everything anew.
// Threads: one of its own.
#pragma once

#include <atomic>
#include <functional>
#include <memory>
#include <string>
#include <thread>
#include <vector>

#include "client/link.h"
#include "client/orders.h"
#include "client/route.h"
#include "node/node.h"
#include "wire/wire_cluster.h"

namespace kvstore {

class Reporter {
 public:
  // What the reporters of a node have in common.
  struct Options {
    std::shared_ptr<Node> node;
    Token token;
    uint64_t epoch = 0;
    std::vector<Address> listen;  // as bound
    std::string advertise;        // If it is empty, one of `listen` is chosen at each join.
    Tell tell;
    std::function<void()> reported;  // It is called after each round that somebody waits for.
  };
  // `place` is below kMastersMax, and no other reporter's. The references outlive it.
  Reporter(const Options& options, Orders& orders, size_t place, Address master);
  ~Reporter();
  Reporter(const Reporter&) = delete;
  Reporter& operator=(const Reporter&) = delete;

  const Address& master() const { return master_; }
  void end(bool leaves);  // It does not wait. `leaves`: the master hears that the node is gone.

 private:
  void run();
  // Null with why; that is empty if the master is served by another reporter.
  std::unique_ptr<Link> join(uint32_t* number, std::string* error);
  // One round, or nothing if there is nothing to tell. False, with why: it is over.
  bool report(Link& link, uint32_t number, std::string* error);
  bool uses_are_urgent();
  void tell_uses(wire::Report* message);
  void take(wire::Reported reported, uint16_t version);
  void count();
  wire::NodeState state(uint32_t number) const;
  void leave(Link& link, uint32_t number);
  Patience patience(Nanos most) const { return {monotonic_now() + most, &ending_}; }

  const Options& options_;
  Node& node_;
  Orders& orders_;
  const size_t place_;
  const Address master_;
  std::atomic<bool> ending_{false}, leaves_{false};
  uint64_t namespaces_told_ = 0;  // of the table's changes
  uint64_t news_seen_ = 0;        // of the master's
  wire::NodeCounts counts_;
  DiskUsage disks_;
  Nanos counted_ = 0;
  Nanos answered_ = 0;  // when the master last did
  Advertised advertised_;
  uint32_t drain_told_ = 0;
  std::vector<wire::NamespaceUse> uses_told_;
  Nanos uses_told_at_ = 0;
  uint64_t uses_wanted_ = 0;
  uint64_t committed_told_ = 0;  // bytes
  Nanos ssd_told_at_ = 0;
  std::thread thread_;
};

}  // namespace kvstore
