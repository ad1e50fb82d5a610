// A client's decisions in a removal, an unpin or a clear, which must reach every member of a cluster.
// It is a step machine: the caller does what step() names, and reports the result.
//
//   list the members → apply it at the new ones → list again ... → defer it for the forgotten → done
//
// The list is taken again since a node that joins meanwhile may have copied blocks from the others.
// It is also deferred for a listed member whose process has ended, if the master stores that durably
// (master/member_records.h). A silent member may still serve, so it fails a removal or a clear until the
// masters no longer list it. An unpin is deferred for it too.
// Threads: one. No clock or socket in here: `now` is an argument.
#pragma once

#include <map>
#include <set>
#include <string>
#include <vector>

#include "wire/wire_cluster.h"

namespace kvstore {

// The members as a client knows them.
struct MemberList {
  struct Node {
    uint64_t epoch = 0;
    std::string address;
    bool keeps = false;
    uint16_t version = 0;
  };
  std::vector<Node> nodes;
  bool fresh = false;   // A master has just answered. Otherwise this is what the client remembers.
  bool defers = false;  // The master speaks wire 4.
  // These are as in wire::Located.
  uint64_t member_records = 0;
  bool any_forgotten = false;
  Nanos complete_in = 0;
  std::vector<uint64_t> forgotten;
  bool stores_removals = false;
};

class Removal {
 public:
  enum class Kind : uint8_t { kRemove, kUnpin, kClear };
  enum class Step : uint8_t { kList, kApply, kDefer, kPause, kDone, kFailed };
  Removal(Kind kind, Nanos timeout, Nanos now)
      : kind_(kind), timeout_(timeout), deadline_(later(now, timeout)) {}

  Step step() const { return step_; }
  Nanos deadline() const { return deadline_; }

  bool asks_master() const {
    return asks_master_;
  }  // One that is away is not asked twice in a row.
  void on_list(MemberList list, Nanos now);

  const std::vector<MemberList::Node>& targets() const { return targets_; }
  struct Answer {
    enum Result : uint8_t {
      kSilent,
      kApplied,
      kMayNotLast,     // Its journal fails, or an unpin has met blocks that are not restored yet.
      kNobodyListens,  // at any of its addresses
      kOtherProcess,   // Another epoch answers at its address.
    };
    Result result = kSilent;
    uint64_t member_records = 0;  // as in wire::Applied
    bool is_dead() const { return result == kNobodyListens || result == kOtherProcess; }
  };
  void on_answers(const std::vector<Answer>& answers, Nanos now);  // one for each target

  const std::vector<uint64_t>& to_defer_for() const { return to_defer_; }  // It may be empty.
  void on_deferred(const wire::Deferred& reply, Nanos now);

  void on_paused() {
    step_ = Step::kList;
    asks_master_ = true;
  }  // after timing.cluster.cluster_retry

  uint64_t applied_at() const { return applied_at_; }  // It is the sum of those nodes' epochs.

  // Of a removal that has failed.
  const std::string& error() const { return error_; }
  bool is_not_journaled() const { return is_not_journaled_; }  // error() then names the nodes.
  const char* remedy() const { return remedy_; }
  const std::vector<uint64_t>& blocking() const {
    return blocking_;
  }  // the epochs of the nodes to blame

 private:
  void finish(Nanos now);
  std::string absent_nodes() const;
  void retry(std::string error, Nanos now, const char* remedy = "");

  const Kind kind_;
  const Nanos timeout_;
  Nanos deadline_;
  Step step_ = Step::kList;
  MemberList list_;
  std::vector<MemberList::Node> targets_;
  std::map<uint64_t, uint64_t> reached_;  // by epoch: the roster that the node knows, or zero
  std::map<uint64_t, std::string> away_;  // by epoch: the address
  std::set<uint64_t> deferred_;
  std::vector<uint64_t> to_defer_, blocking_;
  std::optional<uint64_t> deferred_membership_;
  bool waited_for_members_ = false, asks_master_ = true, is_not_journaled_ = false;
  uint64_t applied_at_ = 0;
  std::string error_;
  const char* remedy_ = "";
};

}  // namespace kvstore
