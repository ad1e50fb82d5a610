#include "master/master.h"

#include <algorithm>
#include <thread>

namespace kvstore {
namespace {

constexpr int kSweepsPerTick = 16;
constexpr std::chrono::microseconds kRecheckPause{50};

}  // namespace

Master::Master(uint64_t seed, const SilenceLimits& limits, Nanos now)
    : index(seed,
            [this](auto& key) { hit_stats.add_unnamed(key, Cause::kNodeAway, monotonic_now()); }),
      leadership(now),
      eviction_records(now),
      members_(limits, [this](Member& member, Members::Event event) { on_event(member, event); }) {}

// ---- members -----------------------------------------------------------------------------------

void Master::on_event(Member& member, Members::Event event) {
  using enum Members::Event;
  tenancy.set_counted(member, event != kGone && !member.node.suspect);
  // Other nodes take over the repair of an unresponsive node's blocks. Reset this node's count, so
  // that no block is counted twice.
  if (event == kSuspect) member.state.under_replicated_blocks = 0;
  if (event == kSuspect) member.health = {};
  if (event == kSuspect || event == kGone) namespaces.note_away(member.updates_seen);
  if (event == kSuspect) complaints.on_silence(member.node.epoch);
  if (event == kGone) {
    feed_.end(member);
    namespaces.forget(member);
    registry.on_gone(member);
  }
  copies_.on_event(member, event);
}

std::optional<Master::Joined> Master::join(const wire::Join& join, Nanos now,
                                           std::weak_ptr<const void> connection) {
  const auto lock = members_.lock();
  Joined joined;
  named_puts_.on_join(join);
  Member* const member = registry.join(join, now, &joined.reply);
  // If the node's disk is outdated or cloned, tell the node why it is refused. Only nodes with wire
  // version 5 or later understand this reply.
  if (member == nullptr) {
    const bool is_refused = !joined.reply.outdated.empty() || !joined.reply.twin.empty();
    return is_refused && join.self.version >= 5 ? std::optional(joined) : std::nullopt;
  }
  member->record.connection = std::move(connection);
  member->answered_at = now;
  member->release = join.release;
  uint64_t seen = 0;
  joined.reply.node = member->node.number;
  joined.reply.namespaces = namespaces.changed_since(&seen);
  joined.reply.paths = paths_;
  joined.join = member->stripes.joins.load();
  return joined;
}

void Master::set_paths(std::vector<std::string> paths) {
  const auto lock = members_.lock();
  paths_ = std::move(paths);
}

void Master::forget(NodeNumber number) {
  const auto lock = members_.lock();
  const Member* const member = members_.find(number);
  if (member == nullptr) return;
  copies_.give_up_restart(*member);
  registry.forget(*member);
}

std::vector<wire::ClusterNode> Master::tick(Nanos now) {
  std::vector<wire::ClusterNode> expired;
  auto lock = members_.lock();
  for (const NodeNumber number : members_.tick(now)) {
    const Member& member = *members_.find(number);
    // Only the leader may remove a timed-out node from the persisted node list. A standby master
    // might simply have lost its own network connection.
    if (!leadership.state(now).leads &&
        registry.member_records().find(member.node.epoch) != nullptr)
      continue;
    expired.push_back(member.node);
    registry.forget(member);
  }
  registry.tick(leadership.state(now).leads, now);
  named_puts_.store();
  copies_.tick(now);
  while (copies_.recheck_some()) {
    // The mutex is not fair, so a waiting thread gets it only if this one pauses.
    lock.unlock();
    std::this_thread::sleep_for(kRecheckPause);
    lock.lock();
  }
  // Expire idle namespaces only if every node reports which namespaces it uses. Nodes older than
  // wire version 2 do not report that.
  if (std::ranges::all_of(members_.table(),
                          [](const auto& row) { return row.second->node.version >= 2; })) {
    const auto may_be_held = [this](const std::string& digest) {
      return namespaces.may_be_held(digest, members_.table(), registry.member_records());
    };
    for (const std::string& digest : tenancy.end_idle(members_.table(), may_be_held, now))
      namespaces.end(digest);
  }
  lock.unlock();
  hit_stats.end_idle([this](const std::string& digest) { return tenancy.has(digest); }, 0, now);
  for (int i = 0; i < kSweepsPerTick; ++i) index.sweep();
  return expired;
}

std::vector<MemberStatus> Master::members(Nanos now) const {
  std::vector<MemberStatus> all;
  const auto lock = members_.lock();
  all.reserve(members_.table().size());
  for (const auto& [number, member] : members_.table()) {
    const bool slow =
        now < member->slow_until || other_masters.considers_slow(member->node.epoch, now);
    all.push_back({member->node, member->state, member->reported_at, slow,
                   now < member->restarts_until, member->revocations_seen, member->record.is_absent,
                   registry.can_be_owed(*member), member->release, member->disks_full,
                   leadership.state(now).leads && member->has_copy_work(now)});
    all.back().health = member->health;
    all.back().restoring = member->copies.restoring || !member->stripes.all_complete.load();
    all.back().crash_seen_at = member->crash_seen_at;
    NodeLoad& load = all.back().state.load;
    load.draining = load.draining && !member->node.suspect;
    if (load.spare_bytes != NodeLoad::kUnbounded)
      load.spare_bytes += member->hints.coming_bytes.load();
  }
  return all;
}

uint64_t Master::map_version(Nanos now) const {
  return (name_ + members_.changes()) << 1 | (settled(now) ? 1 : 0);
}

void Master::note_slow(std::span<const NodeNumber> nodes, Nanos now) {
  if (nodes.empty()) return;
  const auto lock = members_.lock();
  for (const NodeNumber number : nodes) {
    if (Member* const member = members_.find(number))
      member->slow_until = now + timing.master.slow_node_ttl;
  }
}

void Master::note_complaints(wire::Complaints said, Nanos now) {
  if (said == wire::Complaints{}) return;
  const auto lock = members_.lock();
  for (auto* const epochs : {&said.unreachable, &said.failing_puts, &said.failing_loads}) {
    std::erase_if(*epochs, [this](uint64_t epoch) {
      const Member* const member = members_.with_epoch(epoch);
      return member == nullptr || member->node.suspect;
    });
  }
  std::erase_if(said.blocking,
                [this](uint64_t epoch) { return members_.with_epoch(epoch) == nullptr; });
  complaints.add(said, now);
}

// A master that starts without a saved node list learns of the nodes only as they join. Until all
// have had time to join, it tells clients that its list is incomplete.
void Master::describe_membership(const std::string& digest, wire::Located* located,
                                 Nanos now) const {
  const auto lock = members_.lock();
  const MemberRecords& member_records = registry.member_records();
  registry.describe(located);
  located->forgotten = member_records.to_defer_for(digest);
  located->complete_in = !member_records.is_known()   ? timing.master.settling
                         : member_records.was_found() ? 0
                                                      : leadership.settles_in(now);
  // If the membership changed while this reply was being built, make the client ask again.
  if (located->map_version >> 1 != map_version(now) >> 1)
    located->complete_in = std::max<Nanos>(located->complete_in, 1);
  const auto is_quiet = [](const auto& row) {
    const Member& member = *row.second;
    return member.state.load.known && !member.node.suspect && !member.copies.restoring &&
           !member.state.load.draining && member.state.under_replicated_blocks == 0 &&
           member.state.disk_capacity_bytes == 0 && member.state.disks_off == 0;
  };
  located->quiet = located->forgotten.empty() && located->complete_in == 0 &&
                   !copies_.any_restarts() && std::ranges::all_of(members_.table(), is_quiet);
}

std::vector<NodeNumber> Master::place(const BlockKey& key, size_t replicas, const std::string& host,
                                      Nanos now) const {
  const std::vector<MemberStatus> all = members(now);
  std::vector<Candidate> candidates;
  candidates.reserve(all.size());
  for (const MemberStatus& member : all) {
    candidates.push_back({member.node.epoch, member.node.capacity_bytes, host_id(member.node.host),
                          member.node.suspect || member.state.load.draining, member.state.load});
  }
  std::vector<NodeNumber> chosen;
  for (const size_t at : kvstore::place(key, candidates, host_id(host))) {
    if (chosen.size() < replicas && !candidates[at].suspect) chosen.push_back(all[at].node.number);
  }
  return chosen;
}

// ---- reports -----------------------------------------------------------------------------------

wire::Reported Master::on_report(const wire::Report& report, std::span<const StripeDelta> deltas,
                                 uint16_t version, uint64_t join, Nanos now) {
  wire::Reported reply;
  reply.known = false;
  auto lock = members_.lock();
  const std::shared_ptr<const MemberTable> table = members_.snapshot();
  Member* const member = members_.find(report.node);
  if (member == nullptr || member->stripes.joins.load() != join) return reply;
  update(*member, report, version, now);
  const Nanos answered_at = std::exchange(member->answered_at, now);
  lock.unlock();

  note_eviction_records(report, deltas, version, now);
  const bool was_complete = member->stripes.all_complete.load();
  if (report.restart.away_for > 0) {
    feed_.hide(*member);
  } else if (feed_.apply(*member, deltas, join) != IndexFeed::Applied::kYes) {
    return reply;
  }
  auto named_puts = named_puts_.locate(report, answered_at, leadership.state(now).leads, now);
  // This state says whether our namespace versions are up to date. It must be read before the
  // versions are. Otherwise the reply could present stale versions as current.
  const Leadership::State state = leadership.state(now);
  reply.term = state.term;
  reply.leads = state.leads;
  reply.knows_versions = state.knows_versions;

  lock.lock();
  reply.known = members_.find(report.node) != nullptr && !member->record.is_absent;
  if (!reply.known) return reply;
  if (!was_complete) members_.publish();
  registry.on_report(*member, report, &reply);
  named_puts_.exchange(*member, report, std::move(named_puts), now, &reply);
  tenancy.on_report(*member, report.usage);
  namespaces.on_report(
      report, [&](const std::string& digest) { return version < 2 || tenancy.has(digest); });
  reply.updates_seen = report.updates_seen;
  reply.namespaces = namespaces.changed_since(&reply.updates_seen);
  reply.copies = state.leads ? copies_.exchange(*member, report.copies, settled(now), now)
                             : copies_.observe(*member, report.copies);
  // Only the leader counts a node's under-replicated blocks. Standby masters learn the count from
  // the node's reports.
  if (state.leads) {
    member->state.under_replicated_blocks = reply.copies.drain.left;
    member->health.blocks_to_repair = reply.blocks_to_repair =
        member->copies.num_under_replicated - member->copies.num_skipped;
  }
  reply.ends_timed_pins = std::exchange(member->usage.ends_timed_pins, {});
  if (report.leaves) {
    registry.leave(*member);
  } else if (report.retires && registry.can_be_owed(*member)) {
    registry.forget(*member);
  } else if (report.stops || report.restart.away_for > 0) {
    registry.mark_absent(*member);
  }
  lock.unlock();

  if (version >= 3) relay(report, version, &reply, now);
  if (version < 4) std::erase_if(reply.prompts, std::mem_fn(&wire::Prompt::extends));
  reply.evictions = evictions.exchange(*table, report, deltas, state.leads, now);
  if (auto quotas = report.wants_quotas ? tenancy.quotas() : std::nullopt) {
    reply.has_quotas = true;
    reply.quotas = std::move(*quotas);
    reply.capacity_bytes = tenancy.capacity_bytes();
  }
  return reply;
}

void Master::update(Member& member, const wire::Report& report, uint16_t version, Nanos now) {
  copies_.note_restart(member, report.restart, report.counts.disk_id, now);
  if (report.restart.away_for > 0) member.restarts_until = later(now, report.restart.away_for);
  members_.on_report(member, now);
  member.node.counts = report.counts;
  member.revocations_seen = version >= 3 ? std::optional(report.revocations_seen) : std::nullopt;
  if (report.policy < std::size(kPolicies)) member.policy = static_cast<PolicyKind>(report.policy);
  member.follows_plan = version >= 4 ? report.follows_plan : report.planned_bytes > 0;
  member.gain_ppm = report.gain_ppm;
  member.disks_full = report.disks_full;
  member.health = report.health;
  if (version < 6) member.health.blocks_to_repair = report.state.under_replicated_blocks;
  member.updates_seen = report.updates_seen;
  member.has_stopped = report.stops;
  const wire::NodeState before = std::exchange(member.state, report.state);
  member.state.number = member.node.number;
  const bool begins_to_keep = report.counts.disk_id != 0 && !std::exchange(member.node.keeps, true);
  if (before.route != report.state.route || before.load.draining != report.state.load.draining ||
      before.load.known != report.state.load.known || begins_to_keep)
    members_.note_change();
}

// Records why a node evicted blocks, so that later cache misses can be explained. This must run
// before the blocks are removed from the index, or a concurrent miss would find no cause.
void Master::note_eviction_records(const wire::Report& report, std::span<const StripeDelta> deltas,
                                   uint16_t version, Nanos now) {
  for (const EvictionRecord& eviction_record : report.eviction_records)
    eviction_records.add(eviction_record, now);
  for (const StripeDelta& delta : version >= 3 ? deltas.first(0) : deltas) {
    for (const BlockEvent& event : delta.events) {
      if (event.tier == TierKind::kNone) hit_stats.add_unnamed(event.key, Cause::kOlderNode, now);
    }
  }
}

// Masters do not connect to each other, so they share data through the nodes. This function sends
// and receives that data: revoked tokens, cache-hit statistics and prompts.
void Master::relay(const wire::Report& report, uint16_t version, wire::Reported* reply, Nanos now) {
  // Merge the node's list of revoked tokens into ours. This restores our list if it was lost.
  revocations->merge(report.revocations);
  if (revocations->known()) {
    reply->revocations_seen = report.revocations_seen;
    reply->revocations = revocations->all_if_changed(&reply->revocations_seen);
  }
  for (const wire::MasterMatches& matches : report.matches) {
    // A node that has reconnected may send our own statistics back to us. Ignore them.
    if (matches.master == name_) continue;
    other_masters.add(matches, version, now);
    hit_stats.curve.hear(matches.samples, now);
  }
  // The leader plans evictions, and must see each prompt before the prompt is fully stored. A
  // standby master therefore forwards its prompts at once, through this node.
  if (reply->leads) {
    for (const wire::Prompt& prompt : report.prompts) evictions.add(prompt, now);
  } else if (report.planned_bytes > 0) {
    reply->prompts = evictions.take_prompts();
  }
  if (!other_masters.is_time_to_send(now)) return;
  reply->matches = {name_, hit_stats.match_counts()};
  for (const auto lock = members_.lock(); const auto& [number, member] : members_.table()) {
    if (now < member->slow_until) reply->matches.slow.push_back(member->node.epoch);
  }
  wire::Samples samples = hit_stats.curve.take_samples(now);
  if (!other_masters.any(now)) return;
  reply->matches.hit_stats = hit_stats.spaces(now);
  reply->matches.complaints.add(complaints.current(now));
  reply->matches.period = hit_stats.period(now);
  reply->matches.samples = std::move(samples);
}

bool Master::on_counts(NodeNumber number, const wire::NodeCounts& counts, Nanos now) {
  const auto lock = members_.lock();
  Member* const member = members_.find(number);
  if (member == nullptr) return false;
  member->node.counts = counts;
  members_.on_report(*member, now);
  return true;
}

IndexFeed::Applied Master::on_stripes(NodeNumber number, std::span<const StripeDelta> deltas) {
  auto lock = members_.lock();
  const auto table = members_.snapshot();
  lock.unlock();
  if (!table->contains(number)) return IndexFeed::Applied::kUnknownNode;
  const IndexFeed::Applied applied =
      feed_.apply(*table->at(number), deltas, table->at(number)->stripes.joins.load());
  lock.lock();
  members_.publish();
  return applied;
}

// ---- the rest ----------------------------------------------------------------------------------

Tenancy::Handle Master::open_namespace(const std::string& digest, const std::string& record) {
  const auto lock = members_.lock();
  namespaces.name(digest, record);
  return tenancy.open(digest, wire::label_in(record));
}

void Master::end_timed_pins(const std::string& digest) {
  const auto lock = members_.lock();
  for (const auto& [number, member] : members_.table()) {
    std::vector<std::string>& digests = member->usage.ends_timed_pins;
    if (!member->node.suspect && member->usage.by_namespace.contains(digest) &&
        std::ranges::count(digests, digest) == 0)
      digests.push_back(digest);
  }
}

wire::Replicating Master::replicate(const wire::Replicate& request, Nanos now) {
  wire::Replicating answer;
  for (std::span keys(request.keys); !keys.empty() && answer.refusal.empty();) {
    const auto some = keys.first(std::min<size_t>(keys.size(), wire::kCandidatesMax));
    keys = keys.subspan(some.size());
    const auto lock = members_.lock();
    copies_.replicate(some, request.node, request.replicas, now, &answer);
  }
  return answer;
}

void Master::set_leadership(uint64_t term, Nanos leads_until, Nanos knows_versions_until,
                            Nanos now) {
  const auto lock = members_.lock();
  if (!leadership.set(term, leads_until, knows_versions_until, now)) return;
  copies_.begin_term();
  named_puts_.begin_term();
}

wire::HitStatsReply Master::read_hit_stats(bool own, Nanos now, const std::string& tenant) const {
  wire::HitStatsReply all{hit_stats.spaces(now, tenant), hit_stats.curve.read(),
                          hit_stats.period(now)};
  if (own) return all;
  for (wire::HitStatsReply& other : other_masters.hit_stats(now)) {
    HitStats::merge(&all.spaces, std::move(other.spaces));
    all.period = std::max(all.period, other.period);
  }
  return all;
}

OtherMasters::Counts Master::matched_here() const {
  OtherMasters::Counts sum;
  for (const wire::MatchCount& count : hit_stats.match_counts())
    sum = {sum.requested + count.requested, sum.hits + count.hits};
  return sum;
}

OtherMasters::Counts Master::matched_in_cluster(Nanos now) const {
  OtherMasters::Counts sum = matched_here();
  for (const auto& [digest, counts] : other_masters.sums(now))
    sum = {sum.requested + counts.requested, sum.hits + counts.hits};
  return sum;
}

}  // namespace kvstore
