// Unlike a token key, a name can be put with different values. NamedPutLog queues a node's puts under
// names for a master, which has older values dropped on other nodes (master/named_put_relay.h). The
// log also remembers when the latest puts came, so that the news of an earlier put spares them.
// Threads: any.
#pragma once

#include <algorithm>
#include <deque>

#include "stripes/stripe.h"
#include "wire/wire_named_puts.h"

namespace kvstore {

class NamedPutLog {
 public:
  struct Put {
    const Namespace* space = nullptr;
    wire::NamedPut put;
  };

  struct Arrival {
    uint64_t fingerprint = 0;
    Nanos at = 0;
    // If false, the value was put at some time before `at`, for example on another node.
    bool is_put = false;
    bool is_repeated = false;
  };

  // Records a put, or a copy from another node. After bad_alloc the caller must not store the block.
  void add(const LockedStripe& stripe, const BlockName& name, bool is_put, Nanos now) {
    Recent& recent = recent_[stripe];
    recent.arrivals.push_back({name.fingerprint(), now, is_put});
    if (recent.arrivals.size() > kPutsMax / kStripes) {
      recent.any_earlier.at = recent.arrivals.front().at;
      recent.arrivals.pop_front();
    }
  }

  // Returns the arrival of this node's value. If that is forgotten, the result is no earlier.
  Arrival& last_arrival(const LockedStripe& stripe, const BlockName& name) {
    Recent& recent = recent_[stripe];
    const auto own = std::ranges::find(recent.arrivals.rbegin(), recent.arrivals.rend(),
                                       name.fingerprint(), &Arrival::fingerprint);
    return own == recent.arrivals.rend() ? recent.any_earlier : *own;
  }

  std::vector<Put> take() {
    const std::lock_guard lock(mutex_);
    const auto end = unsent_.begin() + std::min(kPutsInReport, std::ssize(unsent_));
    std::vector<Put> taken(unsent_.begin(), end);
    unsent_.erase(unsent_.begin(), end);
    return taken;
  }
  // Also takes back a put that no master has confirmed.
  void queue(const Put& put) {
    const std::lock_guard lock(mutex_);
    unsent_.push_back(put);
    if (unsent_.size() > kPutsMax) unsent_.pop_front();
  }

 private:
  static constexpr size_t kPutsMax = kBatchBlocksMax;
  static constexpr ptrdiff_t kPutsInReport = 4096;
  struct Recent {
    std::deque<Arrival> arrivals;
    // This stands for the values that have left the list, or were restored after a restart.
    Arrival any_earlier{0, monotonic_now()};
  };

  PerStripe<Recent> recent_;
  std::mutex mutex_;  // Guards unsent_, and comes after a stripe's lock.
  std::deque<Put> unsent_;
};

}  // namespace kvstore
