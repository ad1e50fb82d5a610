// What a master answers without the interpreter: the index, who is in, and what nodes report.
//
// Who is in is decided elsewhere (kvstore/master/cluster.py): from who wants to join, and who was
// heard when. The decisions come back by admit() and forget().
//
// Threads: any.
// Owns: the index, and the lives in it of each node's stripes.
#pragma once

#include <atomic>
#include <cstdint>
#include <functional>
#include <map>
#include <memory>
#include <mutex>
#include <optional>
#include <span>
#include <string>
#include <vector>

#include "demand/demand.h"
#include "index/calls.h"
#include "index/cluster_holdings.h"
#include "index/eviction_planner.h"
#include "index/follower.h"
#include "index/index.h"
#include "index/namespaces.h"
#include "index/other_masters.h"
#include "index/planner.h"
#include "index/tenancy.h"
#include "values/types.h"
#include "wire/revocations.h"
#include "wire/sockets.h"
#include "wire/wire_cluster.h"

namespace kvstore {

struct Member {
  NodeNumber number = 0;
  uint64_t epoch = 0;
  std::string address;
  std::string host;
  uint64_t capacity_bytes = 0;
  bool suspect = false;
  wire::NodeCounts counts{};  // as it says itself
  Nanos heard = 0;
  wire::NodeState state{};
  Nanos slow_until = 0, restarts_until = 0;
  std::optional<uint64_t> revocations_seen{};  // A node before wire 3 takes none.
  std::vector<std::string> paths{};            // its addresses, if it has several
};

// A change of one stripe: events in their order, or a piece of all that it holds.
struct StripeNews {
  uint32_t stripe = 0;
  bool begins = false;
  bool ends = false;
  std::vector<BlockEvent> events;
};

class Directory {
 public:
  Directory(uint64_t seed, Nanos now, Nanos repair_after = Planner::kRepairAfter);
  ~Directory() { demand_.curve.stop(); }

  const Index& index() const { return index_; }
  Namespaces& namespaces() { return namespaces_; }
  Planner& planner() { return planner_; }
  EvictionPlanner& evictions() { return evictions_; }
  Tenancy& tenancy() { return tenancy_; }
  Departures& departures() { return departures_; }
  ClusterHoldings& holdings() { return holdings_; }
  Demand& demand() { return demand_; }
  // Of all masters, unless `own`. With a tenant it may leave out the others'.
  wire::DemandIs read_demand(bool own, Nanos now, const std::string& tenant = {}) const;
  Calls& calls() { return calls_; }
  const std::shared_ptr<Revocations>& revocations() const { return revocations_; }
  OtherMasters& other_masters() { return other_masters_; }
  uint64_t name() const { return name_; }  // among masters; it is another after each start
  bool sweep() { return index_.sweep(); }

  // Blocks asked for by matches, and found.
  void count_match(uint64_t asked, uint64_t found) {
    requested_.fetch_add(asked, std::memory_order_relaxed);
    hits_.fetch_add(found, std::memory_order_relaxed);
  }
  uint64_t requested() const { return requested_.load(); }
  uint64_t hits() const { return hits_.load(); }
  OtherMasters::Counts matched_in_cluster(Nanos now) const;  // at all masters

  // ---- who is in
  void admit(Member member,
             Nanos now = 0);       // or what has changed of it, but for its own words
  void forget(NodeNumber number);  // with all it has reported
  std::vector<Member> members() const;
  std::vector<wire::NodeState> states() const;
  void note_slow(std::span<const NodeNumber> nodes, Nanos now);  // as a client has found them
  std::vector<NodeNumber> slow_nodes(Nanos now) const;           // by the clients of any master
  std::vector<uint64_t> own_slow_epochs(Nanos now) const;
  void note_restart(NodeNumber number, Nanos until);
  // Another one with every change that clients should hear of.
  uint64_t version(Nanos now) const;
  // Whether it knows what every node holds: all had time to join, and have told everything.
  bool settled(Nanos now) const {
    return now > settles_.load() && now < awake_until_.load() && all_told_.load() && !behind();
  }

  bool has_all_reports() const { return all_told_.load(); }  // of the nodes that have joined

