#include "member/reporter.h"

#include <algorithm>
#include <utility>
#include "values/timing.h"

namespace kvstore {
namespace {

constexpr uint64_t kBurstShare = 64;
constexpr size_t kKeysInMessage = 4 * size_t{wire::kReportKeysMax};

// Cuts the reports into messages of a bounded size. A stripe's resync may take several.
std::vector<wire::Report> messages_of(const std::vector<StripeChanges>& reports) {
  std::vector<wire::Report> messages(1);
  size_t keys = 0;
  for (const StripeChanges& report : reports) {
    std::ranges::copy(report.departures, std::back_inserter(messages.back().departures));
    if (!report.whole && report.events.empty()) continue;
    size_t at = 0;
    do {
      const size_t end = std::min<size_t>(report.events.size(), at + wire::kReportKeysMax);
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

uint8_t policy_in_use(Node& node) {
  const bool by_lru = node.policy() == PolicyKind::kAdaptive && !node.blocks().planned.on();
  return static_cast<uint8_t>(by_lru ? PolicyKind::kLru : node.policy());
}

}  // namespace

Reporter::Reporter(const Options& options, Orders& orders, size_t index, Address master)
    : options_(options),
      node_(*options.node),
      orders_(orders),
      index_(index),
      master_(std::move(master)) {
  options_.listing->expect(node_, index_);
  thread_ = std::thread([this] { run(); });
}

Reporter::~Reporter() {
  end(leaves_.load());
  thread_.join();
  options_.listing->drop(index_);
}

void Reporter::end(bool leaves) {
  leaves_.store(leaves);
  ending_.store(true);
  node_.report_rounds().wake();
}

void Reporter::run() {
  ReportRounds& rounds = node_.report_rounds();
  std::string logged;  // the last error
  Nanos logged_at = 0;
  while (!ending_.load()) {
    uint32_t number = 0;
    std::string error;
    const uint64_t token_changes = options_.token.changes();
    const auto link = join(&number, &error);
    if (link != nullptr) {
      options_.log("info", "joined",
                   {{"master", master_.text()},
                    {"node", std::to_string(number)},
                    {"advertised", advertised_.address}});
      namespaces_reported_ = news_seen_ = revocations_reported_ = revocations_seen_ = 0;
      uses_reported_.clear();
      while (report(*link, number, &error)) {
        if (!orders_.offering(index_)) rounds.wait(index_, monotonic_now() + timing.report_pause);
      }
      rounds.lose(index_);
      options_.reported();  // The other masters may have acknowledged the round.
      node_.blocks().change_log.resync(index_);
      logged.clear();
      if (leaves_.load()) leave(*link, number);
    }
    orders_.on_disconnect(index_);
    if (ending_.load()) return;
    // The master has probably closed the connection of a token that is rotated out.
    if (link != nullptr && options_.token.changes() != token_changes) continue;
    if (!error.empty() && (error != logged || monotonic_now() - logged_at > timing.warn_again)) {
      options_.log("warning", "no master", {{"master", master_.text()}, {"why", error}});
      logged = error;
      logged_at = monotonic_now();
    }
    for (const Nanos until = monotonic_now() + timing.join_again;
         !ending_.load() && monotonic_now() < until;)
      rounds.wait(index_, until);
  }
}

std::unique_ptr<Link> Reporter::join(uint32_t* number, std::string* error) {
  const Link::Wanted wanted = Link::without_namespace(master_, options_.token);
  Io failed = Io::kDone;
  auto link = Link::open(wanted, patience(timing.join), &failed, error);
  if (link == nullptr) return nullptr;
  error->clear();
  if (!orders_.on_connect(index_, link->welcome().epoch)) {
    options_.listing->drop(index_);
    return nullptr;
  }
  *error = "it did not let this node in";
  const Advertised before = std::exchange(
      advertised_, options_.advertise.empty() ? advertise(options_.listen, link->own_ip())
                                              : Advertised{options_.advertise});
  if (advertised_.route == wire::Route::kOwnHost && before.route != advertised_.route) {
    options_.log("warning", "other hosts cannot reach this node",
                 {{"advertised", advertised_.address},
                  {"remedy", "give --listen 0.0.0.0:PORT with --token-file, or --advertise"}});
  }
  wire::Join message;
  message.self.epoch = options_.epoch;
  message.self.address = advertised_.address;
  message.self.paths = options_.paths;
  message.self.host = machine_name();
  message.self.capacity_bytes = node_.segment().bytes();
  wire::Joined joined;
  if (!link->welcome().master) {
    *error = "a node answers there, not a master";
    return nullptr;
  }
  if (link->ask(message, &joined, patience(timing.join)) != Io::kDone) return nullptr;
  for (const wire::NamespaceVersion& each : joined.namespaces)
    node_.clear_namespace(each.digest, each.version);
  *number = joined.node;
  return link;
}

// Reports that the node stops. A node with an SSD or a kept pool stays on the map with no blocks,
// because a client that removes blocks must know that this node may bring them back.
void Reporter::leave(Link& link, uint32_t number) {
  wire::Report last;
  last.node = number;
  last.counts = counts_;
  last.counts.used_bytes = last.counts.blocks = last.counts.disk_bytes = 0;  // It serves none.
  last.state = state(number);
  last.revocations_seen = revocations_seen_;
  last.copies.drain = drain_reported_;
  last.policy = policy_in_use(node_);
  last.restart.away_for = node_.away_for();
  last.leaves = node_.ssd() == nullptr && node_.away_for() == 0;
  for (uint32_t stripe = 0; !last.leaves && stripe < kStripes; ++stripe)
    last.stripes.push_back({stripe, true, true, {}, {}});
  wire::Reported reported;
  link.ask(last, &reported, {monotonic_now() + timing.leave});
}

wire::NodeState Reporter::state(uint32_t number) const {
  wire::NodeState state{number, node_.load(), advertised_.route,
                        node_.replication().copied_bytes()};
  state.short_blocks = orders_.short_blocks();
  state.disk_capacity_bytes = disks_.capacity_bytes;
  state.disks_off = static_cast<uint32_t>(disks_.disks_off);
  return state;
}

void Reporter::count() {
  const PoolUsage usage = node_.pool().usage();
  const BlockCounters& counters = node_.blocks().table.counters();
  counts_ = {usage.taken_bytes, usage.slots, counters.requested.load(), counters.hits.load()};
  if (const Disks* const ssd = node_.ssd()) {
    disks_ = ssd->usage();
    counts_.disk_bytes = disks_.bytes;
    counts_.disk_id = ssd->id();
    counts_.disk_on = ssd->on();
  } else if (node_.keeps_pool()) {  // To clients of every version it is a disk of no size.
    counts_.disk_id = node_.pool_id();
    counts_.disk_on = true;
  }
  counted_ = monotonic_now();
}

bool Reporter::report(Link& link, uint32_t number, std::string* error) {
  *error = "the connection was lost";
  if (ending_.load()) return false;
  ReportRounds& rounds = node_.report_rounds();
  const uint64_t round = rounds.begin(index_);
  // An order is done only once its blocks are reported, so the delta is taken first and sent last.
  wire::CopyNews delta = orders_.delta(index_);
  // The round after the last kept block's is the first to say that all are reported.
  const bool pending = node_.inheritance().pending();
  const wire::Restart restart{0, std::exchange(was_restoring_, pending) || pending,
                              node_.blocks().table.counters().inherited.load() > 0};
  const auto reports = node_.blocks().take_changes(index_);
  const Nanos now = monotonic_now();
  if (now - counted_ > timing.heartbeat) count();
  const bool urgent = link.version() >= 2 && uses_are_urgent();
  const bool due =
      urgent || now - answered_ > (link.version() >= 2 ? timing.orders_poll : timing.heartbeat) ||
      orders_.busy(index_) || delta.drain != drain_reported_ || !delta.done.empty() ||
      !delta.hot.empty() || delta.survey != 0;
  const auto namespaces = node_.blocks().namespaces.all_if_changed(&namespaces_reported_);
  std::vector<wire::Prompt> prompts;
  if (orders_.follows(index_)) prompts = options_.matches->take_prompts();
  if (!reports.empty() || !namespaces.empty() || !prompts.empty() || due) {
    std::vector<wire::Report> messages = messages_of(reports);
    messages.front().prompts = std::move(prompts);
    for (const Namespace* const space : namespaces)
      messages.front().namespaces.push_back({space->digest, space->version.load()});
    drain_reported_ = delta.drain;
    for (wire::Report& message : messages) message.copies.drain = delta.drain;
    messages.back().copies = std::move(delta);
    if (link.version() >= 2 && (urgent || now - uses_reported_at_ > timing.orders_poll))
      add_uses(&messages.front());
    messages.front().revocations = options_.revocations->all_if_changed(&revocations_reported_);
    messages.front().matches = options_.matches->take(index_, now);
    for (wire::Report& message : messages) {
      add_room(&message);
      message.revocations_seen = revocations_seen_;
      message.restart = restart;
      message.policy = policy_in_use(node_);
      message.node = number;
      message.state = state(number);
      message.counts = counts_;
      message.news_seen = news_seen_;
      wire::Reported reported;
      const Nanos asked_at = monotonic_now();
      const Io io = link.ask(message, &reported, patience(timing.report));
      if (io == Io::kTimedOut) *error = "it has not answered in time";
      if (io != Io::kDone) return false;
      answered_ = monotonic_now();
      rounds.note_round_trip(index_, answered_ - asked_at);
      *error = "it has forgotten this node; has another one the same address?";
      if (!reported.known) return false;
      const bool knows_versions = reported.knows_versions;
      on_reply(std::move(reported), link.version());
      options_.listing->on_reply(node_, index_, asked_at, knows_versions);
    }
  }
  if (link.version() < 2) orders_.on_wire1_reply(index_);
  if (rounds.end(index_, round)) options_.reported();
  return true;
}

// A pin waits for the cluster's sums, or a burst has filled a share of this node.
bool Reporter::uses_are_urgent() {
  const uint64_t wanted = node_.report_rounds().uses_wanted();
  const uint64_t committed =
      node_.blocks().table.counters().committed_bytes.load() - committed_reported_;
  return std::exchange(uses_wanted_, wanted) != wanted ||
         committed >= node_.segment().bytes() / kBurstShare;
}

void Reporter::add_uses(wire::Report* message) {
  std::vector<wire::NamespaceUse> uses = node_.blocks().quotas.uses();
  for (size_t i = 0; i < uses.size(); ++i) {
    if (i >= uses_reported_.size() || uses[i] != uses_reported_[i])
      message->uses.push_back(uses[i]);
  }
  message->wants_quotas = true;
  committed_reported_ = node_.blocks().table.counters().committed_bytes.load();
  uses_reported_ = std::move(uses);
  uses_reported_at_ = monotonic_now();
}

void Reporter::add_room(wire::Report* message) const {
  if (!node_.blocks().planned.on() || node_.replication().draining()) return;
  message->planned_bytes = node_.segment().bytes();
  const uint64_t blocks = node_.blocks().order.num_blocks();
  message->block_bytes = blocks == 0 ? 0 : node_.pool().taken_bytes() / blocks;
}

// A master before wire 3 cannot revoke, so there is nothing to wait for.
void Reporter::on_revocations(const wire::Reported& reported, uint16_t version) {
  options_.revocations->merge(reported.revocations);
  revocations_seen_ = reported.revocations_seen;
  if (version < 3 || revocations_seen_ != 0) options_.revocations->set_known(true);
}

void Reporter::on_reply(wire::Reported reported, uint16_t version) {
  on_revocations(reported, version);
  if (reported.matches.master != 0)
    options_.matches->add(index_, std::exchange(reported.matches, {}), monotonic_now());
  if (!reported.prompts.empty()) options_.matches->add_prompts(std::move(reported.prompts));
  news_seen_ = reported.news_seen;
  for (const wire::NamespaceVersion& each : reported.namespaces)
    node_.clear_namespace(each.digest, each.version);
  // What was cleared elsewhere is known now.
  if (node_.ssd() != nullptr && reported.knows_versions) node_.ssd()->go_on();
  if (reported.knows_versions) node_.versions_known();
  if (node_.ssd() != nullptr && !reported.knows_versions && !node_.ssd()->on() &&
      (ssd_warned_at_ == 0 || monotonic_now() - ssd_warned_at_ > timing.warn_again)) {
    ssd_warned_at_ = monotonic_now();
    options_.log(
        "warning", "ssd waits",
        {{"master", master_.text()}, {"why", "without etcd it cannot say what was cleared"}});
  }
  if (reported.has_quotas) {
    Quotas::Uses own;
    for (const wire::NamespaceUse& each : uses_reported_) {
      wire::Use& sum = own[each.label.tenant];
      sum = {sum.dram + each.use.dram, sum.ssd + each.use.ssd, sum.pinned + each.use.pinned};
    }
    node_.blocks().quotas.set(reported.quotas, own, reported.capacity_bytes);
  }
  const wire::EvictionPlan evictions = std::move(reported.evictions);
  if (version >= 2) orders_.on_reply(index_, master_, std::move(reported), drain_reported_);
  if (orders_.follows(index_)) node_.apply(evictions);
}

}  // namespace kvstore
