#include "client/removal.h"

#include <algorithm>

#include "values/timing.h"

namespace kvstore {

void Removal::on_list(MemberList list, Nanos now) {
  list_ = std::move(list);
  if (list_.complete_in > 0) {  // That wait is the master's own, and so is not the call's time.
    if (!std::exchange(waited_for_members_, true))
      deadline_ = later(now + std::min(list_.complete_in, timing.settling), timeout_);
    return retry("the master has just started, and waits for its nodes or for etcd", now);
  }
  targets_ = list_.nodes;
  std::erase_if(targets_, [&](const auto& node) { return reached_.contains(node.epoch); });
  if (targets_.empty()) return finish();
  step_ = Step::kApply;
}

void Removal::on_answers(const std::vector<Answer>& answers, Nanos now) {
  std::string missing;
  bool may_come = true, not_journaled = false;
  for (size_t i = 0; i < targets_.size(); ++i) {
    const MemberList::Node& node = targets_[i];
    const Answer::Result result = answers[i].result;
    const bool dead = result == Answer::kNobodyListens || result == Answer::kOtherProcess;
    const bool done = result == Answer::kApplied || (dead && !node.keeps);
    if (done || kind_ == Kind::kUnpin) {
      reached_[node.epoch] = answers[i].roster;
      if (!done && list_.defers) away_.insert(node.epoch);
    } else if (result == Answer::kMayNotLast) {
      not_journaled = true;
    } else {
      missing += (missing.empty() ? "" : ", ") + node.address;
      may_come = may_come && result == Answer::kOtherProcess;  // The master is about to list it.
      if (dead && list_.fresh) remedy_ = "; run kvstore forget for a node that is gone for good";
    }
  }
  step_ = Step::kList;
  if (!missing.empty()) return retry("no answer from " + missing, may_come ? now : kNever);
  if (not_journaled) fail("");
}

// A forgotten member is recorded again before it reads what it has missed, and a deferred removal is
// stored before the members are read again. So one of the two sees the other.
void Removal::finish() {
  step_ = Step::kDone;
  if (kind_ == Kind::kClear) return;  // The namespace's version is stored.
  if (!list_.fresh) {
    // The nodes can tell whether the members have changed since this client last had the list.
    const auto differs = [&](auto& node) {
      return node.second != 0 && node.second != list_.roster;
    };
    const auto agrees = [&](auto& node) { return node.second == list_.roster; };
    if (!away_.empty() || list_.any_forgotten ||
        (list_.roster != 0 &&
         (std::ranges::any_of(reached_, differs) || std::ranges::none_of(reached_, agrees))))
      fail("no master answers, and some nodes may not have been reached");
    return;
  }
  to_defer_ = list_.forgotten;
  to_defer_.insert(to_defer_.end(), away_.begin(), away_.end());
  std::erase_if(to_defer_, [&](uint64_t epoch) { return deferred_.contains(epoch); });
  if (!to_defer_.empty() || deferred_roster_.value_or(list_.roster) != list_.roster)
    step_ = Step::kDefer;
}

void Removal::on_deferred(const wire::Deferred& reply, Nanos now) {
  if (!reply.error.empty())
    return retry("it cannot be stored for the nodes that are away: " + reply.error, now);
  deferred_.insert(to_defer_.begin(), to_defer_.end());
  deferred_roster_ = reply.roster;
  if (reply.roster != list_.roster) return retry("the list of nodes keeps changing", now);
  step_ = Step::kDone;
}

void Removal::retry(std::string error, Nanos now) {
  step_ = Step::kPause;
  if (now >= deadline_) fail(std::move(error));
}

void Removal::fail(std::string error) {
  step_ = Step::kFailed;
  error_ = std::move(error);
}

}  // namespace kvstore
