#include "cluster_client/all_nodes.h"

#include <algorithm>
#include <thread>
#include <unordered_set>

namespace kvstore {
namespace {

using Answer = Removal::Answer;

// A call to at most kSequentialNodesMax healthy nodes visits them one by one, without starting
// threads.
constexpr size_t kSequentialNodesMax = 2;

void pause_for(Nanos time) { std::this_thread::sleep_for(std::chrono::nanoseconds(time)); }

void report_failure(const Removal& removal, NodeSession& master) {
  wire::ClientCounters client_counters;
  client_counters.complaints = {{}, removal.blocking(), 1};
  master.queue_counters(std::move(client_counters), false);
}

// Reads the value of each key from one node. Stops at the first value that cannot be read.
std::vector<std::vector<uint8_t>> values_at(NodeClient& client, KeySpan keys) try {
  const auto leases = client.lookup(keys, 0, true);
  std::vector<std::vector<uint8_t>> values;
  Memories blocks;
  for (const auto& item : leases->items) {
    const auto& value = values.emplace_back(item ? item->length : 0);
    blocks.emplace_back(reinterpret_cast<uintptr_t>(value.data()), value.size());
  }
  if (!blocks.empty()) {
    const Nanos deadline = client.session().default_wait().deadline;
    const std::vector<Status> statuses = client.read(*leases, 0, blocks, {}, {deadline}).statuses;
    const auto failed = std::ranges::find_if(statuses, [](auto one) { return one != Status::kOk; });
    values.resize(static_cast<size_t>(failed - statuses.begin()));
  }
  client.release(*leases);
  return values;
} catch (const std::system_error&) {
  return {};  // The node has become unreachable.
}

}  // namespace

// ---- removals ----------------------------------------------------------------------------------

Removed AllNodes::remove(KeySpan keys) {
  map_.require_known(map_.master().default_wait(), "nothing was removed");
  Removed removed = apply(Removal::Kind::kRemove, KeyOperation::kRemove, keys);
  pins_.forget(keys);
  for (const BlockKey& key : keys) map_.remember(key, ClusterMap::kUnknown);
  return removed;
}

// An unpin takes two passes, because it can race with a copy between nodes:
//   1. Node B applies the unpin.
//   2. Node A, which has not applied it yet, copies the pinned block to B.
//   3. A applies the unpin, but B's new copy is still pinned.
//   4. The second pass releases the pin on B.
size_t AllNodes::unpin(KeySpan keys) {
  map_.require_known(map_.master().default_wait(), "nothing was changed");
  const Removed ended = apply(Removal::Kind::kUnpin, KeyOperation::kUnpin, keys);
  std::vector<BlockKey> kept;
  for (size_t i = 0; i < keys.size(); ++i) {
    if ((ended.results[i] & wire::Applied::kWasKept) != 0) kept.push_back(keys[i]);
  }
  if (!kept.empty() && map_.size() > 1) apply(Removal::Kind::kUnpin, KeyOperation::kUnkeep, kept);
  return ended.count;
}

// Applies the operation on every node, and counts the keys that it changed. The count is exact only
// if all nodes support wire version 4.
Removed AllNodes::apply(Removal::Kind kind, KeyOperation operation, KeySpan keys) {
  std::unordered_set<BlockKey, HashKey> indexed;
  const bool any_older = std::ranges::any_of(
      map_.members(), [](const MemberPtr& member) { return member->node.version < 4; });
  if (any_older && !keys.empty()) {
    KeySpan left = keys;
    for (const ClusterMap::Run& run : map_.locate(keys, false, map_.master().default_wait())) {
      if (!run.holders.empty() || !run.late.empty())
        indexed.insert(left.begin(), left.begin() + static_cast<ptrdiff_t>(run.blocks));
      left = left.subspan(run.blocks);
    }
  }
  std::mutex mutex;
  Removed removed{0, std::vector<uint8_t>(keys.size())};
  size_t uncertain = 0;
  const char* const consequence = kind == Removal::Kind::kUnpin ? "pins there may not have ended"
                                  : keys.empty()                ? "nothing was changed"
                                                                : "blocks there were not removed";
  removed.reached = run(kind, keys, consequence, [&](NodeClient& client) -> Answer {
    if (operation == KeyOperation::kUnkeep && client.session().wire_version() < 4)
      return {Answer::kApplied};
    const wire::Applied applied = client.try_apply(operation, keys);
    const std::lock_guard lock(mutex);
    if (applied.results.size() != keys.size()) uncertain += applied.count;
    for (size_t i = 0; applied.results.size() == keys.size() && i < keys.size(); ++i)
      removed.results[i] |= applied.results[i];
    if (applied.soft_ttls_ns.size() == keys.size()) {
      removed.soft_ttls_ns.resize(keys.size());
      for (size_t i = 0; i < keys.size(); ++i)
        removed.soft_ttls_ns[i] = std::max(removed.soft_ttls_ns[i], applied.soft_ttls_ns[i]);
    }
    return {applied.lasts ? Answer::kApplied : Answer::kMayNotLast, applied.member_records};
  });
  for (const uint8_t result : removed.results) removed.count += result & wire::Applied::kDone;
  if (uncertain > 0) {
    const size_t most = any_older ? indexed.size() : keys.size();
    removed.count = std::max(removed.count, std::min(most, removed.count + uncertain));
  }
  return removed;
}

// Clears the namespace by raising its version on every node. The master picks the new version, so
// that all nodes agree. A restarted master may pick one that is too low, and is then asked again.
uint32_t AllNodes::clear() {
  wire::Cleared next;
  std::mutex mutex;
  uint32_t newest = 0;
  do {
    NodeSession& master = map_.master();
    const Deadline wait = master.default_wait();
    // Probe the master with a short timeout first, so that there is time to fail over if it hangs.
    map_.refresh(wait);
    for (Io io; (io = master.ask(wire::Clear{newest + 1}, &next, wait, true)) != Io::kDone;) {
      const std::string why =
          io == Io::kRefused ? master.last_error() : "the master does not answer";
      if (monotonic_now() + timing.cluster.next_master >= wait.deadline || !master.fail_over())
        throw_unavailable("nothing was cleared: " + why);
      pause_for(timing.cluster.next_master);
    }
    run(Removal::Kind::kClear, {}, "its blocks were not cleared; it clears them when it is back",
        [&](NodeClient& client) -> Answer {
          const uint32_t here = client.clear(next.namespace_version);
          const std::lock_guard lock(mutex);
          newest = std::max(newest, here);
          return {Answer::kApplied};
        });
  } while (newest > next.namespace_version);
  pins_.forget_all();
  return next.namespace_version;
}

uint64_t AllNodes::run(Removal::Kind kind, KeySpan keys, const char* consequence,
                       const Call& call) {
  NodeSession& master = map_.master();
  Removal removal(kind, master.options().timeout, monotonic_now());
  ClusterMap::Members members;
  while (true) {
    switch (removal.step()) {
      case Removal::Step::kList: {
        const bool is_there = master.answers() || master.late();
        const auto located =
            removal.asks_master()
                ? map_.fetch_membership({}, is_there ? master.default_wait() : map_.match_wait())
                : std::nullopt;
        if (!map_.has_map()) throw_unavailable(map_.why_unknown());
        removal.on_list(map_.member_list(located, &members), monotonic_now());
        break;
      }
      case Removal::Step::kApply:
        std::erase_if(members, [&](const MemberPtr& member) {
          return std::ranges::count(removal.targets(), member->node.epoch,
                                    &MemberList::Node::epoch) == 0;
        });
        removal.on_answers(
            call_each(members, master.default_wait().deadline, kind != Removal::Kind::kUnpin, call),
            monotonic_now());
        break;
      case Removal::Step::kDefer: {
        const wire::Defer message{
            kind == Removal::Kind::kUnpin, {keys.begin(), keys.end()}, removal.to_defer_for()};
        wire::Deferred reply;
        if (master.ask(message, &reply, master.default_wait(), true) != Io::kDone)
          reply.error = "the master does not answer";
        if (!reply.error.empty()) master.fail_over();
        reply.error = shown(std::move(reply.error));
        removal.on_deferred(reply, monotonic_now());
        break;
      }
      case Removal::Step::kPause:
        if (check_deadline(master.default_wait()) != Io::kDone)
          throw_unavailable(std::string("the call was cancelled; ") + consequence);
        pause_for(timing.cluster.cluster_retry);
        removal.on_paused();
        break;
      case Removal::Step::kDone:
        return removal.applied_at();
      case Removal::Step::kFailed:
        report_failure(removal, master);
        if (removal.is_not_journaled()) throw NotJournaled(removal.error());
        throw_unavailable(removal.error() + "; " + consequence + removal.remedy());
    }
  }
}

// Sends a request to all the given nodes in parallel. `until` is the deadline for connecting to
// them.
std::vector<Answer> AllNodes::call_each(const ClusterMap::Members& members, Nanos until,
                                        bool waits_for_suspects, const Call& call) {
  std::vector<Answer> answers(members.size());
  const auto call_one = [&](size_t i) {
    ClusterMap::Member& member = *members[i];
    const bool waits = waits_for_suspects || !member.suspect.load();
    std::shared_ptr<NodeClient> client;
    while (!(client = map_.client_of(member)) && !ClusterMap::is_dead(member) && waits &&
           monotonic_now() < until)
      pause_for(timing.cluster.cluster_retry);
    const auto is_other = [&] { return client && client->session().epoch() != member.node.epoch; };
    try {
      if (client != nullptr && !is_other()) answers[i] = call(*client);
    } catch (const NotJournaled&) {
      answers[i].result = Answer::kMayNotLast;
    } catch (const std::system_error&) {
      answers[i].result = Answer::kSilent;
    }
    if (is_other()) answers[i] = {Answer::kOtherProcess};
    if (answers[i].result == Answer::kSilent && ClusterMap::is_dead(member))
      answers[i].result = Answer::kNobodyListens;
  };
  const auto is_up = [&](const MemberPtr& member) { return map_.client_of(*member, 0) != nullptr; };
  if (members.size() <= kSequentialNodesMax && std::ranges::all_of(members, is_up)) {
    for (size_t i = 0; i < members.size(); ++i) call_one(i);
  } else {
    ClusterMap::fan_out(members.size(), call_one);
  }
  return answers;
}

// ---- upserts -----------------------------------------------------------------------------------

wire::Located AllNodes::settled_list(KeySpan keys) {
  NodeSession& master = map_.master();
  for (const Deadline wait = master.default_wait();; pause_for(timing.cluster.cluster_retry)) {
    auto located = map_.fetch_membership(keys, wait);
    if (located && (located->settled || (located->durable && located->complete_in == 0)))
      return std::move(*located);
    if (check_deadline(wait) != Io::kDone || (!located && !master.fail_over())) {
      throw_unavailable(located ? "the master has just started, and waits for its nodes"
                                : master.last_error());
    }
  }
}

// Starts an upsert by asking the master whether any of the keys is already stored. If none is, the
// client caches that answer, so that the following put need not ask again.
AllNodes::Look AllNodes::look(KeySpan keys) {
  const wire::Located located = settled_list(keys);
  const bool any_held = !located.settled || std::ranges::any_of(located.runs, [](const auto& run) {
    return !run.nodes.empty();
  });
  map_.expire();
  for (const BlockKey& key : keys)
    map_.remember(key, any_held ? ClusterMap::kUnknown : ClusterMap::kNobody);
  return {{any_held, located.quiet, !located.durable,
           map_version_at_last_raise_.load() == located.map_version},
          located.map_version};
}

bool AllNodes::raise_counter(uint64_t list) {
  if (settled_list({}).map_version != list) return false;
  if (map_version_at_last_raise_.load() == list) return true;
  const ClusterMap::Members members = map_.members();
  const Nanos until = map_.master().default_wait().deadline;
  raise_upsert_counter([&](uint32_t to) {
    std::mutex mutex;
    uint32_t highest = 0;
    const auto answers = call_each(members, until, true, [&](NodeClient& client) -> Answer {
      const uint32_t here =
          client.session().wire_version() < 3 ? 0 : client.raise_upsert_counter(to);
      const std::lock_guard lock(mutex);
      highest = std::max(highest, here);
      return {Answer::kApplied};
    });
    for (size_t i = 0; i < members.size(); ++i) {
      const bool dead = answers[i].is_dead() && members[i]->suspect.load();
      if (answers[i].result != Answer::kApplied && !dead)
        throw_unavailable(shown(members[i]->node.address) + " does not answer");
    }
    return highest;
  });
  map_version_at_last_raise_.store(list);
  return true;
}

std::vector<bool> AllNodes::disputed(KeySpan keys, std::optional<uint64_t> reached) {
  const ClusterMap::Members members = map_.members();
  // The location cache may still list these keys as missing, although they have just been written.
  for (const BlockKey& key : keys) {
    if (map_.cached(key) == ClusterMap::kNobody) map_.remember(key, ClusterMap::kUnknown);
  }
  std::vector<bool> disputed(keys.size());
  uint64_t all = 0, answered = 0;
  for (const MemberPtr& member : members) all += member->node.epoch;
  if (members.size() < 2 && reached.value_or(all) == all) return disputed;
  std::mutex mutex;
  std::vector<std::pair<std::shared_ptr<NodeClient>, std::vector<bool>>> held;
  std::vector<unsigned> num_holders(keys.size());
  const Nanos until = map_.master().default_wait().deadline;
  const auto answers = call_each(members, until, false, [&](NodeClient& client) -> Answer {
    std::vector<bool> here = client.exists(keys);
    const std::lock_guard lock(mutex);
    for (size_t i = 0; i < keys.size(); ++i) num_holders[i] += here[i] ? 1 : 0;
    held.emplace_back(client.shared_from_this(), std::move(here));
    return {Answer::kApplied};
  });
  for (size_t i = 0; i < members.size(); ++i) {
    if (answers[i].result == Answer::kApplied) answered += members[i]->node.epoch;
  }
  // A node has joined or dropped out during the upsert, so we cannot compare all replicas. To be
  // safe, report a conflict for every key.
  if (answered != reached.value_or(all)) return std::vector<bool>(keys.size(), true);
  std::map<size_t, std::vector<uint8_t>> first;
  for (const auto& [client, here] : held) {
    std::vector<size_t> shared;
    for (size_t i = 0; i < keys.size(); ++i) {
      if (here[i] && num_holders[i] > 1) shared.push_back(i);
    }
    if (shared.empty()) continue;
    const auto values = values_at(*client, pick(keys, shared));
    for (size_t i = 0; i < shared.size(); ++i) {
      if (i >= values.size() || first.try_emplace(shared[i], values[i]).first->second != values[i])
        disputed[shared[i]] = true;
    }
  }
  return disputed;
}

}  // namespace kvstore
