// This file implements ClusterClient::replicate, which orders copies and waits for them.
#include <algorithm>
#include <map>
#include <thread>

#include "cluster_client/cluster_client.h"
#include "values/timing.h"

namespace kvstore {
namespace {

// The index may still list a node that has dropped a block, for example after an eviction or while
// the node's reports stall. A Confirmation says what the listed nodes answer for one key.
struct Confirmation {
  ClusterMap::Members holders;  // These nodes have the block.
  bool has_denial = false;
  bool is_uncertain = false;  // A listed node is silent, or the index may lack a holder.
};

std::vector<Confirmation> confirm_holders(ClusterMap& map, KeySpan keys, Deadline wait) {
  std::vector<Confirmation> answers(keys.size());
  std::map<ClusterMap::MemberPtr, std::vector<size_t>> listed_at;
  size_t at = 0;
  for (const ClusterMap::Run& run : map.locate(keys, false, wait)) {
    for (const size_t end = at + run.blocks; at < end; ++at) {
      for (const ClusterMap::MemberPtr& holder : run.holders) listed_at[holder].push_back(at);
      answers[at].is_uncertain = run.is_uncertain;
    }
  }
  wait.deadline = std::min(wait.deadline, monotonic_now() + timing.cluster.replicate_stall);
  std::mutex mutex;
  const auto ask_one = [&](size_t turn) {
    const auto& [member, listed] = *std::next(listed_at.begin(), static_cast<ptrdiff_t>(turn));
    std::vector<bool> held;
    try {
      if (const auto client = map.client_of(*member))
        held = client->exists(pick(keys, listed), wait);
    } catch (const std::system_error&) {  // The node counts as silent.
      held.clear();
    }
    const std::lock_guard lock(mutex);
    for (size_t i = 0; i < listed.size(); ++i) {
      Confirmation& answer = answers[listed[i]];
      if (held.empty()) {
        answer.is_uncertain = true;
      } else if (held[i]) {
        answer.holders.push_back(member);
      } else {
        answer.has_denial = true;
      }
    }
  };
  if (!listed_at.empty()) ClusterMap::fan_out(listed_at.size(), ask_one);
  return answers;
}

// ReplicationProgress counts the finished keys after each look at their holders, and says which
// keys to order again. While its index lists a former holder, the master skips a key or chooses a
// source that lacks it. So a key is due again when all its listed holders confirm it. A source may
// also fail, so all unfinished keys are due after a stall, which doubles each time.
//
// A copy that has arrived can be lost again, because its node has crashed or is too small for all
// the blocks. Such keys get one second round, after a stall. Later losses are final, because a small
// node would evict one part of the blocks for the other without end.
class ReplicationProgress {
 public:
  explicit ReplicationProgress(KeySpan keys)
      : keys_(keys), is_in_doubt_(keys.size()), stages_(keys.size()) {}

  std::vector<BlockKey> update(const std::vector<Confirmation>& answers, const auto& is_done) {
    const Nanos now = monotonic_now();
    const bool stalls = now - moved_at_ > stall_;
    std::vector<BlockKey> due;
    const bool retries_losses = !had_second_round_;
    done_ = coming_ = 0;
    for (size_t i = 0; i < keys_.size(); ++i) {
      const auto& [holders, has_denial, is_uncertain] = answers[i];
      const bool done = !holders.empty() && is_done(holders);
      Stage& stage = stages_[i];
      if (done && stage == Stage::kMissing) stage = Stage::kArrived;
      if (!done && stage == Stage::kHeldBefore) stage = Stage::kMissing;
      const bool is_lost = !done && !is_uncertain && !holders.empty() && stage == Stage::kArrived;
      if (is_lost && retries_losses && stalls) {
        stage = Stage::kMissing;
        had_second_round_ = true;
      }
      const bool comes =
          !done && (is_uncertain || !holders.empty()) && (!is_lost || retries_losses);
      const bool doubts = !done && (has_denial || is_uncertain);
      done_ += done ? 1 : 0;
      coming_ += comes ? 1 : 0;
      if (comes && stage == Stage::kMissing && (stalls || (is_in_doubt_[i] && !doubts)))
        due.push_back(keys_[i]);
      is_in_doubt_[i] = doubts;
    }
    if (stalls) stall_ *= 2;
    if (stalls || done_ > done_max_) moved_at_ = now;
    done_max_ = std::max(done_max_, done_);
    return due;
  }
  size_t done() const { return done_; }
  size_t coming() const { return coming_; }
  bool doubts_index() const { return std::ranges::count(is_in_doubt_, true) > 0; }

