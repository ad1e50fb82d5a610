#include "index/directory.h"

#include <algorithm>
#include <utility>
#include "values/timing.h"

namespace kvstore {
namespace {

constexpr size_t kAnswersKept = 4096;

}  // namespace

Directory::Directory(uint64_t seed, Nanos now, Nanos repair_after)
    : index_(seed,
             [this](auto& key) { demand_.add_unnamed(key, Cause::kNodeAway, monotonic_now()); }),
      planner_(index_, repair_after),
      departures_(now),
      settles_(later(now, timing.settling)) {}

wire::DemandIs Directory::read_demand(bool own, Nanos now, const std::string& tenant) const {
  wire::DemandIs demand{demand_.spaces(tenant), demand_.curve.read()};
  if (own) return demand;
  for (auto& spaces : other_masters_.demands(now)) Demand::merge(&demand.spaces, std::move(spaces));
  return demand;
}

OtherMasters::Counts Directory::matched_in_cluster(Nanos now) const {
  OtherMasters::Counts sum{requested(), hits()};
  for (const auto& [digest, counts] : other_masters_.sums(now))
    sum = {sum.requested + counts.requested, sum.hits + counts.hits};
  return sum;
}

// ---- who is in ---------------------------------------------------------------------------------

void Directory::admit(Member member, Nanos now) {
  {
    const std::lock_guard lock(mutex_);
    if (auto joining = joining_paths_.extract(member.epoch)) {
      member.paths = std::move(joining.mapped());
    } else if (const auto known = members_.find(member.number); known != members_.end()) {
      member.paths = known->second.paths;
    }
  }
  planner_.admit({member.number,
                  member.epoch,
                  member.address,
                  member.host,
                  member.capacity_bytes,
                  member.suspect,
                  {},
                  member.paths},
                 now);
  tenancy_.admit(member.number, member.capacity_bytes, member.suspect);
  holdings_.admit(member.number, member.capacity_bytes, member.suspect);
  const std::lock_guard lock(mutex_);
  Member& known = members_[member.number];
  if (member.suspect) known.state.short_blocks = 0;  // Others answer for its blocks now.
  const bool same = known.number == member.number && known.suspect == member.suspect &&
                    known.capacity_bytes == member.capacity_bytes;
  const Member before = std::exchange(known, member);
  known.counts = before.counts;
  known.heard = before.heard;
  known.slow_until = before.slow_until;
  known.restarts_until = before.restarts_until;
  known.state = before.state;
  known.revocations_seen = before.revocations_seen;
  if (same) return;
  ++version_;
  if (reporting_[member.number] == nullptr)
    reporting_[member.number] = std::make_shared<Reporting>();
  look_who_told();
}

// REQUIRES: mutex_ held.
void Directory::look_who_told() {
  all_told_.store(std::ranges::all_of(members_, [&](const auto& member) {
    return member.second.suspect || reporting_.at(member.first)->told.load();
  }));
}

void Directory::forget(NodeNumber number) {
  std::shared_ptr<Reporting> reporting;
  {
    const std::lock_guard lock(mutex_);
    version_ += members_.erase(number);
    if (const auto at = reporting_.find(number); at != reporting_.end()) {
      reporting = std::move(at->second);
      reporting_.erase(at);
    }
    look_who_told();
  }
  if (reporting == nullptr) return;
  const std::lock_guard lock(reporting->mutex);
  reporting->over = true;
  index_.strike_off(number);
  planner_.forget(number);
  namespaces_.forget(number);
  tenancy_.forget(number);
  holdings_.forget(number);
  tell_followers([&](Follower& follower) { follower.tell({number, true, {}}); });
}

std::vector<Member> Directory::members() const {
  const std::lock_guard lock(mutex_);
  std::vector<Member> members;
  members.reserve(members_.size());
  for (const auto& [number, member] : members_) members.push_back(member);
  return members;
}

std::vector<wire::NodeState> Directory::states() const {
  std::unique_lock lock(mutex_);
  std::vector<wire::NodeState> states;
  states.reserve(members_.size());
  for (const auto& [number, member] : members_) {
    wire::NodeState& state = states.emplace_back(member.state);
    state.number = number;
    state.load.draining = state.load.draining && !member.suspect;
  }
  lock.unlock();
  for (wire::NodeState& state : states) {
    if (state.load.spare_bytes != NodeLoad::kUnbounded)
      state.load.spare_bytes += evictions_.coming_bytes(state.number);
  }
  return states;
}

void Directory::note_slow(std::span<const NodeNumber> nodes, Nanos now) {
  if (nodes.empty()) return;
  const std::lock_guard lock(mutex_);
  for (const NodeNumber number : nodes) {
    if (const auto at = members_.find(number); at != members_.end())
      at->second.slow_until = now + timing.slow_node_life;
  }
}

std::vector<NodeNumber> Directory::slow_nodes(Nanos now) const {
  std::vector<NodeNumber> slow;
  const std::lock_guard lock(mutex_);
  for (const auto& [number, member] : members_) {
    if (now < member.slow_until || other_masters_.find_slow(member.epoch, now))
      slow.push_back(number);
  }
  return slow;
}

void Directory::note_restart(NodeNumber number, Nanos until) {
  const std::lock_guard lock(mutex_);
  if (const auto at = members_.find(number); at != members_.end())
    at->second.restarts_until = until;
}

std::vector<uint64_t> Directory::own_slow_epochs(Nanos now) const {
  std::vector<uint64_t> slow;
  const std::lock_guard lock(mutex_);
  for (const auto& [number, member] : members_) {
    if (now < member.slow_until) slow.push_back(member.epoch);
  }
  return slow;
}

uint64_t Directory::version(Nanos now) const {
  const std::lock_guard lock(mutex_);
  return version_ << 1 | (settled(now) ? 1 : 0);
}

// ---- its standing among masters ----------------------------------------------------------------

Directory::Standing Directory::standing(Nanos now) const {
  const std::lock_guard lock(mutex_);
  return {term_, now < leads_until_, now < knows_versions_until_};
}

void Directory::stand(uint64_t term, Nanos leads_until, Nanos knows_versions_until, Nanos now) {
  const Standing before = standing(now);
  if (now < leads_until && (!before.leads || before.term != term)) planner_.begin_term();
  stores_versions_.store(true);
  const std::lock_guard lock(mutex_);
  term_ = term;
  leads_until_ = leads_until;
  knows_versions_until_ = knows_versions_until;
}

void Directory::awake(Nanos now) {
  if (now >= awake_until_.load()) settles_.store(later(now, timing.settling));
  awake_until_.store(later(now, timing.master_asleep));
}

// ---- who wants to be ---------------------------------------------------------------------------

uint64_t Directory::ask_to_join(Member member) {
  uint64_t name = 0;
  {
    const std::lock_guard lock(mutex_);
    name = next_joining_++;
    if (!member.paths.empty()) joining_paths_[member.epoch] = member.paths;
    joining_.push_back({name, std::move(member)});
  }
  asked_.signal();
  return name;
}

void Directory::leave(NodeNumber number) {
  {
    const std::lock_guard lock(mutex_);
    leaving_.push_back(number);
  }
  asked_.signal();
}

std::vector<NodeNumber> Directory::take_leaving() {
  const std::lock_guard lock(mutex_);
  return std::exchange(leaving_, {});
}

std::vector<Directory::Joining> Directory::take_joining() {
  asked_.quiet();
  const std::lock_guard lock(mutex_);
  return std::exchange(joining_, {});
}

void Directory::answer(uint64_t name, NodeNumber number) {
  const std::lock_guard lock(mutex_);
  joined_[name] = number;
  if (joined_.size() > kAnswersKept) joined_.erase(joined_.begin());  // who asked has gone
}

std::optional<NodeNumber> Directory::joined(uint64_t name) {
  const std::lock_guard lock(mutex_);
  const auto at = joined_.find(name);
  if (at == joined_.end()) return std::nullopt;
  const NodeNumber number = at->second;
  joined_.erase(at);
  return number;
}

// ---- what nodes say ----------------------------------------------------------------------------

bool Directory::hear(NodeNumber number, const wire::NodeCounts& counts, Nanos now,
                     const wire::NodeState& state, std::optional<uint64_t> revocations_seen) {
  planner_.heard(number, now);
  holdings_.hear(number, counts, state.disk_capacity_bytes);
  // Only the leader counts them. The node passes its count on to the others.
  const uint64_t short_blocks =
      standing(now).leads ? planner_.short_blocks(number) : state.short_blocks;
  const std::lock_guard lock(mutex_);
  const auto at = members_.find(number);
  if (at == members_.end()) return false;
  at->second.counts = counts;
  at->second.heard = now;
  at->second.revocations_seen = revocations_seen;
  const wire::NodeState before = std::exchange(at->second.state, state);
  at->second.state.short_blocks = short_blocks;
  if (before.route != state.route || before.load.draining != state.load.draining ||
      before.load.known != state.load.known)
    ++version_;
  if (counts.disk_id == 0) return true;
  for (const auto& [other, member] : members_) {  // its earlier life, under another address
    if (other >= number || !member.suspect || member.counts.disk_id != counts.disk_id) continue;
    leaving_.push_back(other);
    asked_.signal();
  }
  return true;
}

Directory::Taken Directory::take(NodeNumber number, std::span<const StripeNews> news) {
  std::shared_ptr<Reporting> reporting;
  {
    const std::lock_guard lock(mutex_);
    const auto at = reporting_.find(number);
    if (at == reporting_.end()) return Taken::kStranger;
    reporting = at->second;
  }
  const std::lock_guard lock(reporting->mutex);
  if (reporting->over) return Taken::kStranger;
  std::vector<Index::Event> events;
  for (const StripeNews& stripe : news) {
    Life& life = reporting->stripes[stripe.stripe];
    if (stripe.begins) {
      if (life.fills) index_.end(*life.fills);
      life.fills = index_.begin(number);
    }
    const auto current = life.fills ? life.fills : life.answers;
    if (!current) return Taken::kHalf;
    for (const BlockEvent& event : stripe.events) events.push_back({event, *current});
  }
  index_.apply(events);
  for (const StripeNews& stripe : news) {
    if (!stripe.events.empty())
      tell_followers([&](Follower& follower) { follower.tell({number, false, stripe.events}); });
    if (stripe.ends) complete(*reporting, stripe.stripe);
  }
  return Taken::kYes;
}

// A stripe has been told whole: what was known of it before has gone.
// REQUIRES: the mutex of `reporting` held.
void Directory::complete(Reporting& reporting, uint32_t stripe) {
  Life& life = reporting.stripes[stripe];
  if (!life.fills) return;
  if (life.answers) {
    index_.end(*life.answers);
    tell_followers([](Follower& follower) { follower.lose(); });  // of what has gone meanwhile
  } else if (++reporting.num_told == kStripes) {
    reporting.told.store(true);
    const std::lock_guard open(mutex_);  // behind the node's own, never before it
    look_who_told();
  }
  life.answers = std::exchange(life.fills, std::nullopt);
}

// ---- who keeps a copy --------------------------------------------------------------------------

std::shared_ptr<Follower> Directory::follow() {
  auto follower = std::make_shared<Follower>();
  const std::lock_guard lock(followers_mutex_);
  followers_.push_back(follower);
  return follower;
}

void Directory::tell_followers(const std::function<void(Follower&)>& tell) {
  const std::lock_guard lock(followers_mutex_);
  std::erase_if(followers_, [&](const std::weak_ptr<Follower>& each) {
    const auto follower = each.lock();
    if (follower != nullptr) tell(*follower);
    return follower == nullptr;
  });
}

}  // namespace kvstore
