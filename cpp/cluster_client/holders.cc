#include "cluster_client/holders.h"

#include <algorithm>

#include "values/timing.h"

namespace kvstore {
namespace {

enum class OwnPuts : uint8_t { kNone, kReported, kUnreported };

OwnPuts own_puts_at(ClusterMap::Member& member) {
  const std::lock_guard lock(member.mutex);
  if (member.client == nullptr || !member.client->has_put() || member.fenced.load())
    return OwnPuts::kNone;
  return member.client->unreported_put_at() > monotonic_now() - timing.cluster.unreported_put
             ? OwnPuts::kUnreported
             : OwnPuts::kReported;
}

}  // namespace

KeysByHolders HolderSearch::find(KeySpan keys, const Deadline& wait) {
  // Read the location cache before the lookup overwrites it.
  std::vector<uint32_t> last_seen;
  for (const BlockKey& key : pins() ? keys : KeySpan()) last_seen.push_back(map_.cached(key));
  std::vector<ClusterMap::Run> runs = map_.locate_all(keys, wait);
  auto next = last_seen.begin();
  for (ClusterMap::Run& run : runs) {
    // Prefetch only the replica that a later read will use.
    if (operation_ == KeyOperation::kPrefetchLater && !run.readers.empty())
      run.holders = {run.readers.front()};
    if (!pins()) continue;
    const auto first = std::exchange(next, next + static_cast<ptrdiff_t>(run.blocks));
    if (!run.holders.empty()) continue;
    likely_holders_.insert(first, next);
    for (const auto& late : std::exchange(run.late, {})) likely_holders_.insert(late->node.number);
  }
  if (operation_ == KeyOperation::kPrefetchLater) return ask({}, keys, runs);

  std::vector<Question> questions;
  for (const ClusterMap::MemberPtr& member : map_.members()) {
    const OwnPuts puts = own_puts_at(*member);
    if (puts == OwnPuts::kNone || (puts == OwnPuts::kReported && !member->suspect.load())) continue;
    const auto lists_it = [&](const ClusterMap::Run& run) {
      return std::ranges::count(run.holders, member) > 0;
    };
    if (!std::ranges::all_of(runs, lists_it))
      questions.push_back({member, std::ranges::any_of(runs, lists_it)});
  }
  return ask(std::move(questions), keys, runs);
}

KeysByHolders HolderSearch::find_missed(KeySpan keys) {
  if (!pins() || keys.empty()) return {};
  std::vector<Question> questions;
  for (const ClusterMap::MemberPtr& member : map_.members()) {
    const OwnPuts puts = own_puts_at(*member);
    const bool is_likely = likely_holders_.contains(member->node.number) && !member->fenced.load();
    if (puts != OwnPuts::kNone || is_likely)
      questions.push_back({member, is_likely || puts == OwnPuts::kUnreported});
  }
  return ask(std::move(questions), keys, {{keys.size(), {}, {}}});
}

// Asks the nodes in parallel which of the keys they hold, and adds them to the holders in `runs`.
KeysByHolders HolderSearch::ask(std::vector<Question> questions, KeySpan keys,
                                const std::vector<ClusterMap::Run>& runs) {
  const NodeSession& master = map_.master();
  const Deadline patient = master.default_wait();
  const Deadline brief = master.default_wait(std::min(
      master.options().timeout, pins() ? timing.cluster.own_put_search : master.options().locate));
  const auto ask_one = [&](size_t i) {
    auto& [member, is_patient, held] = questions[i];
    if (is_patient) map_.await_any({&member, 1}, patient);
    const auto client = map_.client_of(*member);
    try {
      if (client != nullptr) held = client->exists(keys, is_patient ? patient : brief);
    } catch (const std::system_error&) {  // The blocks of an unreachable node count as missing.
      held.clear();
    }
  };
  if (!questions.empty()) ClusterMap::fan_out(questions.size(), ask_one);
  std::erase_if(questions, [](const Question& question) { return question.held.empty(); });

  KeysByHolders groups;
  size_t at = 0;
  for (const ClusterMap::Run& run : runs) {
    for (const size_t end = at + run.blocks; at < end;) {
      ClusterMap::Members holders = run.holders;
      for (const Question& asked : questions) {
        if (asked.held[at] && std::ranges::count(holders, asked.member) == 0)
          holders.push_back(asked.member);
      }
      const KeySpan some = keys.subspan(at, questions.empty() ? run.blocks : 1);
      std::ranges::copy(some, std::back_inserter(groups[holders.empty() ? run.late : holders]));
      at += some.size();
    }
  }
  return groups;
}

}  // namespace kvstore
