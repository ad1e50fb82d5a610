#include "cluster_client/holders.h"

#include <algorithm>

#include "values/timing.h"

namespace kvstore {
namespace {

struct Answer {
  ClusterMap::MemberPtr member;
  std::vector<bool> held{};
};

// Asks the wanted nodes in parallel which of the keys they hold. Without `wait`, it skips late nodes.
std::vector<Answer> ask_after_puts(ClusterMap& map, KeySpan keys, const auto& is_wanted,
                                   const std::optional<Deadline>& wait) {
  std::vector<Answer> answers;
  for (const ClusterMap::MemberPtr& member : map.members()) {
    const std::lock_guard lock(member->mutex);
    if (member->client != nullptr && member->client->has_put() && !member->fenced.load() &&
        is_wanted(*member))
      answers.push_back({member});
  }
  if (answers.empty()) return answers;
  ClusterMap::fan_out(answers.size(), [&](size_t i) {
    auto& [member, held] = answers[i];
    if (wait) map.await_any({&member, 1}, *wait);
    const auto client = map.client_of(*member);
    try {
      if (client != nullptr) held = wait ? client->exists(keys, *wait) : client->exists(keys);
    } catch (const std::system_error&) {  // The blocks of an unreachable node count as missing.
      held.clear();
    }
  });
  std::erase_if(answers, [](const Answer& answer) { return answer.held.empty(); });
  return answers;
}

KeysByHolders group_by_holders(KeySpan keys, const std::vector<ClusterMap::Run>& runs,
                               const std::vector<Answer>& answers) {
  KeysByHolders groups;
  size_t at = 0;
  for (const ClusterMap::Run& run : runs) {
    for (const size_t end = at + run.blocks; at < end;) {
      ClusterMap::Members holders = run.holders;
      for (const auto& [member, held] : answers) {
        if (held[at] && std::ranges::count(holders, member) == 0) holders.push_back(member);
      }
      const KeySpan some = keys.subspan(at, answers.empty() ? run.blocks : 1);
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
  if (operation == KeyOperation::kPrefetchLater) {
    // Prefetch only the replica that a later read will use.
    for (ClusterMap::Run& run : runs) {
      if (!run.readers.empty()) run.holders = {run.readers.front()};
    }
    return group_by_holders(keys, runs, {});
  }
  const Nanos recent = monotonic_now() - timing.cluster.unreported_put;
  const auto cannot_report = [&](const ClusterMap::Member& member) {
    return member.suspect.load() || member.client->unreported_put_at() > recent;
  };
  return group_by_holders(keys, runs, ask_after_puts(map, keys, cannot_report, std::nullopt));
}

KeysByHolders find_own_puts(ClusterMap& map, KeySpan keys) {
  const NodeSession& master = map.master();
  const Deadline wait =
      master.default_wait(std::min(master.options().timeout, timing.cluster.own_put_search));
  const auto answers = ask_after_puts(map, keys, [](const auto&) { return true; }, wait);
  return group_by_holders(keys, {{keys.size(), {}, {}}}, answers);
}

}  // namespace kvstore
