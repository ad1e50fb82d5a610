// Unlike a token key, a name can be put with different values. NamedPutLog queues a node's puts under
// names for a master, which has older values dropped on other nodes (master/named_put_relay.h). The
// log also remembers when the latest puts came, so that the news of an earlier put spares them.
// It lists the dates of the latest puts and copies too, for every master (master/name_history.h).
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

  // A client has put the value between these two times, on this node or another.
  struct PutTime {
    Nanos earliest = kLongAgo, latest = kNever;
  };
  struct Arrival {
    uint64_t fingerprint = 0;
    Nanos at = 0;
    PutTime put;
    bool is_put = false;  // It is false if the value has come by a copy or a restart.
    bool is_repeated = false;
  };

  // Records a put, or a copy from another node. After bad_alloc the caller must not store the block.
  void add(const LockedStripe& stripe, const Arrival& arrival) {
    Recent& recent = recent_[stripe];
    recent.arrivals.push_back(arrival);
    if (recent.arrivals.size() > kPutsMax / kStripes) {
      recent.any_earlier = before(recent.arrivals.front().at);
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

  void add_date(const Put& date, Nanos now) {
    const std::lock_guard lock(mutex_);
    dates_.emplace_back(dates_.empty() ? now : std::max(now, dates_.back().first + 1), date);
    if (dates_.size() > kPutsMax) dates_.pop_front();
  }
  // A listing has the dates of all copies, and of the puts that came before it began. A master hears
  // of a later put through take().
  struct Listing {
    Nanos began = kLongAgo, taken_until = kLongAgo;
  };
  std::vector<Put> next_dates(Listing* listing) {
    const std::lock_guard lock(mutex_);
    std::vector<Put> some;
    auto next = std::ranges::upper_bound(dates_, listing->taken_until, {}, &Date::first);
    for (; next != dates_.end() && std::ssize(some) < kPutsInReport; ++next) {
      const auto& [arrived_at, date] = *next;
      listing->taken_until = arrived_at;
      if (date.put.kind == wire::NamedPut::Kind::kCopied || date.put.at <= listing->began)
        some.push_back(date);
    }
    return some;
  }

 private:
  using Date = std::pair<Nanos, Put>;  // The times of arrival are unique.
  static Arrival before(Nanos time) { return {0, time, {kLongAgo, time}}; }
  static constexpr size_t kPutsMax = kBatchBlocksMax;
  static constexpr ptrdiff_t kPutsInReport = 4096;
  struct Recent {
    std::deque<Arrival> arrivals;
    // This stands for the values that have left the list, or were restored after a restart.
    Arrival any_earlier = before(monotonic_now());
  };

  PerStripe<Recent> recent_;
  std::mutex mutex_;  // Guards the fields below, and comes after a stripe's lock.
  std::deque<Put> unsent_;
  std::deque<Date> dates_;
};

}  // namespace kvstore
