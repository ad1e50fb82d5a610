// Reports a node's blocks to one master, and applies its replies. It is a step machine:
//
//   dial() → on_connected() → on_joined() → next_report() → on_reply() → next_report() ...
//   on_lost(), after any of these → dial() ...
//
// After each join it sends all blocks, and then the changes round after round.
// Threads: one. No clock or socket in here: `now` is an argument.
#pragma once

#include <deque>

#include "client/route.h"
#include "member/agent.h"

namespace kvstore {

class Reporter {
 public:
  // `index` is below kMastersMax, and no other reporter's.
  Reporter(Agent& agent, size_t index, Address master);
  ~Reporter() { agent_.lease.drop(index_); }
  Reporter(const Reporter&) = delete;
  Reporter& operator=(const Reporter&) = delete;

  const Address& dial() const { return addresses_[turn_ % addresses_.size()]; }
  bool has_other_addresses() const { return addresses_.size() > 1; }
  // Returns nothing if another reporter serves this master.
  std::optional<wire::Join> on_connected(uint64_t master_epoch, uint16_t version,
                                         Advertised advertised, Nanos now);
  // Returns why the master has not let the node in, or nothing.
  std::string on_joined(const wire::Joined& joined, Nanos now);

  // Returns nothing when the round is over. The next one is due after pause(), or when somebody
  // waits for it (node/report.h).
  std::optional<wire::Report> next_report(Nanos now);
  bool on_reply(wire::Reported reply, Nanos now);  // False: the master does not know this node.
  Nanos pause() const;

  // Returns when to dial again. An empty error is not logged.
  Nanos on_lost(const std::string& error, Nanos now);
  // A node that `stays` remains a member, with no blocks, since it may bring them back.
  wire::Report last_report(bool stays, Nanos now);

 private:
  // What one connection has been sent.
  struct Connection {
    uint32_t number = 0;  // of this node there; zero until it has joined
    uint16_t version = 0;
    std::optional<uint64_t> round;
    std::deque<wire::Report> unsent;  // of that round
    bool resyncs = false;             // The round goes on after them.
    wire::CopyDelta delta;            // for its last report
    Nanos asked_at = 0;
    uint64_t namespaces_reported = 0, versions_seen = 0;
    uint64_t revocations_reported = 0, revocations_seen = 0;
    std::vector<wire::NamespaceUse> uses_reported;
    std::vector<uint64_t> unacknowledged;  // the names of missed removals
  };
  bool takes_plans() const;
  void begin_round(Nanos now);
  std::vector<uint64_t> take_durable_removals();
  bool is_report_due(Nanos now) const;
  std::vector<wire::Prompt> take_prompts();
  void describe(wire::Report* report, Nanos now) const;
  void count(Nanos now);
  bool uses_are_urgent();
  void add_uses(wire::Report* report, Nanos now);
  void apply(std::span<const wire::NamespaceVersion> versions, std::span<const wire::Missed> missed,
             Nanos now);

  Agent& agent_;
  Node& node_;
  const size_t index_;
  std::vector<Address> addresses_;  // the one that was given, and then those that the master names
  size_t turn_ = 0, failovers_left_ = 0;
  Connection connection_;
  Advertised advertised_;
  wire::NodeCounts counts_;
  TierUsage tier_;
  Nanos counted_at_ = 0, replied_at_ = 0, uses_reported_at_ = 0;
  uint32_t drain_reported_ = 0;
  bool was_restoring_ = true;
  uint64_t uses_wanted_ = 0, committed_reported_ = 0;
  std::string logged_;  // the last error
  Nanos logged_at_ = 0;
};

}  // namespace kvstore
