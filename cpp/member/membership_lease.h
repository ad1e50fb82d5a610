// MembershipLease tracks how long a node can be sure that it still belongs to the cluster. Replies
// from the masters renew the lease. Once the lease expires, clients may overwrite blocks without
// telling this node (values/upsert_counter.h).
//
// Normally, a reply from any one master renews the lease. But a master that is cut off from etcd
// may not know that the node was removed from the cluster. So when no master can reach etcd, a
// renewal needs replies from all of them.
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
  // Adds a master to those that are expected to renew the lease. `master` is the index of the
  // node's connection to that master.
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
