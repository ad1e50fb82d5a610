// Carries one master's match counts to a node's other masters (index/other_masters.h).
// Threads: any; each master is named by its index below kMastersMax.
#pragma once

#include <array>
#include <memory>
#include <mutex>
#include <utility>
#include <vector>

#include "node/node.h"
#include "wire/wire_operators.h"

namespace kvstore {

class MatchRelay {
 public:
  void add(size_t from, wire::MasterMatches matches, Nanos now) {
    const auto shared = std::make_shared<const wire::MasterMatches>(std::move(matches));
    const std::lock_guard lock(mutex_);
    for (size_t to = 0; to < kMastersMax; ++to) {
      if (to != from) waiting_[to][from] = {shared, now};
    }
  }
  // What has waited for long is dropped: its master may have ended, or may now be the receiver.
  std::vector<wire::MasterMatches> take(size_t to, Nanos now) {
    std::vector<wire::MasterMatches> all;
    const std::lock_guard lock(mutex_);
    for (Waiting& each : waiting_[to]) {
      const auto [matches, since] = std::exchange(each, {});
      if (matches == nullptr || now - since >= kWaitMax) continue;
      for (wire::SampledMatch& match : all.emplace_back(*matches).samples.matches)
        match.time = std::max(match.time, -kNever / 2) - (now - since);
    }
    return all;
  }

 private:
  static_assert(kMastersMax <= wire::kRelayedMastersMax);
  static constexpr Nanos kWaitMax = 1'000 * kMillisecond;
  struct Waiting {
    std::shared_ptr<const wire::MasterMatches> matches;
    Nanos since = 0;
  };
  std::mutex mutex_;
  std::array<std::array<Waiting, kMastersMax>, kMastersMax> waiting_;  // guarded by mutex_
};

}  // namespace kvstore
