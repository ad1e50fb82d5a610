// This part of ClusterMap locates stored blocks and chooses nodes for new ones.
#include <algorithm>
#include <random>
#include <system_error>
#include <utility>

#include "cluster_client/cluster_map.h"
#include "transfer/group_match.h"
#include "values/timing.h"

namespace kvstore {
namespace {

// When the master does not answer, a lookup asks at most this many nodes directly.
constexpr size_t kNodesAskedMax = 32;
// A large read is split among at most kReadersMax nodes. Each node must get at least
// kReaderBlocksMin blocks.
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

size_t ClusterMap::num_blocks(const std::vector<Run>& runs) {
  size_t blocks = 0;
  for (const Run& run : runs) blocks += run.blocks;
  return blocks;
}

// Decides how long a lookup waits for the master. Some time is normally kept in reserve, so that
// the client can still ask the nodes directly. Returns nullopt if the master is down or too slow to
// be worth asking.
std::optional<Deadline> ClusterMap::master_deadline(const Deadline& wait) const {
  const Nanos now = monotonic_now(), left = wait.deadline - now, usual = round_trip_.load();
  // A prefix match blocks the engine's scheduler, so it must not wait for an unresponsive master.
  const bool silent = master_->late() || master_->silent();
  // If the client knows no nodes, only the master can answer, so give it the whole timeout.
  if (size() == 0 && (!silent || left > master_->options().locate)) return wait;
  if (!master_->answers() || usual >= left) return std::nullopt;
  Deadline turn = wait;
  turn.deadline = now + std::min(left, std::max(std::min(left / 2, base_master_wait()), 2 * usual));
  return turn;
}

std::vector<ClusterMap::Run> ClusterMap::locate_all(std::span<const BlockKey> keys,
                                                    const Deadline& wait) {
  Answer answer = locate_by(keys, false, wait, {}, master_deadline(wait));
  if (!answer.by_nodes || !(master_->late() || master_->answers()) ||
      std::ranges::none_of(answer.runs, [](const Run& run) { return run.holders.empty(); }))
    return std::move(answer.runs);
  // The master timed out, and only some nodes were asked, so a stored block may have been missed.
  // Try the master again, but keep half of the remaining time for reading the blocks.
  Deadline half = wait;
  half.deadline -= (wait.deadline - monotonic_now()) / 2;
  return locate_by(keys, false, wait, {}, half).runs;
}

std::vector<ClusterMap::Run> ClusterMap::locate(std::span<const BlockKey> keys, bool run,
                                                const Deadline& wait, Counted counted) {
  Answer answer = locate_by(keys, run, wait, counted, master_deadline(wait));
  count_unreachable(answer.counted_hits, num_blocks(answer.runs));
  return std::move(answer.runs);
}

bool ClusterMap::is_new(const BlockKey& key, const Deadline& wait) {
  const auto located = try_ask_master(question_of({&key, 1}, true, {}), master_deadline(wait));
  const auto is_held = [](const wire::HeldRun& run) { return !run.nodes.empty(); };
  const std::lock_guard lock(mutex_);
  return located && located->settled && unheard_.empty() &&
         std::ranges::none_of(located->runs, is_held);
}

// Tells the master how many matched blocks are on nodes that this client cannot reach. The master
// has already counted those blocks as hits, so its statistics need this correction.
void ClusterMap::count_unreachable(size_t counted_hits, size_t reachable) {
  if (counted_hits <= reachable) return;
  wire::ClientCounters client_counters;
  client_counters.unread[static_cast<size_t>(Unread::kUnreachable)] = counted_hits - reachable;
  master_->queue_counters(std::move(client_counters), true);
}

ClusterMap::Answer ClusterMap::locate_by(std::span<const BlockKey> keys, bool run,
                                         const Deadline& wait, Counted counted,
                                         const std::optional<Deadline>& first_turn) {
  std::optional<wire::Located> located =
      try_ask_master(question_of(keys, run, counted), first_turn);
  Answer answer{.runs = {}, .counted_hits = located ? located->hits : 0};
  // Always allow some time to connect to the nodes. The caller's timeout may already have been
  // spent on slow cleanup, such as unmapping a dead node's memory.
  const Nanos until = std::max(wait.deadline, match_wait().deadline);
  const Members others = located && located->settled ? unheard(until) : Members{};
  if (!others.empty() && run)
    // Some nodes have not joined this master yet, so its index has gaps. Repeat the lookup, and
    // this time continue past the gaps.
    located = try_ask_master(question_of(keys, false, {}), master_deadline(wait));
  answer.by_nodes = !located;
  if (!located || !located->settled) {
    answer.runs = ask_nodes(keys, run, until, keys.empty() ? Members{} : targets(keys.front()), {});
    return answer;
  }
  answer.runs = runs_of(*located, keys.size(), run && others.empty(), until, others);
  if (others.empty()) {
    assign_readers(keys, answer.runs);
  } else {
    answer.runs = ask_nodes(keys, run, until, others, answer.runs);
  }
  return answer;
}

// If the master's reply names a node that this client cannot reach, the client asks again with that
// node excluded.
std::optional<ClusterMap::Grouped> ClusterMap::locate_groups(const wire::MatchGroups& question,
                                                             uint16_t rank,
                                                             std::span<const BlockKey> prefix) {
  const Deadline wait = match_wait();
  if (master_->wire_version() < 4 || !fits_message(question.keys, question.groups) ||
      rank >= question.groups.front().sizes.front() || !unheard(wait.deadline).empty())
    return std::nullopt;
  Counted counted = question.counted ? Counted({UINT32_MAX, prefix}) : Counted();
  std::vector<uint32_t> without;
  Grouped found;
  size_t counted_hits = 0;
  for (size_t known = SIZE_MAX; std::exchange(known, without.size()) != without.size();) {
    wire::Locate message = question_of(question.keys, question.counted, counted);
    message.groups = question.groups;
    message.gaps = question.gaps;
    message.rank = rank;
    message.without = without;
    auto located =
        try_ask_master(std::move(message), master_deadline(known == 0 ? wait : match_wait()));
    const Nanos until = match_wait().deadline;
    if (!located || !answers(located->writers, question) || !unheard(until).empty())
      return std::nullopt;
    if (std::exchange(counted, std::nullopt)) {
      counted_hits = located->hits;
      const wire::Group& first = question.groups.front();
      const auto keys = keys_of_group(question.keys, first, {rank, first.sizes.front()});
      found.runs = runs_of(*located, keys.size(), true, until, {});
      assign_readers(keys, found.runs);
    }
    found.writers = std::move(located->writers);
    for (const uint32_t number : located->holders) {
      const MemberPtr holder = member(number);
      if ((holder == nullptr || holder->fenced.load() || client_of(*holder, until) == nullptr) &&
          std::ranges::count(without, number) == 0)
        without.push_back(number);
    }
  }
  count_unreachable(counted_hits,
                    leading_blocks(found.writers.front(), question.groups.front().sizes.front()));
  return found;
}

std::vector<ClusterMap::Run> ClusterMap::runs_of(const wire::Located& located, size_t left,
                                                 bool run, Nanos until, const Members& unheard) {
  Members listed = members();
  for (const MemberPtr& member : unheard) std::erase(listed, member);
  std::vector<Run> runs;
  for (const wire::HeldRun& held : located.runs) {
    Run next{std::min<size_t>(held.blocks, left), {}, {}};
    const auto on_disk =
        held.nodes.end() - std::min<ptrdiff_t>(held.on_disk, std::ssize(held.nodes));
    left -= next.blocks;
    for (const MemberPtr& member : listed) {
      const auto at = std::ranges::find(held.nodes, member->node.number);
      if (at == held.nodes.end() || member->fenced.load()) continue;
      if (client_of(*member, until) == nullptr) {
        if (is_late(*member)) next.late.push_back(member);
        next.is_uncertain |= !is_dead(*member);
        continue;
      }
      next.holders.push_back(member);
      if (at >= on_disk) next.on_disk.push_back(member);
    }
    if (next.holders.empty() && !held.nodes.empty())
      cut_off_until_.store(monotonic_now() + timing.cluster.location_ttl);
    if (run && next.holders.empty()) break;
    if (next.blocks > 0) runs.push_back(std::move(next));
  }
  return runs;
}

wire::Locate ClusterMap::question_of(std::span<const BlockKey> keys, bool run, Counted counted) {
  wire::Locate message{{keys.begin(), keys.end()}, run, counted.has_value()};
  if (counted) {
    message.held_max = static_cast<uint32_t>(counted->hits_max);
    message.head.assign(counted->prefix.begin(), counted->prefix.end());
  }
  return message;
}

std::optional<wire::Located> ClusterMap::try_ask_master(wire::Locate message,
                                                        const std::optional<Deadline>& turn) {
  const Nanos began = monotonic_now();
  auto answer = turn ? ask_master(std::move(message), *turn) : std::nullopt;
  if (!answer && turn && master_->late()) round_trip_.store(turn->deadline - began);
  if (!answer) fetch_in_background();
  return answer;
}

std::optional<wire::Located> ClusterMap::ask_master(wire::Locate message, const Deadline& wait) {
  const Nanos load_ttl = std::clamp(static_cast<Nanos>(size()) * kMillisecond,
                                    timing.cluster.load_ttl_min, timing.cluster.load_ttl_max / 2);
  // A remove() call must know which nodes keep blocks across a restart. Before wire version 4,
  // masters report this only in the full node list. A map_version of 0 requests that list.
  message.map_version =
      message.wants_membership && master_->wire_version() < 4 ? 0 : map_version_.load();
  message.wants_states = monotonic_now() - loads_at_.load() > load_ttl;
  if (message.wants_states) message.slow = avoided();
  message.block_tokens = master_->block_tokens.load();
  wire::Located located;
  // Discard the reply if the client switches masters during the request. Each master numbers the
  // nodes differently, so the reply could point to the wrong nodes.
  uint64_t answered_by = 0;
  Nanos took = 0;
  if (master_->ask(message, &located, wait, true, &answered_by, &took) != Io::kDone ||
      answered_by != master_->incarnation())
    return std::nullopt;
  update_members(located, message.map_version);
  // settled_ tells other threads that the node list is complete, so set it after filling the list.
  // Otherwise a thread could see an empty list and conclude that the cluster has no nodes.
  settled_.store(located.settled);
  has_map_.store(true);
  // Update the estimate of the master's latency. A request without keys is unusually fast, so limit
  // how far it can lower the estimate.
  const Nanos least = message.keys.empty() ? std::min(round_trip_.load(), base_master_wait()) : 0;
  round_trip_.store(std::max(took, least));
  if (located.behind && monotonic_now() > next_master_switch_at_.load()) {
    next_master_switch_at_.store(monotonic_now() + timing.cluster.master_stay);
    master_->fail_over();
  }
  return located;
}

// Locates blocks by asking the nodes directly. The result also includes the locations that the
// master has already reported (`known`).
std::vector<ClusterMap::Run> ClusterMap::ask_nodes(std::span<const BlockKey> keys, bool run,
                                                   Nanos until, Members asked,
                                                   const std::vector<Run>& known) {
  std::vector<Members> holders;
  std::vector<bool> is_uncertain;
  for (const Run& some : known) {
    holders.insert(holders.end(), some.blocks, some.holders);
    is_uncertain.insert(is_uncertain.end(), some.blocks, some.is_uncertain);
  }
  holders.resize(keys.size());
  is_uncertain.resize(keys.size(), true);
  if (keys.empty()) return {};
  std::erase_if(asked, [](const MemberPtr& member) { return member->fenced.load(); });
  if (asked.size() > kNodesAskedMax) asked.resize(kNodesAskedMax);
  for (const MemberPtr& member : asked) {
    const auto client = monotonic_now() > until ? nullptr : client_of(*member, until);
    try {
      const std::vector<bool> held = client ? client->exists(keys) : std::vector<bool>();
      for (size_t i = 0; i < held.size(); ++i) {
        if (!held[i]) continue;
        holders[i].push_back(member);
        is_uncertain[i] = true;
      }
    } catch (const std::system_error&) {  // The blocks of an unreachable node count as missing.
      continue;
    }
  }
  std::erase_if(asked, [](const MemberPtr& member) { return !is_late(*member); });
  std::vector<Run> runs;
  for (size_t i = 0; i < keys.size(); ++i) {
    if (run && holders[i].empty()) break;
    if (runs.empty() || runs.back().holders != holders[i])
      runs.push_back({0, std::move(holders[i]), {}, {}, asked});
    ++runs.back().blocks;
    if (is_uncertain[i]) runs.back().is_uncertain = true;
  }
  assign_readers(keys, runs);
  return runs;
}

// Returns a sort key for choosing the node to read from. Health matters most, then speed, then
// whether the blocks are in DRAM, and finally whether the node is on this host.
std::tuple<bool, bool, bool, bool> ClusterMap::distance(const Run& run,
                                                        const MemberPtr& member) const {
  return {member->suspect.load(), member->gets.slow() && member->gets.avoided(monotonic_now()),
          std::ranges::count(run.on_disk, member) > 0, !is_local(*member)};
}

// If several replicas are equally good, keep reading from the node that served the previous block.
// Otherwise choose the least busy node, and break ties at random.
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
  // If any node has room for the whole put, treat the nodes with less room as full. This keeps the
  // put's blocks together on one node.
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

// Invalidates the location cache at regular intervals. While the master is unreachable, the cache
// is kept, because stale locations are better than none.
void ClusterMap::expire() {
  const auto generation = static_cast<uint64_t>(monotonic_now() / timing.cluster.location_ttl);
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

// Chooses the node to read each block from, and caches that choice. A large read over the network
// is split among several equally near replicas.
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
    // Spread the read over several nodes only if they all support wire version 2. Older nodes
    // cannot pass the resulting leases to another process.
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
