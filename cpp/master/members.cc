#include "master/members.h"

#include <algorithm>

#include "values/placement.h"
#include "values/timing.h"
#include "wire/resolver.h"

namespace kvstore {

bool share_address(const wire::ClusterNode& one, const wire::ClusterNode& other) {
  if (one.address != other.address) return false;
  std::string error;
  const auto address = Address::parse(one.address, &error);
  return one.host == other.host || (address && !address->local() && !is_loopback(address->host));
}

Member* Members::find(NodeNumber number) const {
  const auto at = table_->find(number);
  return at == table_->end() ? nullptr : at->second.get();
}

Member* Members::with_epoch(uint64_t epoch) const {
  const auto at =
      std::ranges::find(*table_, epoch, [](const auto& row) { return row.second->node.epoch; });
  return at == table_->end() ? nullptr : at->second.get();
}

// If a node rejoins at a different address, it gets a new entry in the table. The old entry cannot
// be reused, because clients have cached its address.
Member& Members::join(wire::ClusterNode self, Nanos now) {
  for (const auto all = snapshot(); const auto& [number, member] : *all) {
    if (member->node.epoch != self.epoch) continue;
    if (share_address(member->node, self)) {
      on_report(*member, now);
      on_event_(*member, Event::kRejoined);
      return *member;
    }
    if (member->node.host == self.host) remove(number);
  }
  self.suspect = false;
  return add(std::move(self), now);
}

Member& Members::add(wire::ClusterNode self, Nanos now) {
  const auto member = std::make_shared<Member>();
  member->node = std::move(self);
  member->node.number = member->state.number = next_number_++;
  member->host = host_id(member->node.host);
  member->reported_at = now;
  member->lost = member->node.suspect;
  auto table = std::make_shared<MemberTable>(*table_);
  table->emplace(member->node.number, member);
  table_ = std::move(table);
  on_event_(*member, Event::kJoined);
  note_change();
  return *member;
}

void Members::on_report(Member& member, Nanos now) {
  member.reported_at = now;
  if (!std::exchange(member.node.suspect, false)) return;
  on_event_(member, Event::kBack);
  member.lost = false;
  note_change();
}

std::vector<NodeNumber> Members::tick(Nanos now) {
  const Nanos gap = now - std::exchange(ticked_at_, now).value_or(now);
  std::vector<NodeNumber> expired;
  for (const auto& [number, member] : *table_) {
    // A long gap between ticks means that the master itself was paused, so extend the node's
    // timeout by that gap.
    if (gap > timing.master.tick_gap)
      member->reported_at = std::min(now, member->reported_at + gap);
    const Nanos silence = now - member->reported_at;
    if (silence > limits_.expiry) {
      expired.push_back(number);
    }
    if (silence > limits_.suspect && !std::exchange(member->node.suspect, true)) {
      on_event_(*member, Event::kSuspect);
      note_change();
    }
    if (member->node.suspect && silence >= limits_.lost && !std::exchange(member->lost, true))
      on_event_(*member, Event::kLost);
  }
  return expired;
}

void Members::remove(NodeNumber number) {
  auto table = std::make_shared<MemberTable>(*table_);
  const auto gone = table->extract(number);
  if (gone.empty()) return;
  table_ = std::move(table);
  on_event_(*gone.mapped(), Event::kGone);
  note_change();
}

void Members::note_change() {
  publish();
  changes_.fetch_add(1);
}

void Members::publish() {
  const auto is_suspect = [](const auto& row) { return row.second->node.suspect; };
  any_suspect_.store(std::ranges::any_of(*table_, is_suspect));
  all_reported_.store(std::ranges::all_of(*table_, [&](const auto& row) {
    return is_suspect(row) || row.second->stripes.all_complete.load();
  }));
  std::vector<NodeNumber> responsive;
  for (const auto& row : *table_) {
    if (!is_suspect(row)) responsive.push_back(row.first);
  }
  std::ranges::sort(responsive);
  const std::lock_guard lock(responsive_mutex_);
  responsive_.swap(responsive);
}

bool Members::any_responsive(std::span<const NodeNumber> nodes) const {
  const std::lock_guard lock(responsive_mutex_);
  return std::ranges::any_of(
      nodes, [this](NodeNumber number) { return std::ranges::binary_search(responsive_, number); });
}

}  // namespace kvstore
