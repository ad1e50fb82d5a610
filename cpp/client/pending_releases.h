// PendingReleases queues the lease releases and put aborts that a client has yet to send to a node.
// Threads: all methods are thread-safe, but only one thread may be in flush() at a time.
#pragma once

#include <functional>
#include <mutex>
#include <vector>

#include "client/link.h"

namespace kvstore {

class PendingReleases {
 public:
  struct PendingRelease {
    Id attempt;          // `attempt` is the id of the put to abort, if any.
    uint64_t lease = 0;  // `lease` is the id of the lease to release, or zero to abort a put.
    uint64_t incarnation = 0;
  };
  void add(const PendingRelease& pending_release) {
    const std::lock_guard lock(mutex_);
    pending_releases_.push_back(pending_release);
  }
  // Calls `send` for each entry until a call fails. Returns whether the queue is now empty.
  bool flush(const std::function<bool(const PendingRelease&)>& send) {
    std::unique_lock lock(mutex_);
    while (!pending_releases_.empty()) {
      // This index stays valid while the lock is released, because other threads only append.
      const auto last = std::ssize(pending_releases_) - 1;
      const PendingRelease pending_release = pending_releases_.back();
      lock.unlock();
      if (!send(pending_release)) return false;
      lock.lock();
      pending_releases_.erase(pending_releases_.begin() + last);
    }
    return true;
  }
  // A closing client calls this to send up to kBufferedReleasesMax queued lease releases. Otherwise
  // the node could keep those leases until the client's process exits.
  void write_releases(Link& control, uint64_t incarnation) const {
    const std::lock_guard lock(mutex_);
    for (const PendingRelease& pending_release :
         std::span(pending_releases_)
             .first(std::min(pending_releases_.size(), kBufferedReleasesMax))) {
      if (pending_release.lease == 0 || pending_release.incarnation != incarnation) continue;
      // Do not wait for a reply. A hung node will read the message when it recovers.
      if (control.say(wire::Release{pending_release.lease, true}, {0, nullptr, nullptr}) !=
          Io::kDone)
        return;
    }
  }
  bool fit_into_socket() const {
    const std::lock_guard lock(mutex_);
    return pending_releases_.size() <= kBufferedReleasesMax;
  }

 private:
  // The socket's buffer has room for kBufferedReleasesMax release messages, so sending them never
  // blocks.
  static constexpr size_t kBufferedReleasesMax = 64;
  mutable std::mutex mutex_;
  std::vector<PendingRelease> pending_releases_;  // This queue is guarded by mutex_.
};

}  // namespace kvstore
