// OutcomeWindow turns a node's growing totals into the outcomes of the last few seconds.
// Threads: all methods are thread-safe. The class reads no clock: callers pass `now`.
#pragma once

#include <deque>
#include <functional>
#include <mutex>
#include <utility>

#include "values/timing.h"
#include "wire/wire_health.h"

namespace kvstore {

class OutcomeWindow {
 public:
  explicit OutcomeWindow(std::function<wire::Outcomes()> read_totals)
      : read_totals_(std::move(read_totals)) {}

  // Returns the totals' rise within the time for which a complaint lasts. Call it several times a
  // second, since the window moves only in these calls.
  wire::Outcomes advance(Nanos now) {
    const std::lock_guard lock(mutex_);
    for (; !marks_.empty() && now - marks_.front().first >= timing.master.complaint_ttl;
         marks_.pop_front())
      base_ = marks_.front().second;
    const wire::Outcomes totals = read_totals_();
    if (marks_.empty() || now - marks_.back().first >= kMarkPause) marks_.emplace_back(now, totals);
    return totals.since(base_);
  }

 private:
  static constexpr Nanos kMarkPause = 100 * kMillisecond;
  const std::function<wire::Outcomes()> read_totals_;
  std::mutex mutex_;     // This mutex guards the members below.
  wire::Outcomes base_;  // These are the latest totals from before the window.
  std::deque<std::pair<Nanos, wire::Outcomes>> marks_;
};

}  // namespace kvstore
