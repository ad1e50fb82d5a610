// What a master's clients have lately said about nodes and removals. It is only shown to operators,
// and decides nothing.
// Threads: any. It reads no clock: `now` is an argument.
#pragma once

#include <map>
#include <mutex>

#include "values/timing.h"
#include "wire/wire_hit_stats.h"

namespace kvstore {

class ClientComplaints {
 public:
  // REQUIRES: the epochs are those of members, which bounds their number.
  void add(const wire::Complaints& said, Nanos now) {
    const std::lock_guard lock(mutex_);
    note(&unreachable_, said.unreachable, now);
    note(&blocking_, said.blocking, now);
    if (said.failed_removals == 0) return;
    if (now >= failing_until_) failed_lately_ = 0;
    failing_until_ = now + timing.master.complaint_ttl;
    failed_lately_ += said.failed_removals;
    failed_ += said.failed_removals;
  }
  // The master misses this node too, so the network to its clients is not to blame.
  void on_silence(uint64_t epoch) {
    const std::lock_guard lock(mutex_);
    unreachable_.erase(epoch);
  }
  wire::Complaints current(Nanos now) const {
    const std::lock_guard lock(mutex_);
    return {lasting(unreachable_, timing.master.unreachable_after, now), lasting(blocking_, 0, now),
            now < failing_until_ ? failed_lately_ : 0};
  }
  uint64_t failed_removals() const {  // since the start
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
  // Guarded by mutex_.
  ByEpoch unreachable_, blocking_;
  uint64_t failed_ = 0, failed_lately_ = 0;
  Nanos failing_until_ = 0;
};

}  // namespace kvstore
