// Reporter is the state machine that reports a node's blocks to one master and applies the replies.
// Its caller does the I/O:
//   1. Connect to dial(), and send the Join from on_connected().
//   2. Pass the master's answer to on_joined().
//   3. Repeatedly send next_report(), and pass the reply to on_reply().
//   4. After any failure, call on_lost() and start again.
// The first *round* of reports after a join lists all blocks, and later rounds list the changes.
//
// The class is not thread-safe. It uses no clock or socket: callers pass `now`.
#pragma once

#include <deque>

#include "connection/route.h"
#include "member/agent.h"

namespace kvstore {

class Reporter {
 public:
  // REQUIRES: `index` is below kMastersMax, and unique among the node's reporters.
  Reporter(Agent& agent, size_t index, Address master);
  ~Reporter() { agent_.lease.drop(index_); }
  Reporter(const Reporter&) = delete;
  Reporter& operator=(const Reporter&) = delete;

  const Address& dial() const { return addresses_[turn_ % addresses_.size()]; }
  bool has_other_addresses() const { return addresses_.size() > 1; }
  // Returns the request with which the node joins the cluster. Returns nullopt if the node already
  // has another connection to the same master.
  std::optional<wire::Join> on_connected(uint64_t master_epoch, uint16_t version,
                                         Advertised advertised, Nanos now);
  // Returns why the master refused the node, or an empty string if the node has joined.
  std::string on_joined(const wire::Joined& joined, Nanos now);

  // Returns the next report for the master. If there is none, the caller should sleep until it is
  // woken, for example by a put (node/report.h). pause() gives the maximum sleep time.
  std::optional<wire::Report> next_report(Nanos now);
  // Applies a reply. Returns false if the master does not know this node, which must then rejoin.
  bool on_reply(wire::Reported reply, Nanos now);
  Nanos pause() const;

  // Handles a lost connection, and returns the time at which to reconnect. Pass an empty `error` to
  // log nothing.
  Nanos on_lost(const std::string& error, Nanos now);
  // Returns the report to send at shutdown. Set `stays` if the node may come back with its blocks,
  // so that the master keeps it in the cluster as an offline node.
  wire::Report last_report(bool stays, Nanos now);

 private:
  // Connection holds the reporting state that is reset when the connection is lost.
  struct Connection {
    uint32_t number = 0;  // `number` is the id that the master gave this node, or 0 before joining.
    uint16_t version = 0;
    std::optional<uint64_t> round;
    std::deque<wire::Report> unsent;
    // True while the node is resending its whole block list to the master.
    bool resyncs = false;
    // `delta` tells the master how replication is going, for example which copies have finished. It
    // is sent after the changes to the node's block list.
    wire::CopyDelta delta;
    // These puts are sent with `delta`, and kept until the master has answered.
    std::vector<NamedPutLog::Put> named_puts;
    // The dates go to every master, and again on each connection, since it may have forgotten them.
    std::vector<NamedPutLog::Put> dates;
    NamedPutLog::Listing listing_of_dates;
    // The next report answers this master's news of replaced values.
    std::vector<wire::NamedPuts> named_answers;
    // These are the times of the latest report, of the latest report that got a reply, and of the
    // master's latest message.
    Nanos asked_at = 0, heard_at = 0, answered_at = 0;
    uint64_t namespaces_reported = 0, versions_seen = 0;
    uint64_t revocations_reported = 0, revocations_seen = 0;
    std::map<const Namespace*, wire::NamespaceUsage> usage_reported;
    bool has_reported_usage = false;
    // The master resends the remove requests that this node missed while offline. Their ids stay in
    // this list until the node acknowledges them.
    std::vector<uint64_t> unacknowledged;
  };
  bool accepts_eviction_plans() const;
  void begin_round(Nanos now);
  std::vector<uint64_t> take_durable_removals();
  bool is_report_due(Nanos now) const;
  std::vector<wire::Prompt> take_prompts();
  void drop_outdated_puts(Nanos now);
  void describe(wire::Report* report, Nanos now) const;
  void count(Nanos now);
  void end_timed_pins(std::span<const std::string> digests);
  bool usage_is_urgent();
  void add_usage(wire::Report* report, Nanos now);
  void apply(std::span<const wire::NamespaceVersion> versions, std::span<const wire::Missed> missed,
             Nanos now);

  Agent& agent_;
  Node& node_;
  const size_t index_;
  // One master may have several addresses. The first comes from the node's configuration, and the
  // master supplies the others when the node joins.
  std::vector<Address> addresses_;
  size_t turn_ = 0, failovers_left_ = 0;
  Connection connection_;
  Advertised advertised_;
  wire::NodeCounts counts_;
  TierUsage tier_;
  wire::NodeHealth health_;
  Nanos counted_at_ = 0, replied_at_ = 0, usage_reported_at_ = 0;
  Nanos heard_before_ = 0;  // This is `heard_at` of the previous connection.
  uint32_t drain_reported_ = 0;
  bool was_restoring_ = true;
  uint64_t usage_requests_ = 0, committed_reported_ = 0;
  std::string logged_;  // The last logged error is kept to suppress repeats.
  Nanos logged_at_ = 0;
};

}  // namespace kvstore
