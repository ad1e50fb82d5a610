#include "member/reporter.h"

#include <algorithm>
#include <set>
#include <utility>
#include "values/timing.h"
#include "wire/resolver.h"

namespace kvstore {
namespace {

constexpr uint64_t kBurstPoolDivisor = 64;
// This limit keeps each report small. A large report would keep a master thread busy, and prefix
// matches would have to wait.
constexpr size_t kKeysInMessage = 16384;

// Splits the lists of added and dropped blocks into messages of at most kKeysInMessage keys.
std::deque<wire::Report> messages_of(const std::vector<StripeChanges>& reports) {
  std::deque<wire::Report> messages(1);
  messages.back().stripes.reserve(reports.size());
  size_t keys = 0;
  for (const StripeChanges& report : reports) {
    std::ranges::copy(report.eviction_records,
                      std::back_inserter(messages.back().eviction_records));
    if (!report.whole && report.events.empty()) continue;
    size_t at = 0;
    do {
      const size_t end = std::min<size_t>(report.events.size(), at + kKeysInMessage);
      if (keys + end - at > kKeysInMessage) {
        messages.emplace_back();
        keys = 0;
      }
      wire::StripeReport& piece = messages.back().stripes.emplace_back();
      piece.stripe = report.stripe;
      piece.begins = report.whole && at == 0;
      piece.ends = report.whole && end == report.events.size();
      for (; at < end; ++at) {
        piece.keys.push_back(report.events[at].key);
        piece.held.push_back(static_cast<uint8_t>(report.events[at].tier));
      }
      keys += piece.keys.size();
    } while (at < report.events.size());
  }
  return messages;
}

// Groups consecutive puts by namespace, and lets their times count from `base`.
std::vector<wire::NamedPuts> named_puts_of(std::span<const NamedPutLog::Put> puts, Nanos base) {
  std::vector<wire::NamedPuts> all;
  const Namespace* previous = nullptr;
  for (const auto& [space, put] : puts) {
    if (std::exchange(previous, space) != space) all.push_back({space->digest, {}});
    all.back().puts.push_back({put.key, put.content_id, wire::shifted(put.at, -base), put.kind});
  }
  return all;
}

}  // namespace

Reporter::Reporter(Agent& agent, size_t index, Address master)
    : agent_(agent), node_(agent.node), index_(index), addresses_{std::move(master)} {
  agent_.lease.expect(node_, index_);
  agent_.restoration.expect(index_);
}

// ---- joining -----------------------------------------------------------------------------------

std::optional<wire::Join> Reporter::on_connected(uint64_t master_epoch, uint16_t version,
                                                 Advertised advertised, Nanos now) {
  if (!agent_.orders.on_connect(index_, master_epoch)) {
    agent_.lease.drop(index_);
    agent_.restoration.on_membership(index_, 0);
    return std::nullopt;
  }
  connection_.version = version;
  if (advertised.route == wire::Route::kOwnHost && advertised_.route != advertised.route) {
    agent_.options.log(
        "warning", "other hosts cannot reach this node",
        {{"advertised", advertised.address},
         {"remedy", "give --listen 0.0.0.0:PORT with --token-file, or --advertise"}});
  }
  advertised_ = std::move(advertised);
  wire::Join join;
  join.release = agent_.options.release;
  join.self.epoch = agent_.options.epoch;
  join.self.address = advertised_.address;
  join.self.paths = agent_.options.paths;
  join.self.host = agent_.options.host;
  join.self.capacity_bytes = node_.segment().bytes();
  if (node_.tier() != nullptr) {
    join.storage = node_.tier()->ids();
    join.disks = node_.tier()->histories();
  }
  if (node_.keeps_pool()) join.storage.push_back(node_.pool_id());
  agent_.restoration.describe(&join, now);
  return join;
}

std::string Reporter::on_joined(const wire::Joined& joined, Nanos now) {
  if (!joined.outdated.empty()) {
    agent_.restoration.on_outdated(joined.outdated);
    return "an SSD folder of this node is an outdated copy";
  }
  if (!joined.twin.empty()) {
    return "an SSD folder of this node is a copy of one that the running node " + joined.twin +
           " has; if that node does run, empty the folder and start again";
  }
  agent_.options.log("info", "joined",
                     {{"master", dial().text()},
                      {"node", std::to_string(joined.node)},
                      {"advertised", advertised_.address}});
  connection_.number = joined.node;
  connection_.answered_at = now;
  connection_.listing_of_dates = {now};
  logged_.clear();
  for (const std::string& path : joined.paths) {
    std::string error;
    const auto address = Address::parse(path, &error);
    if (address && !address->local() && is_loopback(address->host) == is_loopback(dial().host) &&
        addresses_.size() <= wire::kPathsMax &&
        std::ranges::count(addresses_, path, &Address::text) == 0) {
      turn_ %= addresses_.size();
      addresses_.push_back(*address);
    }
  }
  apply(joined.namespaces, joined.missed, now);
  return "";
}

// If an established connection breaks, the node immediately tries each of the master's other
// addresses.
Nanos Reporter::on_lost(const std::string& error, Nanos now) {
  for (const NamedPutLog::Put& put : connection_.named_puts)
    node_.blocks().table.named_puts().queue(put);
  heard_before_ = std::max(heard_before_, connection_.heard_at);
  if (std::exchange(connection_, {}).number != 0) {
    node_.report_rounds().lose(index_);
    // Some puts may be waiting for an acknowledgement from the master that we just lost. Wake them
    // up.
    agent_.options.on_reported();
    node_.blocks().change_log.resync(index_);
  }
  agent_.orders.on_disconnect(index_);
  if (agent_.restoration.on_membership(index_, 0)) agent_.wake();
  if (!error.empty() && (error != logged_ || now - logged_at_ > timing.member.warn_again) &&
      (failovers_left_ > 0 || turn_ % addresses_.size() == 0)) {
    agent_.options.log("warning", "no master", {{"master", dial().text()}, {"why", error}});
    logged_ = error;
    logged_at_ = now;
  }
  ++turn_;
  if (failovers_left_ > 0) {
    --failovers_left_;
    return now;
  }
  return now + timing.member.join_again / std::ssize(addresses_);
}

// ---- reports -----------------------------------------------------------------------------------

std::optional<wire::Report> Reporter::next_report(Nanos now) {
  if (!connection_.round || (connection_.unsent.empty() && connection_.resyncs)) begin_round(now);
  if (connection_.unsent.empty()) {
    const uint64_t round = std::exchange(connection_.round, std::nullopt).value_or(0);
    if (node_.report_rounds().end(index_, round)) agent_.options.on_reported();
    return std::nullopt;
  }
  wire::Report report = std::move(connection_.unsent.front());
  connection_.unsent.pop_front();
  describe(&report, now);
  // The answers go first, because the node may have dropped one of their values since.
  report.named_puts = std::exchange(connection_.named_answers, {});
  if (connection_.unsent.empty() && !connection_.resyncs) {
    drop_outdated_puts(now);
    for (const auto* const puts : {&connection_.named_puts, &connection_.dates}) {
      std::ranges::move(named_puts_of(*puts, connection_.answered_at),
                        std::back_inserter(report.named_puts));
    }
  }
  report.disks_full = agent_.options.disks_full->load();
  if (accepts_eviction_plans() && !node_.replication().draining()) {
    report.planned_bytes = node_.segment().bytes();
    report.block_bytes = node_.blocks().mean_block_bytes();
  }
  connection_.asked_at = now;
  return report;
}

// Returns whether this master may tell the node which blocks to evict. Masters before wire version
// 4 consider only DRAM, so a node with an SSD does not ask for their advice.
bool Reporter::accepts_eviction_plans() const {
  return node_.blocks().planned.on() && (node_.tier() == nullptr || connection_.version >= 4);
}

Nanos Reporter::pause() const {
  return agent_.orders.has_scan_batch_due(index_) ? 0 : timing.member.report_pause;
}

void Reporter::begin_round(Nanos now) {
  Connection& sent = connection_;
  sent.round = node_.report_rounds().begin(index_);
  // The master must hear "this node has the block" before it hears "the copy has finished". To
  // guarantee that order, call delta() before take_changes().
  if (!sent.resyncs) sent.delta = agent_.orders.delta(index_, now);
  if (!sent.resyncs && !agent_.orders.follows_other(index_))
    sent.named_puts = node_.blocks().table.named_puts().take();
  if (!sent.resyncs)
    sent.dates = node_.blocks().table.named_puts().next_dates(&sent.listing_of_dates);
  const wire::CopyDelta& delta = sent.delta;
  std::vector<uint64_t> applied = take_durable_removals();
  // After a restart, keep sending the `restoring` flag until the node has reported all of its old
  // blocks to the master.
  const bool restoring = node_.is_restoring(),
             was_restoring = std::exchange(was_restoring_, restoring);
  const bool has_kept = node_.blocks().table.counters().restored_from_pool.load() > 0 &&
                        !node_.blocks().tier_index.has_unrestored_disk();
  const wire::Restart restart{0, was_restoring || restoring, has_kept};
  const auto changes = node_.blocks().take_changes(index_, &sent.resyncs);
  was_restoring_ |= restart.restoring && sent.resyncs;
  // A disk that goes offline starts a new list of blocks, and the master must hear of both together.
  if (now - counted_at_ > timing.member.heartbeat || (!changes.empty() && changes.front().whole))
    count(now);
  const bool urgent = sent.version >= 2 && usage_is_urgent();
  const bool has_names =
      !sent.named_puts.empty() || !sent.dates.empty() || !sent.named_answers.empty();
  const bool due = urgent || !applied.empty() || has_names || is_report_due(now);
  const auto namespaces = node_.blocks().namespaces.all_if_changed(&sent.namespaces_reported);
  std::vector<wire::Prompt> prompts = take_prompts();
  if (changes.empty() && namespaces.empty() && prompts.empty() && !due) return;

  sent.unsent = messages_of(changes);
  for (wire::Report& report : sent.unsent) {
    report.restart = restart;
    report.copies.drain = drain_reported_ = delta.drain;
    report.copies.drains_all = delta.drains_all;
  }
  wire::Report& first = sent.unsent.front();
  first.prompts = std::move(prompts);
  for (const Namespace* const space : namespaces)
    first.namespaces.push_back({space->digest, space->version.load()});
  if (sent.version >= 2 && (urgent || now - usage_reported_at_ > timing.member.orders_poll))
    add_usage(&first, now);
  first.revocations = agent_.options.revocations->all_if_changed(&sent.revocations_reported);
  first.matches = agent_.matches.take(index_, now);
  if (!sent.resyncs) sent.unsent.back().copies = std::move(sent.delta);
  sent.unsent.back().applied = std::move(applied);
}

// Returns the ids of the removals that the node can now acknowledge to the master. A removal is
// acknowledged only once it would survive a crash.
std::vector<uint64_t> Reporter::take_durable_removals() {
  auto& waiting = connection_.unacknowledged;
  const auto durable = std::ranges::partition(
      waiting, [&](uint64_t name) { return !agent_.restoration.is_durable(name); });
  std::vector<uint64_t> applied(durable.begin(), durable.end());
  waiting.erase(durable.begin(), durable.end());
  return applied;
}

// Returns true if a report should be sent even when no blocks have changed, for example as a
// heartbeat.
bool Reporter::is_report_due(Nanos now) const {
  const wire::CopyDelta& delta = connection_.delta;
  const Nanos interval =
      connection_.version >= 2 ? timing.member.orders_poll : timing.member.heartbeat;
  const bool has_copy_results = delta.drain != drain_reported_ || !delta.done.empty() ||
                                !delta.hot.empty() || delta.scan != 0;
  const bool has_uses = connection_.version >= 4 && (!delta.used.empty() || delta.uses_lost);
  return now - replied_at_ > interval || agent_.orders.busy(index_) || has_copy_results ||
         has_uses || node_.stale_mark().is_pending();
}

// A put may have waited long for a master. If its value has been removed since, it replaces no other.
// An upsert has removed the other values itself, so it matters only while its own value is here. So
// does a date.
void Reporter::drop_outdated_puts(Nanos now) {
  BlockTable& table = node_.blocks().table;
  std::erase_if(connection_.named_puts, [&](const NamedPutLog::Put& own) {
    const auto& [space, put] = own;
    if (put.at >= now - timing.member.orders_poll) return false;
    return table.removed_since(put.key, *space, put.at) ||
           (put.kind == wire::NamedPut::Kind::kUpsert && !table.has_value(put, *space));
  });
  std::erase_if(connection_.dates, [&](const NamedPutLog::Put& date) {
    return !table.has_value(date.put, *date.space);
  });
}

// The leading master uses prompts to plan evictions, but some prompts reach only a standby. This
// function returns those prompts for forwarding. It returns none on a connection to a standby.
std::vector<wire::Prompt> Reporter::take_prompts() {
  std::vector<wire::Prompt> prompts;
  if (agent_.orders.follows(index_)) prompts = agent_.matches.take_prompts();
  if (connection_.version < 4) std::erase_if(prompts, std::mem_fn(&wire::Prompt::extends));
  return prompts;
}

void Reporter::describe(wire::Report* report, Nanos now) const {
  report->node = connection_.number;
  report->counts = counts_;
  report->state = {connection_.number,
                   node_.load(now),
                   advertised_.route,
                   node_.replication().copied_bytes(),
                   agent_.orders.under_replicated_blocks(),
                   tier_.capacity_bytes,
                   tier_.devices_off + static_cast<uint32_t>(node_.dead_disks().size())};
  report->health = health_;
  report->health.blocks_to_repair = agent_.orders.blocks_to_repair();
  report->health.leaders = agent_.orders.num_leaders(now);
  const PlannedOrder& planned = node_.blocks().planned;
  const bool by_lru = planned.on() && !accepts_eviction_plans();
  report->policy = static_cast<uint8_t>(by_lru ? PolicyKind::kLru : node_.policy());
  report->follows_plan = planned.is_followed(now);
  report->gain_ppm = planned.gain_ppm();
  report->updates_seen = connection_.versions_seen;
  report->revocations_seen = connection_.revocations_seen;
  report->stale_mark = agent_.restoration.stale_mark();
  if (node_.tier() != nullptr) report->disks = node_.tier()->histories();
  for (DiskHistory& disk : report->disks) disk.runs = {disk.runs.back()};
}

wire::Report Reporter::last_report(bool stays, Nanos now) {
  wire::Report last;
  describe(&last, now);
  // A stopping node serves no blocks, so it reports no usage.
  last.counts.used_bytes = last.counts.blocks = last.counts.disk_bytes = 0;
  last.copies.drain = drain_reported_;
  last.copies.drains_all = node_.replication().drain().scope == Replicas::Scope::kAll;
  last.restart.away_for = node_.away_for();
  last.leaves = !stays;
  last.stops = true;
  last.retires = node_.replication().drain().retires;
  for (uint32_t stripe = 0; stays && stripe < kStripes; ++stripe)
    last.stripes.push_back({stripe, true, true, {}, {}});
  return last;
}

void Reporter::count(Nanos now) {
  const PoolUsage usage = node_.pool().usage();
  const BlockCounters& counters = node_.blocks().table.counters();
  counts_ = {usage.taken_bytes, usage.slots, counters.requested.load(), counters.hits.load()};
  health_ = node_.health(now);
  if (const Tier* const tier = node_.tier(); tier != nullptr && !tier->ids().empty()) {
    tier_ = tier->usage();
    counts_.disk_bytes = tier_.bytes;
    counts_.disk_id = tier->ids().front();
    counts_.disk_on = tier->status().online;
  } else if (node_.keeps_pool()) {
    // This node keeps its DRAM across restarts, but old clients expect that only of disks. For
    // their sake, pretend that the node has an empty disk.
    counts_.disk_id = node_.pool_id();
    counts_.disk_on = true;
  }
  counted_at_ = now;
}

// The master needs this node's memory usage to enforce quotas. Returns true if the usage must be
// reported right away, for example after a burst of puts.
bool Reporter::usage_is_urgent() {
  const uint64_t wanted = node_.report_rounds().usage_requests();
  const uint64_t committed =
      node_.blocks().table.counters().committed_bytes.load() - committed_reported_;
  return std::exchange(usage_requests_, wanted) != wanted ||
         committed >= node_.segment().bytes() / kBurstPoolDivisor;
}

void Reporter::add_usage(wire::Report* report, Nanos now) {
  const NamespaceRegistry& registry = node_.blocks().namespaces;
  auto& reported = connection_.usage_reported;
  std::vector<const Namespace*> spaces =
      std::exchange(connection_.has_reported_usage, true) ? registry.in_use() : registry.all();
  const size_t num_in_use = spaces.size();
  // A namespace that has gone out of use is reported once more, in case its last change was not.
  const std::set<const Namespace*> in_use(spaces.begin(), spaces.end());
  for (const auto& [space, usage] : reported) {
    if (!in_use.contains(space)) spaces.push_back(space);
  }
  std::vector<wire::NamespaceUsage> usage = node_.blocks().quotas.usage(spaces);
  for (size_t i = 0; i < usage.size(); ++i) {
    if (const uint64_t pinned = usage[i].use.pinned; pinned > 0)
      usage[i].timed_pin_bytes = std::min(pinned, node_.blocks().timed_pins.bytes(*spaces[i]));
    const auto [before, is_new] = reported.try_emplace(spaces[i], usage[i]);
    if (is_new || before->second != usage[i]) report->usage.push_back(before->second = usage[i]);
    if (i >= num_in_use) reported.erase(before);
  }
  report->wants_quotas = true;
  committed_reported_ = node_.blocks().table.counters().committed_bytes.load();
  usage_reported_at_ = now;
}

// ---- replies -----------------------------------------------------------------------------------

void Reporter::apply(std::span<const wire::NamespaceVersion> versions,
                     std::span<const wire::Missed> missed, Nanos now) {
  for (const wire::NamespaceVersion& each : versions)
    node_.clear_namespace(each.digest, each.version);
  if (agent_.restoration.on_missed(missed, heard_before_, now)) agent_.wake();
  for (const wire::Missed& each : missed) connection_.unacknowledged.push_back(each.name);
}

void Reporter::end_timed_pins(std::span<const std::string> digests) {
  for (const std::string& digest : digests) {
    const Namespace* const space = node_.blocks().namespaces.find(digest);
    if (space == nullptr) continue;
    const RoomChange change(node_);
    node_.warm_restart().note_end_of_soft_pins(*space);
    if (node_.blocks().timed_pins.end_all(*space)) node_.room_freed();
  }
}

bool Reporter::on_reply(wire::Reported reply, Nanos now) {
  Connection& sent = connection_;
  replied_at_ = now;
  node_.report_rounds().note_round_trip(index_, now - sent.asked_at);
  if (!reply.known) return false;
  sent.heard_at = sent.asked_at;
  sent.answered_at = now;
  if (sent.unsent.empty() && !sent.resyncs) sent.named_puts.clear();
  failovers_left_ = addresses_.size() - 1;
  Revocations& revocations = *agent_.options.revocations;
  revocations.merge(reply.revocations);
  sent.revocations_seen = reply.revocations_seen;
  // A master before wire version 3 cannot revoke tokens, so do not wait for its revocation list.
  if (sent.version < 3 || sent.revocations_seen != 0) revocations.set_known(true);
  if (reply.matches.master != 0) agent_.matches.add(index_, std::exchange(reply.matches, {}), now);
  if (!reply.prompts.empty()) agent_.matches.add_prompts(std::move(reply.prompts));
  sent.versions_seen = reply.updates_seen;
  apply(reply.namespaces, reply.missed, now);
  end_timed_pins(reply.ends_timed_pins);
  for (wire::NamedPuts& named : reply.named_puts) {
    // Only the leader hears that a replaced value is put again, and has it copied.
    if (agent_.orders.follows_other(index_))
      std::erase_if(named.puts,
                    [](const auto& put) { return put.kind == wire::NamedPut::Kind::kReplaced; });
    wire::NamedPuts answers = agent_.restoration.on_puts(named, sent.asked_at);
    for (wire::NamedPut& answer : answers.puts) answer.at = wire::shifted(answer.at, -now);
    if (!answers.puts.empty()) sent.named_answers.push_back(std::move(answers));
  }
  if (reply.wants_dates) sent.listing_of_dates = {now};
  if (reply.member_records != 0) node_.replication().member_records.store(reply.member_records);
  bool has_work = agent_.restoration.on_registered(reply, now);
  const bool caught_up = sent.version >= 4 ? reply.recorded : reply.knows_versions;
  if (caught_up) has_work |= agent_.restoration.on_membership(index_, reply.membership_id);
  has_work |= agent_.restoration.on_reply(caught_up, dial(), now);
  if (reply.has_quotas) {
    Quotas::UsageByTenant own;
    for (const auto& [space, each] : sent.usage_reported) {
      wire::Use& sum = own[each.label.tenant];
      sum = {sum.dram + each.use.dram, sum.ssd + each.use.ssd, sum.pinned + each.use.pinned};
    }
    node_.blocks().quotas.set(reply.quotas, own, reply.capacity_bytes);
  }
  agent_.lease.on_reply(node_, index_, sent.asked_at, reply.knows_versions);
  const wire::EvictionPlan evictions = std::move(reply.evictions);
  has_work |=
      agent_.orders.on_reply(index_, dial(), std::move(reply), sent.version, drain_reported_, now);
  if (agent_.orders.follows(index_)) node_.apply(evictions, now);
  if (has_work) agent_.wake();
  return true;
}

}  // namespace kvstore
