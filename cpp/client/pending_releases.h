// The releases and aborts that a client still owes a node. Threads: any, but one at a time in pay().
#pragma once

#include <functional>
#include <mutex>
#include <vector>

#include "client/link.h"

namespace kvstore {

class PendingReleases {
 public:
  struct PendingRelease {
    Id attempt;          // to abort
    uint64_t lease = 0;  // to release, if not zero
    uint64_t incarnation = 0;
  };
  void add(const PendingRelease& pending_release) {
    const std::lock_guard lock(mutex_);
    pending_releases_.push_back(pending_release);
  }
  // Calls `send` for each until that fails. Returns whether none is left.
  bool pay(const std::function<bool(const PendingRelease&)>& send) {
    std::unique_lock lock(mutex_);
    while (!pending_releases_.empty()) {
      const auto last = std::ssize(pending_releases_) - 1;  // Other threads only append.
      const PendingRelease pending_release = pending_releases_.back();
      lock.unlock();
      if (!send(pending_release)) return false;
      lock.lock();
      pending_releases_.erase(pending_releases_.begin() + last);
    }
    return true;
  }
  // Writes the releases into the socket without waiting; a frozen node reads them later. Otherwise
  // it would keep the views of a closed store as long as the process lives.
  void write_releases(Link& control, uint64_t incarnation) const {
    const std::lock_guard lock(mutex_);
    for (const PendingRelease& pending_release :
         std::span(pending_releases_).first(std::min(pending_releases_.size(), kUnreadMax))) {
      if (pending_release.lease == 0 || pending_release.incarnation != incarnation) continue;
      if (control.say(wire::Release{pending_release.lease, true}, {0, nullptr, nullptr}) !=
          Io::kDone)
        return;
    }
  }
  bool fit_into_socket() const {
    const std::lock_guard lock(mutex_);
    return pending_releases_.size() <= kUnreadMax;
  }

 private:
  static constexpr size_t kUnreadMax = 64;  // So many releases fit into a socket that nobody reads.
  mutable std::mutex mutex_;
  std::vector<PendingRelease> pending_releases_;  // guarded by mutex_
};

}  // namespace kvstore
