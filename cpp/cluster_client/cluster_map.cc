// This part of ClusterMap tracks the cluster's nodes and their speeds.
#include "cluster_client/cluster_map.h"

#include <algorithm>
#include <system_error>
#include <thread>
#include <unordered_map>
#include <utility>

#include "connection/route.h"
#include "values/fork_aware.h"
#include "values/notices.h"
#include "values/timing.h"

namespace kvstore {
namespace {

constexpr size_t kFanOutMax = 16;

}  // namespace

ClusterMap::ClusterMap(std::shared_ptr<NodeSession> master,
                       std::shared_ptr<MaintenanceThread> maintenance,
                       std::shared_ptr<Copier> copier)
    : master_(std::move(master)), maintenance_(std::move(maintenance)), copier_(std::move(copier)) {
  if (master_->master()) fetch(master_->default_wait(master_->options().connect_timeout()));
}

void ClusterMap::end() {
  const Members all = members();
  fan_out(all.size(), [&](size_t i) {
    std::unique_lock lock(all[i]->mutex);
    const auto client = all[i]->client;
    lock.unlock();
    if (client != nullptr) client->end();
  });
  master_->end();
  maintenance_->remove(this);
}

void ClusterMap::fan_out(size_t count, const std::function<void(size_t)>& work) {
  std::optional<Copier> threads;
  try {
    threads.emplace(static_cast<unsigned>(std::clamp<size_t>(count, 1, kFanOutMax)));
  } catch (const std::system_error&) {
    threads.emplace(1);  // No thread could be started, so the calling thread does all the work.
  }
  threads->run(count, false, work);
}

// ---- members -----------------------------------------------------------------------------------

NodeLoad ClusterMap::Member::load() const {
  const std::lock_guard lock(load_mutex_);
  return load_;
}

void ClusterMap::Member::set_load(const NodeLoad& load) {
  const std::lock_guard lock(load_mutex_);
  load_ = load;
}

size_t ClusterMap::size() const {
  const std::lock_guard lock(mutex_);
  return members_.size();
}

bool ClusterMap::all_speak(uint16_t version) const {
  if (master_->wire_version() < version) return false;
  const std::lock_guard lock(mutex_);
  return std::ranges::all_of(members_, [&](auto& one) { return one->node.version >= version; });
}

bool ClusterMap::any_has_room(uint64_t bytes) const {
  const std::lock_guard lock(mutex_);
  return std::ranges::any_of(members_, [&](const MemberPtr& member) {
    const NodeLoad load = member->load();
    return !member->suspect.load() && std::max(load.free_bytes, load.spare_bytes) >= bytes;
  });
}

Deadline ClusterMap::wait_of(const CallLimits& limits) const {
  if (limits.deadline == kNever) return {master_->default_wait().deadline, limits.cancelled};
  return {limits.for_chunk().deadline, limits.cancelled};
}

bool ClusterMap::await_known(const Deadline& wait) {
  while (!known() && ask_master({}, wait) && !known() && check_deadline(wait) == Io::kDone)
    std::this_thread::sleep_for(std::chrono::nanoseconds(timing.cluster.cluster_retry));
  return known();
}

void ClusterMap::require_known(const Deadline& wait, const char* consequence) {
  if (!await_known(wait)) throw_unavailable(why_unknown() + "; " + consequence);
}

std::string ClusterMap::why_unknown() const {
  return "the cluster's nodes are not known yet: " +
         ((master_->answers() || master_->late()) && has_map()
              ? "the master has just started, and no node has joined it; kvstore node --master "
                "adds one"
              : master_->last_error());
}

MemberList ClusterMap::member_list(const std::optional<wire::Located>& member_records,
                                   Members* members) const {
  const std::lock_guard lock(mutex_);
  *members = members_;
  MemberList list{{},
                  member_records.has_value(),
                  master_->wire_version() >= 4,
                  member_records_,
                  any_forgotten_,
                  0,
                  {},
                  stores_removals_};
  if (member_records) {
    list.member_records = member_records->member_records;
    list.complete_in = member_records->complete_in;
    list.forgotten = member_records->forgotten;
    // Another thread may have replaced the node list since the master sent this reply. If so, mark
    // the result as incomplete, which makes the caller retry.
    if (member_records->map_version != map_version_.load())
      list.complete_in = std::max<Nanos>(list.complete_in, 1);
  }
  // With a master older than wire version 4, we may not know which nodes keep their blocks across a
  // restart. If in doubt, assume that every node does.
  for (const MemberPtr& member : members_) {
    list.nodes.push_back({member->node.epoch, shown(member->node.address),
                          member->keeps.load() || (!list.fresh && !list.defers),
                          member->node.version});
  }
  return list;
}

void ClusterMap::await_any(std::span<const MemberPtr> members, const Deadline& wait) {
  const auto answers = [&](const MemberPtr& one) {
    return client_of(*one, wait.deadline) != nullptr;
  };
  const auto late = [](const MemberPtr& one) { return is_late(*one); };
  while (std::ranges::none_of(members, answers) && std::ranges::any_of(members, late) &&
         check_deadline(wait) == Io::kDone)
    std::this_thread::sleep_for(std::chrono::nanoseconds(timing.cluster.cluster_retry));
}

void ClusterMap::fetch_in_background() {
  const auto round = [this] {
    if (fetch_wanted_.exchange(false)) fetch(master_->maintenance_wait());
    return master_->answers() ? MaintenanceThread::State::kIdle : MaintenanceThread::State::kSilent;
  };
  const std::lock_guard lock(mutex_);
  if (fetch_wanted_.exchange(true)) return;
  try {
    if (!has_maintenance_round_) maintenance_->add(this, round);
    has_maintenance_round_ = true;
    if (master_->answers()) maintenance_->wake(this);
  } catch (const std::system_error&) {  // No thread could be started. The next lookup tries again.
    fetch_wanted_.store(false);
  }
}

void ClusterMap::refresh_loads(const Deadline& wait, uint64_t bytes) {
  const Nanos now = monotonic_now();
  const bool lacks_room = bytes > 0 && now >= no_room_until_.load() && !any_has_room(bytes);
  if (master_->wire_version() < 2 ||
      (!lacks_room && now - loads_at_.load() <= timing.cluster.load_ttl_max) || !master_->answers())
    return;
  loads_at_.store(0);
  refresh(wait);
  if (lacks_room && !any_has_room(bytes)) no_room_until_.store(now + timing.cluster.no_room_pause);
}

ClusterMap::Members ClusterMap::members() const {
  const std::lock_guard lock(mutex_);
  return members_;
}

ClusterMap::MemberPtr ClusterMap::member(uint32_t number) const {
  const std::lock_guard lock(mutex_);
  const auto at = std::ranges::find(members_, number, [](auto& one) { return one->node.number; });
  return at == members_.end() || number == kUnknown || number == kNobody ? nullptr : *at;
}

// Updates the node list from the master's reply. Nodes are matched by their random id (epoch),
// because node numbers change when the master restarts.
void ClusterMap::update_members(const wire::Located& located, uint64_t asked_version) {
  const uint64_t master = master_->epoch();
  // Declare `replaced` before the lock, so that its destructor closes the dropped nodes' sessions
  // after the lock is released.
  Members replaced;
  const std::lock_guard lock(mutex_);
  const bool changed =
      located.map_version != asked_version && located.map_version != map_version_.load();
  if (located.states.empty() && located.nodes.empty() && !changed) return;
  NodeStates states;
  for (const wire::NodeState& state : located.states) states[state.number] = &state;
  if (changed) replaced = replace_members(located, states, master);
  for (const wire::ClusterNode& node : located.nodes) {
    const auto at = std::ranges::find(members_, node.epoch, epoch_of);
    if (at != members_.end()) (*at)->keeps.store(node.keeps || node.counts.disk_id != 0);
  }
  for (const MemberPtr& member : members_) {
    const auto state = states.find(member->node.number);
    if (state != states.end() && member->listed_by == master) member->set_load(state->second->load);
  }
  loads_at_.store(monotonic_now());
}

// Installs the master's member list, and returns the previous one. REQUIRES: mutex_ is held.
ClusterMap::Members ClusterMap::replace_members(const wire::Located& located,
                                                const NodeStates& states, uint64_t master) {
  Members fresh;
  for (const wire::ClusterNode& node : located.nodes) {
    const wire::Route route =
        states.contains(node.number) ? states.at(node.number)->route : wire::Route{};
    MemberPtr member = member_for(node, route);
    member->suspect.store(node.suspect);
    member->fenced.store(node.fenced);
    member->listed_by = master;
    fresh.push_back(std::move(member));
  }
  unheard_.clear();
  for (const MemberPtr& member : members_) {
    // After a failover, the new master may not know all nodes yet. Keep the nodes that it does not
    // list, because they may still join it. That is unnecessary if the master persists its list.
    if (member->listed_by == master || located.durable ||
        std::ranges::count(fresh, member->node.epoch, epoch_of) > 0)
      continue;
    fresh.push_back(member);
    unheard_.push_back(member);
  }
  if (std::exchange(master_epoch_, master) != master)
    rejoin_deadline_ = monotonic_now() + timing.cluster.master_doubt;
  members_.swap(fresh);
  member_records_ = located.member_records;
  any_forgotten_ = located.any_forgotten;
  stores_removals_ = located.stores_removals;
  map_version_.store(located.map_version);
  return fresh;
}

// Finds or creates the Member object for a node. The object is replaced if the node's number,
// version or route has changed.
// REQUIRES: mutex_ is held.
ClusterMap::MemberPtr ClusterMap::member_for(const wire::ClusterNode& node,
                                             const wire::Route& route) const {
  const auto same = std::ranges::find(members_, node.epoch, epoch_of);
  MemberPtr member = same == members_.end() || (*same)->route != route ? nullptr : *same;
  if (member == nullptr || member->node.number != node.number ||
      member->node.version != node.version) {
    const MemberPtr before = std::exchange(member, std::make_shared<Member>());
    member->node = node;
    member->route = route;
    member->host = host_id(node.host);
    if (before != nullptr && before->node.address == node.address) {
      const std::lock_guard open(before->mutex);
      member->client = before->client;
    }
  }
  return member;
}

// Returns the nodes that are still expected to reconnect after a master failover.
ClusterMap::Members ClusterMap::unheard(Nanos until) {
  std::unique_lock lock(mutex_);
  if (unheard_.empty()) return {};
  Members members = unheard_;
  const bool doubts = monotonic_now() < rejoin_deadline_;
  lock.unlock();
  const auto is_alive = [&](const MemberPtr& member) {
    const auto client = client_of(*member, until);
    return client != nullptr && client->session().epoch() == member->node.epoch;
  };
  if (doubts && std::ranges::any_of(members, is_alive)) return members;
  // Give up on the nodes that have not joined the new master.
  lock.lock();
  for (const MemberPtr& member : std::exchange(unheard_, {})) std::erase(members_, member);
  // The destructor of `members` closes the connections to the dropped nodes. Do not hold the lock
  // during that I/O.
  lock.unlock();
  return {};
}

std::shared_ptr<NodeClient> ClusterMap::client_of(Member& member, Nanos until) {
  const std::lock_guard lock(member.mutex);
  if (member.client == nullptr) {
    std::string error;
    const auto address = dial_address(member.node.address, member.route, master_->address());
    if (monotonic_now() > until) return nullptr;
    if (!address || (member.route == wire::Route::kOwnHost && !is_local(member))) {
      report_unreachable(member);
      return nullptr;
    }
    ClientOptions options = master_->options();
    options.address = *address;
    options.masters.clear();
    for (const std::string& path : member.node.paths) {
      const auto other = Address::parse(path, &error);
      if (other && !other->local()) options.paths.push_back(*other);
    }
    options.reader = host_;
    options.member = true;
    options.on_this_host = is_local(member);
    options.wait = false;  // Keep the session even if the node is down, since it may return.
    Failure failure;
    try {
      auto session = NodeSession::connect(options, maintenance_, &failure);
      if (session == nullptr) {
        report_unreachable(member);
        return nullptr;
      }
      member.client = make_fork_aware<NodeClient>(std::move(session), copier_);
    } catch (const std::system_error&) {  // The system has no threads left.
      return nullptr;
    }
  }
  NodeSession& session = member.client->session();
  if (master_->hands_over.load()) session.hands_over.store(true);
  session.lru_before_wire.store(master_->by_lru() ? UINT16_MAX : master_->lru_before_wire.load());
  if (session.answers()) return member.client;
  if (session.cause() != Health::Cause::kNone && !session.late()) report_unreachable(member);
  return nullptr;
}

void ClusterMap::report_unreachable(Member& member) {
  const Nanos now = monotonic_now();
  if (now < member.complains_at || member.suspect.load()) return;
  member.complains_at = now + timing.master.complaint_pause;
  wire::ClientCounters client_counters;
  client_counters.complaints.unreachable = {member.node.epoch};
  master_->queue_counters(std::move(client_counters), false);
}

void ClusterMap::note_put(Member& member, std::span<const Status> statuses) {
  if (!member.failed_puts.add(statuses)) return;
  wire::ClientCounters client_counters;
  client_counters.complaints.failing_puts = {member.node.epoch};
  master_->queue_counters(std::move(client_counters), false);
}

void ClusterMap::note_load(Member& member, const GetOutcome& outcome) {
  if (!member.failed_loads.add(outcome.statuses, outcome.left_on_ssd)) return;
  wire::ClientCounters client_counters;
  client_counters.complaints.failing_loads = {member.node.epoch};
  master_->queue_counters(std::move(client_counters), false);
}

std::string ClusterMap::last_error(Member& member) {
  const std::lock_guard lock(member.mutex);
  return member.client == nullptr ? "" : member.client->session().last_error();
}

// Returns whether the node refuses connections, which means that its process has ended.
bool ClusterMap::is_dead(Member& member) {
  const std::lock_guard lock(member.mutex);
  return member.client != nullptr &&
         member.client->session().cause() == Health::Cause::kNobodyListens;
}

bool ClusterMap::is_late(Member& member) {
  const std::lock_guard lock(member.mutex);
  return member.client != nullptr && member.client->session().late();
}

// ---- how fast members are ----------------------------------------------------------------------

// Returns the median time that the other nodes take to transfer `bytes`. The caller uses this
// baseline to decide whether one node is slow.
Nanos ClusterMap::median_time_of_others(const Member& member, Direction direction,
                                        uint64_t bytes) const {
  std::vector<Nanos> times;
  for (const MemberPtr& other : members()) {
    const Speed& speed = (*other).*direction;
    // Compare this node only with similar ones. Skip slow nodes, and do not compare a network
    // transfer with a shared-memory copy.
    if (other.get() == &member || speed.slow() || (other->mapped && !member.mapped)) continue;
    if (const Nanos usual = speed.usual(bytes)) times.push_back(usual);
  }
  std::ranges::sort(times);
  return times.empty() ? 0 : times[times.size() / 2];
}

std::vector<uint32_t> ClusterMap::avoided() const {
  const Nanos now = monotonic_now();
  const uint64_t master = master_->epoch();
  std::vector<uint32_t> numbers;
  const std::lock_guard lock(mutex_);
  for (const MemberPtr& member : members_) {
    if (member->listed_by == master && (member->puts.avoided(now) || member->gets.avoided(now)))
      numbers.push_back(member->node.number);
  }
  return numbers;
}

void ClusterMap::timed(Member& member, NodeClient& client, Direction direction, uint64_t bytes,
                       const std::function<uint64_t()>& call) {
  const Busy busy(member);
  Speed& speed = member.*direction;
  const Nanos began = monotonic_now();
  speed.begin(bytes, began);
  const uint64_t moved = call();
  if (moved == 0) return;
  member.mapped.store(client.session().shares_memory(), std::memory_order_relaxed);
  const Nanos now = monotonic_now(), took = now - began;
  const Nanos elsewhere =
      Speed::may_be_slow(took) ? median_time_of_others(member, direction, moved) : 0;
  if (!speed.end(moved, took, elsewhere, now)) return;
  const std::string calls =
      (direction == &Member::puts ? "puts to " : "gets from ") + shown(member.node.address);
  if (!speed.slow()) return add_notice("info", calls + " are as fast as elsewhere again");
  add_notice("warning", calls + " are slow (" + std::to_string(took / kMillisecond) + " ms, " +
                            std::to_string(took / elsewhere) +
                            " times as long as elsewhere), so other nodes are preferred");
}

}  // namespace kvstore