  // ---- its standing among masters. One that is told nothing leads for ever, in term 0.
  struct Standing {
    uint64_t term = 0;
    bool leads = true;
    bool knows_versions = true;
  };
  Standing standing(Nanos now) const;
  // Both end by the clock, so a process that was frozen wakes without them.
  void stand(uint64_t term, Nanos leads_until, Nanos knows_versions_until, Nanos now);
  bool stores_versions() const { return stores_versions_.load(); }  // stand() was called.
  // Once this is called, a gap between two calls unsettles it: others have heard what it has not.
  void awake(Nanos now);
  // Another master hears more of the nodes, so clients should go there.
  void set_behind(bool behind) { behind_.store(behind); }
  bool behind() const { return behind_.load(); }

  // ---- who wants to be: the descriptor is readable while somebody waits for an answer
  struct Joining {
    uint64_t name = 0;
    Member member;
  };
  uint64_t ask_to_join(Member member);
  std::vector<Joining> take_joining();
  void answer(uint64_t name, NodeNumber number);
  std::optional<NodeNumber> joined(uint64_t name);  // once
  int event_fd() const { return asked_.fd(); }
  // And who has said that it leaves; forget() it.
  void leave(NodeNumber number);
  std::vector<NodeNumber> take_leaving();

  // ---- what nodes say
  enum class Taken : uint8_t { kYes, kStranger, kHalf };  // kHalf: the stripe was never told whole
  bool hear(NodeNumber number, const wire::NodeCounts& counts, Nanos now,
            const wire::NodeState& state = {}, std::optional<uint64_t> revocations_seen = {});
  // All stripes of a message at once: the index then fetches what later keys need beside its work.
  // REQUIRES: each `stripe` < kStripes, and none told whole twice.
  Taken take(NodeNumber number, std::span<const StripeNews> news);
  // Is told all that follows, for as long as somebody keeps it.
  std::shared_ptr<Follower> follow();

 private:
  void look_who_told();
  void tell_followers(const std::function<void(Follower&)>& tell);
  struct Life {
    std::optional<Index::Incarnation> answers;
    std::optional<Index::Incarnation> fills;  // beside it, until it is complete
  };
  struct Reporting {
    std::mutex mutex;
    // Guarded by mutex.
    std::vector<Life> stripes{kStripes};
    size_t num_told = 0;
    bool over = false;
    std::atomic<bool> told{false};  // all of them
  };
  void complete(Reporting& reporting, uint32_t stripe);

  Index index_;
  Planner planner_;
  EvictionPlanner evictions_{index_};
  Namespaces namespaces_;
  Tenancy tenancy_;
  Departures departures_;
  ClusterHoldings holdings_{index_, tenancy_};
  Demand demand_{holdings_, departures_, true};
  Calls calls_;
  OtherMasters other_masters_;
  const std::shared_ptr<Revocations> revocations_ = std::make_shared<Revocations>();
  const uint64_t name_ = random_id().high | 1;
  std::atomic<Nanos> settles_, awake_until_{kNever};
  std::atomic<bool> stores_versions_{false}, behind_{false};
  std::atomic<uint64_t> requested_{0}, hits_{0};
  std::atomic<bool> all_told_{true};  // all their stripes, but for nodes that are silent
  Event asked_;
  std::mutex followers_mutex_;  // guards the next one; behind all others
  std::vector<std::weak_ptr<Follower>> followers_;
  mutable std::mutex mutex_;
  // Guarded by mutex_.
  std::map<NodeNumber, Member> members_;
  std::map<NodeNumber, std::shared_ptr<Reporting>> reporting_;
  uint64_t version_ = random_id().high;  // another for each start of the master
  uint64_t term_ = 0;
  Nanos leads_until_ = kNever, knows_versions_until_ = kNever;
  uint64_t next_joining_ = 1;
  std::vector<Joining> joining_;
  std::map<uint64_t, std::vector<std::string>> joining_paths_;  // by epoch, until admit()
  std::map<uint64_t, NodeNumber> joined_;
  std::vector<NodeNumber> leaving_;
};

}  // namespace kvstore
