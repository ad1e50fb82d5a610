// ClientComplaints collects the problems that clients have recently reported: unreachable nodes,
// nodes at which puts or loads fail, and failed attempts to remove blocks. A master or node only shows these
// to operators, and never acts on them.
// All methods are thread-safe. The class reads no clock: callers pass `now`.
#pragma once

#include <map>
#include <mutex>

#include "values/timing.h"
#include "wire/wire_hit_stats.h"

namespace kvstore {

class ClientComplaints {
 public:
  // REQUIRES: the complaints mention only nodes in the cluster. Otherwise memory use would be
  // unbounded.
  void add(const wire::Complaints& said, Nanos now) {
    const std::lock_guard lock(mutex_);
    note(&unreachable_, said.unreachable, now);
    note(&blocking_, said.blocking, now);
    note(&failing_puts_, said.failing_puts, now);
    note(&failing_loads_, said.failing_loads, now);
    if (said.failed_removals == 0) return;
    if (now >= failing_until_) failed_lately_ = 0;
    failing_until_ = now + timing.master.complaint_ttl;
    failed_lately_ += said.failed_removals;
    failed_ += said.failed_removals;
  }
  // Call this when the master loses contact with a node. The fault is then not in the clients'
  // network, so their complaints about their calls to the node are dropped.
  void on_silence(uint64_t epoch) {
    const std::lock_guard lock(mutex_);
    for (ByEpoch* const periods : {&unreachable_, &failing_puts_, &failing_loads_})
      periods->erase(epoch);
  }
  wire::Complaints current(Nanos now) const {
    const std::lock_guard lock(mutex_);
    const Nanos least = timing.master.unreachable_after;
    return {lasting(unreachable_, least, now), lasting(blocking_, 0, now),
            now < failing_until_ ? failed_lately_ : 0, lasting(failing_puts_, least, now),
            lasting(failing_loads_, least, now)};
  }
  // Returns the total number of failed removals that clients have reported to this master.
  uint64_t failed_removals() const {
    const std::lock_guard lock(mutex_);
    return failed_;
  }

 private:
  struct Period {
    Nanos first = 0, last = 0;
    bool is_over(Nanos now) const { return now - last >= timing.master.complaint_ttl; }
  };
  using ByEpoch = std::map<uint64_t, Period>;

  static void note(ByEpoch* periods, const std::vector<uint64_t>& epochs, Nanos now) {
    std::erase_if(*periods, [&](const auto& row) { return row.second.is_over(now); });
    for (const uint64_t epoch : epochs)
      periods->try_emplace(epoch, Period{now, now}).first->second.last = now;
  }
  static std::vector<uint64_t> lasting(const ByEpoch& periods, Nanos least, Nanos now) {
    std::vector<uint64_t> epochs;
    for (const auto& [epoch, period] : periods) {
      if (!period.is_over(now) && period.last - period.first >= least) epochs.push_back(epoch);
    }
    return epochs;
  }

  mutable std::mutex mutex_;
  // mutex_ guards the fields below.
  ByEpoch unreachable_, blocking_, failing_puts_, failing_loads_;
  uint64_t failed_ = 0, failed_lately_ = 0;
  Nanos failing_until_ = 0;
};

}  // namespace kvstore
