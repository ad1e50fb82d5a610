// Masters do not connect to each other, so a node's MatchRelay carries data between them:
//   - Each master sends its hit statistics to the others (master/other_masters.h).
//   - Standby masters send their clients' prompts to the leader, which plans evictions
//     (master/eviction_planner.h).
//
// All methods are thread-safe. A master is identified by an index below kMastersMax.
#pragma once

#include <array>
#include <deque>
#include <memory>
#include <mutex>
#include <utility>
#include <vector>

#include "node/node.h"
#include "values/timing.h"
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
  // Returns the statistics that are waiting to be forwarded to master `to`.
  std::vector<wire::MasterMatches> take(size_t to, Nanos now) {
    std::vector<wire::MasterMatches> all;
    const std::lock_guard lock(mutex_);
    for (Waiting& each : waiting_[to]) {
      const auto [matches, since] = std::exchange(each, {});
      // Drop statistics that have waited too long. The master that sent them may have exited or
      // reconnected since then.
      if (matches == nullptr || now - since >= timing.member.relay_ttl) continue;
      for (wire::SampledMatch& match : all.emplace_back(*matches).samples.matches)
        match.time = std::max(match.time, -kNever / 2) - (now - since);
    }
    return all;
  }

  // Queues the prompts that clients looked up at a standby master. The leader needs them to plan
  // evictions. If the queue overflows, for example during an election, the oldest are dropped.
  void add_prompts(std::vector<wire::Prompt> prompts) {
    const std::lock_guard lock(mutex_);
    for (wire::Prompt& prompt : prompts)
      num_keys_ += 1 + prompts_.emplace_back(std::move(prompt)).keys.size();
    for (; num_keys_ > wire::kPromptKeysMax; prompts_.pop_front())
      num_keys_ -= 1 + prompts_.front().keys.size();
  }
  std::vector<wire::Prompt> take_prompts() {
    const std::lock_guard lock(mutex_);
    std::vector<wire::Prompt> all(std::move_iterator(prompts_.begin()),
                                  std::move_iterator(prompts_.end()));
    prompts_.clear();
    num_keys_ = 0;
    return all;
  }

 private:
  static_assert(kMastersMax <= wire::kRelayedMastersMax);
  struct Waiting {
    std::shared_ptr<const wire::MasterMatches> matches;
    Nanos since = 0;
  };
  std::mutex mutex_;
  // mutex_ guards the fields below.
  std::array<std::array<Waiting, kMastersMax>, kMastersMax> waiting_;
  std::deque<wire::Prompt> prompts_;
  // num_keys_ is the number of block keys in prompts_, plus one for each prompt.
  size_t num_keys_ = 0;
};

}  // namespace kvstore
