#include "cluster_client/holders.h"

#include <algorithm>

#include "values/timing.h"

namespace kvstore {
namespace {

// UnindexedBlocks asks the nodes to which this client has put blocks which of the keys they hold.
class UnindexedBlocks {
 public:
  UnindexedBlocks(ClusterMap& map, KeySpan keys) : map_(map), keys_(keys) {}

  // Asks the nodes that took a put without a master's knowledge. It does not wait for a slow one.
  void ask_unreported() {
    ask(
        [&](const ClusterMap::Member& member, const NodeClient& client) {
          const Nanos at = client.unreported_put_at();
          return at > recent_ || (at != kLongAgo && member.suspect.load());
        },
        std::nullopt);
  }
  // Asks every node that has just taken a put, since it may have told only another master.
  void ask_recent(const Deadline& wait) {
    ask([&](auto&, const NodeClient& client) { return client.put_at() > recent_; }, wait);
  }

  bool empty() const { return answers_.empty(); }
  ClusterMap::Members with_holders_of(size_t key, ClusterMap::Members known) const {
    for (const auto& [member, held] : answers_) {
      if (held[key] && std::ranges::count(known, member) == 0) known.push_back(member);
    }
    return known;
  }

 private:
  using Answer = std::pair<ClusterMap::MemberPtr, std::vector<bool>>;

  void ask(const auto& is_wanted, const std::optional<Deadline>& wait) {
    std::vector<Answer> asked;
    for (const ClusterMap::MemberPtr& member : map_.members()) {
      const std::lock_guard lock(member->mutex);
      if (member->client != nullptr && is_wanted(*member, *member->client) &&
          !member->fenced.load() && std::ranges::count(answers_, member, &Answer::first) == 0)
        asked.emplace_back(member, std::vector<bool>());
    }
    if (asked.empty()) return;
    ClusterMap::fan_out(asked.size(), [&](size_t i) {
      auto& [member, held] = asked[i];
      if (wait) map_.await_any({&member, 1}, *wait);
      const auto client = map_.client_of(*member);
      try {
        if (client != nullptr) held = wait ? client->exists(keys_, *wait) : client->exists(keys_);
      } catch (const std::system_error&) {  // The blocks of an unreachable node count as missing.
        held.clear();
      }
    });
    for (Answer& answer : asked) {
      if (!answer.second.empty()) answers_.push_back(std::move(answer));
    }
  }

  ClusterMap& map_;
  const KeySpan keys_;
  // A call's first node may have answered a whole timeout before the call returned.
  const Nanos recent_ = monotonic_now() - map_.master().options().timeout - timing.member.report;
  std::vector<Answer> answers_;
};

KeysByHolders group_by_holders(KeySpan keys, const std::vector<ClusterMap::Run>& runs,
                               const UnindexedBlocks& unindexed) {
  KeysByHolders groups;
  size_t at = 0;
  for (const ClusterMap::Run& run : runs) {
    for (const size_t end = at + run.blocks; at < end;) {
      const ClusterMap::Members holders = unindexed.with_holders_of(at, run.holders);
      const KeySpan some = keys.subspan(at, unindexed.empty() ? run.blocks : 1);
      std::ranges::copy(some, std::back_inserter(groups[holders.empty() ? run.late : holders]));
      at += some.size();
    }
  }
  return groups;
}

}  // namespace

KeysByHolders find_holders(ClusterMap& map, KeyOperation operation, KeySpan keys,
                           const Deadline& wait) {
  std::vector<ClusterMap::Run> runs = map.locate_all(keys, wait);
  UnindexedBlocks unindexed(map, keys);
  if (operation == KeyOperation::kPrefetchLater) {
    // Prefetch only the replica that a later read will use.
    for (ClusterMap::Run& run : runs) {
      if (!run.readers.empty()) run.holders = {run.readers.front()};
    }
    return group_by_holders(keys, runs, unindexed);
  }
  unindexed.ask_unreported();
  KeysByHolders groups = group_by_holders(keys, runs, unindexed);
  // A missed touch is harmless, but a missed pin loses the block. So only a pin looks further.
  const bool pins = operation == KeyOperation::kPin || operation == KeyOperation::kKeep;
  const auto has_no_answer = [&](const ClusterMap::Members& holders) {
    return std::ranges::none_of(holders,
                                [&](auto& one) { return map.client_of(*one, 0) != nullptr; });
  };
  if (!pins || std::ranges::none_of(groups, has_no_answer, &KeysByHolders::value_type::first))
    return groups;
  unindexed.ask_recent(wait);
  return group_by_holders(keys, runs, unindexed);
}

}  // namespace kvstore
