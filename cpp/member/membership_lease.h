// A node holds a lease on its cluster membership, and replies from the masters renew the lease.
// After the lease expires, the node's blocks may be stale, because clients may overwrite them
// elsewhere (values/upsert_counter.h).
//
// Normally, one master's reply renews the lease. A master that has lost contact with etcd may not
// know that the node was removed, so its reply counts only if all other masters reply too.
//
// All methods are thread-safe.
#pragma once

#include <algorithm>
#include <map>
#include <mutex>

#include "node/node.h"
#include "values/timing.h"

namespace kvstore {

class MembershipLease {
 public:
  // Starts expecting lease renewals from a master. `master` is the index of its connection.
  void expect(Node& node, size_t master) {
    const std::lock_guard lock(mutex_);
    by_master_.try_emplace(master, 0);
    publish(node);
  }
  void drop(size_t master) {
    const std::lock_guard lock(mutex_);
    by_master_.erase(master);
  }
  void on_reply(Node& node, size_t master, Nanos asked_at, bool knows_versions) {
    const std::lock_guard lock(mutex_);
    by_master_[master] = asked_at + timing.member.listed_for;
    if (knows_versions) by_versions_ = std::max(by_versions_, asked_at + timing.member.listed_for);
    publish(node);
  }

 private:
  // REQUIRES: mutex_ is held, and by_master_ is not empty.
  void publish(Node& node) const {
    Nanos by_all = kNever;
    for (const auto& [master, until] : by_master_) by_all = std::min(by_all, until);
    node.limits().listed_until.store(std::max(by_versions_, by_all));
  }

  std::mutex mutex_;
  std::map<size_t, Nanos> by_master_;
  Nanos by_versions_ = 0;
};

}  // namespace kvstore
