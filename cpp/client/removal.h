// Removal is the client's state machine for a block removal, unpin or clear, which must reach every
// node of a cluster. The caller performs the action that step() returns, and reports the result.
//
//   1. List the cluster's nodes.
//   2. Apply the operation on those not reached yet.
//   3. Repeat until the list has no new node, since a node that has just joined may have copied the
//      blocks from the others.
//   4. Defer the operation for offline nodes: the master stores it until they return.
//
// A node counts as offline once the master drops it from the node list. If the master persists that
// list (master/member_records.h), it is enough that the node's process has ended.
//
// An unresponsive node may still be serving reads, so removing or clearing blocks fails until the
// master drops that node. An unpin succeeds, and is delivered to the node later.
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
  // `fresh` is true if the list has just come from a master, and false if it is a cached copy.
  bool fresh = false;
  // If set, the master can store block removals for offline nodes (wire version 4 or later).
  bool defers = false;
  // The fields below are copied from the master's wire::Located reply, and are documented there.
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

  // Returns whether to fetch the node list from the master or use the cached one. The cached list
  // is used after a failed fetch.
  bool asks_master() const { return asks_master_; }
  void on_list(MemberList list, Nanos now);

  const std::vector<MemberList::Node>& targets() const { return targets_; }
  struct Answer {
    enum Result : uint8_t {
      kSilent,
      kApplied,
      // The node applied the change but could not persist it, so a restart may undo it. This
      // happens if its journal is unwritable, or if an unpin arrives while it is restoring its
      // pins.
      kMayNotLast,
      kNobodyListens,  // Every address of the node refused the connection.
      kOtherProcess,   // A different node process now answers at the address.
    };
    Result result = kSilent;
    // This is the hash of the cluster membership as the node last saw it.
    uint64_t member_records = 0;
    bool is_dead() const { return result == kNobodyListens || result == kOtherProcess; }
  };
  // REQUIRES: there is one answer for each of targets(), in the same order.
  void on_answers(const std::vector<Answer>& answers, Nanos now);

  // Returns the ids of the offline nodes, if any. The master must deliver the operation to them
  // when they return.
  const std::vector<uint64_t>& to_defer_for() const { return to_defer_; }
  void on_deferred(const wire::Deferred& reply, Nanos now);

  // Starts the next attempt. Call it after sleeping for timing.cluster.cluster_retry.
  void on_paused() {
    step_ = Step::kList;
    asks_master_ = true;
  }

  // Returns a fingerprint of the set of nodes that have applied the operation.
  uint64_t applied_at() const { return applied_at_; }

  // The accessors below describe why the operation failed.
  const std::string& error() const { return error_; }
  // Returns whether the operation failed only because some nodes could not write it to their
  // journals. error() then lists those nodes.
  bool is_not_journaled() const { return is_not_journaled_; }
  const char* remedy() const { return remedy_; }
  // Returns the ids (epochs) of the nodes that made the operation fail.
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
  // reached_ lists the nodes that need no further request. The key is the node's id. The value is
  // the hash of the node list that it reported, or zero.
  std::map<uint64_t, uint64_t> reached_;
  std::map<uint64_t, std::string> away_;  // away_ maps each offline node's epoch to its address.
  std::set<uint64_t> deferred_;
  std::vector<uint64_t> to_defer_, blocking_;
  std::optional<uint64_t> deferred_membership_;
  bool waited_for_members_ = false, asks_master_ = true, is_not_journaled_ = false;
  uint64_t applied_at_ = 0;
  std::string error_;
  const char* remedy_ = "";
};

}  // namespace kvstore