 private:
  enum class Stage : uint8_t { kHeldBefore, kMissing, kArrived };
  const KeySpan keys_;
  std::vector<bool> is_in_doubt_;
  std::vector<Stage> stages_;
  bool had_second_round_ = false;
  size_t done_ = 0, done_max_ = 0, coming_ = 0;
  Nanos moved_at_ = monotonic_now(), stall_ = timing.cluster.replicate_stall;
};

}  // namespace

size_t ClusterClient::replicate(Keys keys, const std::string& node, const CallLimits& limits) {
  NodeSession& master = map_.master();
  const auto refuse = [](const std::string& message) {
    throw std::system_error(std::make_error_code(std::errc::operation_not_supported), message);
  };
  if (!wire::tenant_in(master.options().token.get().current).empty())
    refuse("replicate needs the cluster's token, not a tenant's");
  if (master.wire_version() < 2)
    refuse("this master speaks wire 1, which cannot copy blocks between nodes; upgrade it");
  map_.require_known(map_.wait_of(limits), "nothing was replicated");
  const unsigned wanted = master.options().replicas;
  // Always allow enough time to send the request to the master. Replication then starts even if the
  // caller's timeout is zero.
  const Nanos asked_by =
      std::max(limits.waits ? limits.deadline : 0, monotonic_now() + master.options().locate);
  if (node.empty() && wanted > 1) writer_.touch_held(keys, {asked_by, limits.cancelled});
  const auto asking = [&] {
    return Deadline{std::max(asked_by, map_.match_wait().deadline), limits.cancelled};
  };
  const auto order = [&](std::vector<BlockKey> some) -> std::optional<wire::Replicating> {
    const wire::Replicate message{std::move(some), node, static_cast<uint8_t>(wanted)};
    wire::Replicating answer;
    if (master.ask(message, &answer, asking(), true) != Io::kDone) return std::nullopt;
    return answer;
  };
  const auto is_done = [&](const ClusterMap::Members& holders) {
    const auto is_named = [&](const MemberPtr& member) { return member->node.address == node; };
    if (!node.empty()) return std::ranges::any_of(holders, is_named);
    // A small cluster needs fewer replicas, but a new master may not know all its nodes yet.
    return holders.size() >= wanted || (map_.settled() && holders.size() >= map_.size());
  };
  const auto may_ask = [&] { return early_end({asked_by, limits.cancelled}) == Status::kOk; };
  const auto pause = [] {
    std::this_thread::sleep_for(std::chrono::nanoseconds(timing.cluster.cluster_retry));
  };

  // Look before ordering. Otherwise the index could catch up in between, and hide a skipped key.
  ReplicationProgress progress(keys);
  progress.update(confirm_holders(map_, keys, asking()), is_done);
  auto first = order({keys.begin(), keys.end()});
  // A new master also refuses a destination that has not joined it yet.
  while (first && !first->refusal.empty() && !map_.settled() && may_ask()) {
    pause();
    map_.refresh(asking());
    first = order({keys.begin(), keys.end()});
  }
  if (!first) throw_unavailable("nothing was replicated: the master does not answer");
  if (!first->refusal.empty()) refuse("node=\"" + shown(node) + "\" " + shown(first->refusal));
  for (bool awaits_copies = first->ordered > 0 || first->is_busy; progress.coming() > 0;) {
    if (!(awaits_copies && limits.waits && early_end(limits) == Status::kOk) &&
        !(progress.doubts_index() && may_ask()))
      break;
    pause();
    auto due = progress.update(confirm_holders(map_, keys, asking()), is_done);
    if (due.empty()) continue;
    // An order that fails now is repeated after the next stall.
    const auto next = order(std::move(due));
    awaits_copies |= !next || next->ordered > 0 || next->is_busy || !next->refusal.empty();
  }
  return progress.done();
}

}  // namespace kvstore
