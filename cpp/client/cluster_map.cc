#include "client/cluster_map.h"

#include <algorithm>
#include <random>
#include <system_error>
#include <thread>
#include <unordered_map>
#include <utility>

#include "client/route.h"
#include "values/notices.h"
#include "values/timing.h"

namespace kvstore {
namespace {

constexpr size_t kNodesAskedMax = 32;  // when the master does not answer
constexpr size_t kFanOutMax = 16;
// A run is read from so many replicas at most, and so many blocks from each at least.
constexpr size_t kReadersMax = 4, kReaderBlocksMin = 32;

size_t random_below(size_t end) {
  thread_local std::minstd_rand generator(static_cast<uint32_t>(random_id().low));
  return generator() % end;
}

uint64_t first_word(const BlockKey& key) {
  uint64_t word;
  memcpy(&word, key.bytes.data(), sizeof word);
  return word;
}

}  // namespace

ClusterMap::ClusterMap(std::shared_ptr<NodeSession> master, std::shared_ptr<Keeper> keeper,
                       std::shared_ptr<Copier> copier)
    : master_(std::move(master)), keeper_(std::move(keeper)), copier_(std::move(copier)) {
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
  keeper_->remove(this);
}

void ClusterMap::fan_out(size_t count, const std::function<void(size_t)>& work) {
  std::optional<Copier> threads;
  try {
    threads.emplace(static_cast<unsigned>(std::clamp<size_t>(count, 1, kFanOutMax)));
  } catch (const std::system_error&) {
    threads.emplace(1);  // The system has no threads left, so the caller works alone.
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
  while (!known() && ask_master({}, true, {}, wait) && !known() &&
         check_deadline(wait) == Io::kDone)
    std::this_thread::sleep_for(std::chrono::nanoseconds(timing.cluster_retry));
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

// Only a fresh list of a master before wire 4 says which nodes keep blocks.
MemberList ClusterMap::member_list(const std::optional<wire::Located>& roster,
                                   Members* members) const {
  const std::lock_guard lock(mutex_);
  *members = members_;
  MemberList list{{}, roster.has_value(), master_->wire_version() >= 4, roster_, any_forgotten_, 0,
                  {}};
  if (roster) {
    list.roster = roster->roster;
    list.complete_in = roster->complete_in;
    list.forgotten = roster->forgotten;
    // Another thread has had another list meanwhile.
    if (roster->map_version != map_version_.load())
      list.complete_in = std::max<Nanos>(list.complete_in, 1);
  }
  for (const MemberPtr& member : members_) {
    list.nodes.push_back({member->node.epoch, shown(member->node.address),
                          member->keeps.load() || (!list.fresh && !list.defers),
                          member->suspect.load()});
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
    std::this_thread::sleep_for(std::chrono::nanoseconds(timing.cluster_retry));
}

void ClusterMap::fetch_in_background() {
  const auto round = [this] {
    if (fetch_wanted_.exchange(false)) fetch(master_->keeper_wait());
    return master_->answers() ? Keeper::State::kIdle : Keeper::State::kSilent;
  };
  const std::lock_guard lock(mutex_);
  if (fetch_wanted_.exchange(true)) return;
  try {
    if (!kept_) keeper_->add(this, round);
    kept_ = true;
    if (master_->answers()) keeper_->wake(this);
  } catch (const std::system_error&) {  // There is no thread; the next look-up tries again.
    fetch_wanted_.store(false);
  }
}

void ClusterMap::refresh_loads(const Deadline& wait, uint64_t bytes) {
  const Nanos now = monotonic_now();
  const bool lacks_room = bytes > 0 && now >= no_room_until_.load() && !any_has_room(bytes);
  if (master_->wire_version() < 2 ||
      (!lacks_room && now - loads_at_.load() <= timing.load_life_max) || !master_->answers())
    return;
  loads_at_.store(0);
  refresh(wait);
  if (lacks_room && !any_has_room(bytes)) no_room_until_.store(now + timing.no_room_pause);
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

// A node is known by its epoch, because a master that has restarted gives it another number. Nodes
// that a new master has not heard from stay members.
void ClusterMap::update_members(const wire::Located& located, uint64_t asked_version) {
  const uint64_t master = master_->epoch();
  Members fresh;  // It ends with the old members, whose sessions close after the lock is released.
  const std::lock_guard lock(mutex_);
  const bool changed =
      located.map_version != asked_version && located.map_version != map_version_.load();
  if (located.states.empty() && located.nodes.empty() && !changed) return;
  std::unordered_map<uint32_t, const wire::NodeState*> states;
  for (const wire::NodeState& state : located.states) states[state.number] = &state;
  const auto epoch_of = [](const MemberPtr& member) { return member->node.epoch; };
  if (changed) {
    for (const wire::ClusterNode& node : located.nodes) {
      const wire::Route route =
          states.contains(node.number) ? states[node.number]->route : wire::Route{};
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
      member->suspect.store(node.suspect);
      member->listed_by = master;
      fresh.push_back(std::move(member));
    }
    unheard_.clear();
    for (const MemberPtr& member : members_) {
      // A master with durable members lists all that may come back.
      if (member->listed_by == master || located.durable ||
          std::ranges::count(fresh, member->node.epoch, epoch_of) > 0)
        continue;
      fresh.push_back(member);
      unheard_.push_back(member);
    }
    if (std::exchange(master_epoch_, master) != master)
      doubt_ends_ = monotonic_now() + timing.master_doubt;
    members_.swap(fresh);
    roster_ = located.roster;
    any_forgotten_ = located.any_forgotten;
    map_version_.store(located.map_version);
  }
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

// Returns the members that the master has not heard from, as long as one of them still answers here.
ClusterMap::Members ClusterMap::unheard(Nanos until) {
  std::unique_lock lock(mutex_);
  if (unheard_.empty()) return {};
  Members members = unheard_;
  const bool doubts = monotonic_now() < doubt_ends_;
  lock.unlock();
  const auto lives = [&](const MemberPtr& member) {
    const auto client = client_of(*member, until);
    return client != nullptr && client->session().epoch() == member->node.epoch;
  };
  if (doubts && std::ranges::any_of(members, lives)) return members;
  lock.lock();
  for (const MemberPtr& member : std::exchange(unheard_, {})) std::erase(members_, member);
  lock.unlock();  // Their sessions close with `members`.
  return {};
}

std::shared_ptr<NodeClient> ClusterMap::client_of(Member& member, Nanos until) {
  const std::lock_guard lock(member.mutex);
  if (member.client == nullptr) {
    std::string error;
    const auto address = dial_address(member.node.address, member.route, master_->address());
    if (!address || monotonic_now() > until) return nullptr;
    if (member.route == wire::Route::kOwnHost && !is_local(member)) return nullptr;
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
    options.wait = false;  // The node may come back.
    Failure failure;
    try {
      auto session = NodeSession::connect(options, keeper_, &failure);
      if (session == nullptr) return nullptr;
      member.client = std::make_shared<NodeClient>(std::move(session), copier_);
    } catch (const std::system_error&) {  // The system has no threads left.
      return nullptr;
    }
  }
  NodeSession& session = member.client->session();
  if (master_->hands_over.load()) session.hands_over.store(true);
  if (master_->by_lru.load()) session.by_lru.store(true);
  return session.answers() ? member.client : nullptr;
}

std::string ClusterMap::last_error(Member& member) {
  const std::lock_guard lock(member.mutex);
  return member.client == nullptr ? "" : member.client->session().last_error();
}

// A dead node's memory is gone: another process at its address would be another node.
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

// The median, of nodes that are not slow themselves. Shared memory is no measure for a network.
Nanos ClusterMap::usual_elsewhere(const Member& member, Direction direction, uint64_t bytes) const {
  std::vector<Nanos> times;
  for (const MemberPtr& other : members()) {
    const Speed& speed = (*other).*direction;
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
  const Nanos elsewhere = Speed::may_be_slow(took) ? usual_elsewhere(member, direction, moved) : 0;
  if (!speed.end(moved, took, elsewhere, now)) return;
  const std::string calls =
      (direction == &Member::puts ? "puts to " : "gets from ") + shown(member.node.address);
  if (!speed.slow()) return add_notice("info", calls + " are as fast as elsewhere again");
  add_notice("warning", calls + " are slow (" + std::to_string(took / kMillisecond) + " ms, " +
                            std::to_string(took / elsewhere) +
                            " times as long as elsewhere), so other nodes are preferred");
}

// ---- where blocks are, and where they go -------------------------------------------------------

// While the nodes can answer instead, the master has a short turn, or more if its last answer needed
// that. It has no turn if it is away, or too far away for this call.
std::optional<Deadline> ClusterMap::turn_within(const Deadline& wait) const {
  const Nanos now = monotonic_now(), left = wait.deadline - now, usual = round_trip_.load();
  const bool silent = master_->late() || master_->silent();
  // As at a single node, a match does not wait for a server that is silent already.
  if (size() == 0 && (!silent || left > master_->options().locate)) return wait;
  if (!master_->answers() || usual >= left) return std::nullopt;
  Deadline turn = wait;
  turn.deadline = now + std::min(left, std::max(std::min(left / 2, least_turn()), 2 * usual));
  return turn;
}

// The nodes' word on a missing block is not final: one may be new, and of many only some are asked.
std::vector<ClusterMap::Run> ClusterMap::locate_all(std::span<const BlockKey> keys,
                                                    const Deadline& wait) {
  bool by_nodes = false;
  std::vector<Run> runs = locate_by(keys, false, wait, {}, turn_within(wait), &by_nodes);
  if (!by_nodes || !(master_->late() || master_->answers()) ||
      std::ranges::none_of(runs, [](const Run& run) { return run.holders.empty(); }))
    return runs;
  Deadline half = wait;  // The caller needs the rest for the blocks.
  half.deadline -= (wait.deadline - monotonic_now()) / 2;
  return locate_by(keys, false, wait, {}, half, &by_nodes);
}

std::vector<ClusterMap::Run> ClusterMap::locate(std::span<const BlockKey> keys, bool run,
                                                const Deadline& wait, Counted counted) {
  bool by_nodes = false;
  return locate_by(keys, run, wait, counted, turn_within(wait), &by_nodes);
}

std::vector<ClusterMap::Run> ClusterMap::locate_by(std::span<const BlockKey> keys, bool run,
                                                   const Deadline& wait, Counted counted,
                                                   const std::optional<Deadline>& first_turn,
                                                   bool* by_nodes) {
  const auto ask = [&](bool leading, Counted counts, const std::optional<Deadline>& turn) {
    const Nanos began = monotonic_now();
    auto answer = turn ? ask_master(keys, leading, counts, *turn) : std::nullopt;
    if (!answer && turn && master_->late()) round_trip_.store(turn->deadline - began);
    if (!answer) fetch_in_background();
    return answer;
  };
  std::optional<wire::Located> located = ask(run, counted, first_turn);
  // Unmapping a dead node's pool may have taken the time that its successor's connection needs.
  const Nanos until = std::max(wait.deadline, match_wait().deadline);
  const Members others = located && located->settled ? unheard(until) : Members{};
  if (!others.empty() && run)
    located = ask(false, {}, turn_within(wait));  // They may fill its gaps.
  *by_nodes = !located;
  if (!located || !located->settled)
    return ask_nodes(keys, run, until, keys.empty() ? Members{} : targets(keys.front()), {});
  Members listed = members();
  for (const MemberPtr& member : others) std::erase(listed, member);
  std::vector<Run> runs;
  size_t left = keys.size();
  for (const wire::HeldRun& held : located->runs) {
    Run next{std::min<size_t>(held.blocks, left), {}, {}};
    const auto on_disk =
        held.nodes.end() - std::min<ptrdiff_t>(held.on_disk, std::ssize(held.nodes));
    left -= next.blocks;
    for (const MemberPtr& member : listed) {
      const auto at = std::ranges::find(held.nodes, member->node.number);
      if (at == held.nodes.end()) continue;
      if (client_of(*member, until) == nullptr) {
        if (is_late(*member)) next.late.push_back(member);
        continue;
      }
      next.holders.push_back(member);
      if (at >= on_disk) next.on_disk.push_back(member);
    }
    if (run && others.empty() && next.holders.empty()) break;
    if (next.blocks > 0) runs.push_back(std::move(next));
  }
  if (!others.empty()) return ask_nodes(keys, run, until, others, runs);
  assign_readers(keys, runs);
  return runs;
}

std::optional<wire::Located> ClusterMap::ask_master(std::span<const BlockKey> keys, bool run,
                                                    Counted counted, const Deadline& wait,
                                                    bool wants_roster) {
  const Nanos load_life = std::clamp(static_cast<Nanos>(size()) * kMillisecond,
                                     timing.load_life_min, timing.load_life_max / 2);
  wire::Locate message{{keys.begin(), keys.end()},
                       run,
                       counted.has_value(),
                       map_version_.load(),
                       monotonic_now() - loads_at_.load() > load_life};
  message.wants_roster = wants_roster;
  if (wants_roster && master_->wire_version() < 4) message.map_version = 0;  // for the disks' ids
  if (message.wants_states) message.slow = avoided();
  message.block_tokens = master_->block_tokens.load();
  if (counted) {
    message.held_max = static_cast<uint32_t>(counted->hits_max);
    message.head.assign(counted->head.begin(), counted->head.end());
  }
  wire::Located located;
  uint64_t answered_by = 0;  // Each master numbers the nodes in its own way.
  Nanos took = 0;
  if (master_->ask(message, &located, wait, true, &answered_by, &took) != Io::kDone ||
      answered_by != master_->incarnation())
    return std::nullopt;
  update_members(located, message.map_version);
  settled_.store(
      located.settled);  // It follows the members, so that no thread sees an empty cluster.
  has_map_.store(true);
  // A question without keys does not show that one with keys is quick again.
  const Nanos least = keys.empty() ? std::min(round_trip_.load(), least_turn()) : 0;
  round_trip_.store(std::max(took, least));
  if (located.behind && monotonic_now() > stays_until_.load()) {
    stays_until_.store(monotonic_now() + timing.master_stay);
    master_->fail_over();
  }
  return located;
}

// Adds what the nodes say to the runs that are `known`.
std::vector<ClusterMap::Run> ClusterMap::ask_nodes(std::span<const BlockKey> keys, bool run,
                                                   Nanos until, Members asked,
                                                   const std::vector<Run>& known) {
  std::vector<Members> holders;
  for (const Run& some : known) holders.insert(holders.end(), some.blocks, some.holders);
  holders.resize(keys.size());
  if (keys.empty()) return {};
  if (asked.size() > kNodesAskedMax) asked.resize(kNodesAskedMax);
  for (const MemberPtr& member : asked) {
    const auto client = monotonic_now() > until ? nullptr : client_of(*member, until);
    try {
      const std::vector<bool> held = client ? client->exists(keys) : std::vector<bool>();
      for (size_t i = 0; i < held.size(); ++i) {
        if (held[i]) holders[i].push_back(member);
      }
    } catch (const std::system_error&) {  // A node that does not answer holds nothing usable.
      continue;
    }
  }
  std::erase_if(asked, [](const MemberPtr& member) { return !is_late(*member); });
  std::vector<Run> runs;
  for (Members& members : holders) {
    if (run && members.empty()) break;
    if (runs.empty() || runs.back().holders != members)
      runs.push_back({0, std::move(members), {}, {}, asked});
    ++runs.back().blocks;
  }
  assign_readers(keys, runs);
  return runs;
}

// A healthy holder is nearer than a suspect, a fast one than a slow one, DRAM than SSD, and this host
// than another.
std::tuple<bool, bool, bool, bool> ClusterMap::distance(const Run& run,
                                                        const MemberPtr& member) const {
  return {member->suspect.load(), member->gets.slow() && member->gets.avoided(monotonic_now()),
          std::ranges::count(run.on_disk, member) > 0, !is_local(*member)};
}

// Among the nearest it prefers the previous block's node, then the least busy; else chance decides.
ClusterMap::MemberPtr ClusterMap::choose(const Run& run, const Members& failed,
                                         const MemberPtr& previous) const {
  const auto rank = [&](const MemberPtr& member) {
    return std::tuple(distance(run, member), member != previous, member->busy.load());
  };
  const size_t count = run.holders.size(), first = count > 1 ? random_below(count) : 0;
  const MemberPtr* best = nullptr;
  for (size_t i = 0; i < count; ++i) {
    const MemberPtr& member = run.holders[(first + i) % count];
    if (std::ranges::count(failed, member) > 0) continue;
    if (best == nullptr || rank(member) < rank(*best)) best = &member;
  }
  return best == nullptr ? nullptr : *best;
}

ClusterMap::Members ClusterMap::targets(const BlockKey& key, uint64_t bytes) const {
  const Members all = members();
  std::vector<Candidate> nodes;
  nodes.reserve(all.size());
  const Nanos now = monotonic_now();
  for (const MemberPtr& one : all) {
    const NodeLoad load = one->load();
    const bool out_of_reach = one->route == wire::Route::kOwnHost && !is_local(*one);
    nodes.push_back({one->node.epoch, one->node.capacity_bytes, one->host,
                     one->suspect.load() || load.draining || out_of_reach, load,
                     one->puts.avoided(now)});
  }
  // Free space that is too small for the put does not count while another node has enough.
  const auto fits = [&](const Candidate& node) {
    return !node.suspect && !node.slow && node.load.free_bytes / 9 * 8 >= bytes;
  };
  if (std::ranges::any_of(nodes, fits)) {
    for (Candidate& node : nodes) node.load.free_bytes = fits(node) ? node.load.free_bytes : 0;
  }
  prefer_spare_room(nodes, bytes);
  ration_free_space(key, nodes, host_);
  Members order;
  for (const size_t index : place(key, nodes, host_, master_->options().placement))
    order.push_back(all[index]);
  return order;
}

// ---- the location cache ------------------------------------------------------------------------

// While the master is away, what is remembered is the best that there is.
void ClusterMap::expire() {
  const auto generation = static_cast<uint64_t>(monotonic_now() / timing.location_life);
  if (generation != generation_.load(std::memory_order_relaxed) && master_->answers())
    generation_.store(generation, std::memory_order_relaxed);
}

uint64_t ClusterMap::tag_of(const BlockKey& key) const {
  return ((first_word(key) >> 24) + generation_.load(std::memory_order_relaxed)) << 24;
}

void ClusterMap::remember(const BlockKey& key, uint32_t number) {
  locations_[first_word(key) % locations_.size()].store(tag_of(key) | (number & kNobody),
                                                        std::memory_order_relaxed);
}

uint32_t ClusterMap::cached(const BlockKey& key) const {
  const uint64_t entry =
      locations_[first_word(key) % locations_.size()].load(std::memory_order_relaxed);
  return (entry & ~uint64_t{kNobody}) == tag_of(key) ? static_cast<uint32_t>(entry & kNobody)
                                                     : kUnknown;
}

// Chooses who each run is read from, and remembers that, and the first block that was not found.
// A long run is shared among replicas that are equally near, unless their memory is mapped here.
void ClusterMap::assign_readers(std::span<const BlockKey> keys, std::vector<Run>& runs) {
  expire();
  size_t at = 0;
  MemberPtr first;
  for (Run& run : runs) {
    first = choose(run, {}, first);
    if (first != nullptr) run.readers.push_back(first);
    size_t most = std::min({kReadersMax, run.holders.size(), run.blocks / kReaderBlocksMin});
    if (const auto client = most > 1 ? client_of(*first, 0) : nullptr)
      most = client->session().shares_memory() ? 1 : most;
    // A node of wire 1 has no tickets for a share of a hit.
    const auto shares = [](const MemberPtr& member) { return member->load().known; };
    while (run.readers.size() < most && std::ranges::all_of(run.holders, shares)) {
      MemberPtr next = choose(run, run.readers, nullptr);
      if (next == nullptr || distance(run, next) != distance(run, first)) break;
      run.readers.push_back(std::move(next));
    }
    for (size_t i = 0, share = run.blocks_per_reader(); i < run.blocks; ++i)
      remember(keys[at++], first == nullptr ? kNobody : run.readers[i / share]->node.number);
  }
  if (at < keys.size()) remember(keys[at], kNobody);
}

}  // namespace kvstore
