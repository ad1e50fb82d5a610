// Reports a node's blocks to one master, and applies its replies: versions, quotas,
// revocations and orders.
//
// It joins, sends all blocks, and then sends the changes round after round. After a lost connection
// it joins again and resyncs.
// Threads: one of its own.
#pragma once

#include <atomic>
#include <functional>
#include <memory>
#include <string>
#include <thread>
#include <vector>

#include "client/link.h"
#include "client/route.h"
#include "member/listing.h"
#include "member/match_relay.h"
#include "member/orders.h"
#include "node/node.h"
#include "wire/revocations.h"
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
    LogEvent log;
    std::function<void()> reported;  // It is called after each round that somebody waits for.
    std::shared_ptr<Revocations> revocations;  // of the node's server
    std::shared_ptr<MatchRelay> matches = std::make_shared<MatchRelay>();
    std::vector<std::string> paths{};  // of its server
    Fabrics nics{};                    // the same
    std::shared_ptr<Listing> listing = std::make_shared<Listing>();
  };
  // `index` is below kMastersMax, and no other reporter's. The references outlive it.
  Reporter(const Options& options, Orders& orders, size_t index, Address master);
  ~Reporter();
  Reporter(const Reporter&) = delete;
  Reporter& operator=(const Reporter&) = delete;

  const Address& master() const { return master_; }
  void end(bool leaves);  // It does not wait. With `leaves` it reports that the node is gone.

 private:
  void run();
  // Returns null and an error, which is empty if another reporter serves this master.
  std::unique_ptr<Link> join(uint32_t* number, std::string* error);
  // Sends one round, if there is anything to report. Returns false when the connection has ended.
  bool report(Link& link, uint32_t number, std::string* error);
  bool uses_are_urgent();
  void add_uses(wire::Report* message);
  void add_room(wire::Report* message) const;
  void on_reply(wire::Reported reported, uint16_t version);
  void on_revocations(const wire::Reported& reported, uint16_t version);
  void count();
  wire::NodeState state(uint32_t number) const;
  void leave(Link& link, uint32_t number);
  Patience patience(Nanos most) const { return {monotonic_now() + most, &ending_}; }

  const Options& options_;
  Node& node_;
  Orders& orders_;
  const size_t index_;
  const Address master_;
  std::atomic<bool> ending_{false}, leaves_{false};
  uint64_t namespaces_reported_ = 0;   // of the table's changes
  uint64_t news_seen_ = 0;             // of the master's
  uint64_t revocations_reported_ = 0;  // of the node's changes
  uint64_t revocations_seen_ = 0;      // of the master's
  wire::NodeCounts counts_;
  DiskUsage disks_;
  Nanos counted_ = 0;
  Nanos answered_ = 0;  // when the master last replied
  Advertised advertised_;
  uint32_t drain_reported_ = 0;
  bool was_restoring_ = true;
  std::vector<wire::NamespaceUse> uses_reported_;
  Nanos uses_reported_at_ = 0;
  uint64_t uses_wanted_ = 0;
  uint64_t committed_reported_ = 0;  // bytes
  Nanos ssd_warned_at_ = 0;
  std::thread thread_;
};

}  // namespace kvstore
