// Removal is the client's state machine for a removal, unpin or clear, which must reach every
// member of a cluster. The caller performs the action that step() returns, and reports the result.
//
//   1. List the members.
//   2. Apply the operation on those not reached yet.
//   3. Repeat until the list has no new member, since a node that has just joined may have copied
//      the blocks from the others.
//   4. Defer the operation for absent members: the master stores it until they return.
//
// Step 4 covers members that the master no longer lists. It also covers listed members whose
// process has ended, if the master stores removals durably (master/member_records.h). An
// unresponsive member may still serve reads, so a removal or clear fails until the masters stop
// listing it. An unpin is deferred for such a member instead.
// Threads: an object belongs to one thread. It does no I/O, and callers pass the time.
#pragma once

#include <map>
#include <set>
#include <string>
#include <vector>

#include "wire/wire_cluster.h"

namespace kvstore {

// A MemberList is a client's snapshot of the cluster's membership.
struct MemberList {
  struct Node {
    uint64_t epoch = 0;
    std::string address;
    bool keeps = false;
    uint16_t version = 0;
  };
  std::vector<Node> nodes;
  bool fresh = false;   // The list is fresh if a master has just sent it, and cached otherwise.
  bool defers = false;  // If set, the master accepts deferred removals (wire version 4 or later).
  // wire::Located documents the fields below.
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

  // Returns whether the next kList step asks the master. An unreachable master is not asked twice
  // in a row.
  bool asks_master() const { return asks_master_; }
  void on_list(MemberList list, Nanos now);

  const std::vector<MemberList::Node>& targets() const { return targets_; }
  struct Answer {
    enum Result : uint8_t {
      kSilent,
      kApplied,
      // A restart may undo the change: the node's journal is failing, or an unpin found blocks that
      // are not restored yet.
      kMayNotLast,
      kNobodyListens,  // Every address of the node refused the connection.
      kOtherProcess,   // A different node process now answers at the address.
    };
    Result result = kSilent;
    uint64_t member_records = 0;  // The node last saw a membership with this digest.
    bool is_dead() const { return result == kNobodyListens || result == kOtherProcess; }
  };
  // REQUIRES: there is one answer for each of targets(), in the same order.
  void on_answers(const std::vector<Answer>& answers, Nanos now);

  // Returns the epochs of the absent members to defer the removal for. The list may be empty.
  const std::vector<uint64_t>& to_defer_for() const { return to_defer_; }
  void on_deferred(const wire::Deferred& reply, Nanos now);

  // The caller must first sleep for timing.cluster.cluster_retry.
  void on_paused() {
    step_ = Step::kList;
    asks_master_ = true;
  }

  // Returns the sum of the epochs of the nodes that have applied the operation.
  uint64_t applied_at() const { return applied_at_; }

  // The accessors below describe a removal that has failed.
  const std::string& error() const { return error_; }
  // Returns whether the removal failed only because journals could not be written. error() then
  // lists the nodes.
  bool is_not_journaled() const { return is_not_journaled_; }
  const char* remedy() const { return remedy_; }
  // Returns the epochs of the nodes that made the removal fail.
  const std::vector<uint64_t>& blocking() const { return blocking_; }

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
  // reached_ maps each finished node's epoch to the membership digest that it reported, or zero.
  std::map<uint64_t, uint64_t> reached_;
  std::map<uint64_t, std::string> away_;  // away_ maps each absent node's epoch to its address.
  std::set<uint64_t> deferred_;
  std::vector<uint64_t> to_defer_, blocking_;
  std::optional<uint64_t> deferred_membership_;
  bool waited_for_members_ = false, asks_master_ = true, is_not_journaled_ = false;
  uint64_t applied_at_ = 0;
  std::string error_;
  const char* remedy_ = "";
};

}  // namespace kvstore
