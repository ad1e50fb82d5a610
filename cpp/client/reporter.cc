#include "client/reporter.h"

#include <algorithm>
#include <utility>

namespace kvstore {
namespace {

constexpr Nanos kPause = 10 * kMillisecond;  // between rounds nobody waits for
constexpr Nanos kHeartbeat = 500 * kMillisecond;
constexpr Nanos kOrdersPoll = 100 * kMillisecond;  // Orders ride on the answers to reports.
constexpr Nanos kToLeave = 200 * kMillisecond;
constexpr Nanos kRetry = 1'000 * kMillisecond;
constexpr Nanos kToJoin = 2'000 * kMillisecond;
constexpr Nanos kToReport = 3'000 * kMillisecond;  // Another master may have its name by then.
constexpr uint64_t kBurstShare = 64;
constexpr size_t kKeysInMessage = 4 * size_t{wire::kReportKeysMax};

// Messages of a bounded size; a stripe told whole comes in pieces.
std::vector<wire::Report> messages_of(const std::vector<Blocks::StripeReport>& reports) {
  std::vector<wire::Report> messages(1);
  size_t keys = 0;
  for (const Blocks::StripeReport& report : reports) {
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

}  // namespace

Reporter::Reporter(const Options& options, Orders& orders, size_t place, Address master)
    : options_(options),
      node_(*options.node),
      orders_(orders),
      place_(place),
      master_(std::move(master)) {
  thread_ = std::thread([this] { run(); });
}

Reporter::~Reporter() {
  end(leaves_.load());
  thread_.join();
}

void Reporter::end(bool leaves) {
  leaves_.store(leaves);
  ending_.store(true);
  node_.report_rounds().wake();
}

void Reporter::run() {
  ReportRounds& rounds = node_.report_rounds();
  std::string told;  // of what is wrong
  Nanos told_at = 0;
  while (!ending_.load()) {
    uint32_t number = 0;
    std::string error;
    const auto link = join(&number, &error);
    if (link != nullptr) {
      options_.tell("info", "joined",
                    {{"master", master_.text()},
                     {"node", std::to_string(number)},
                     {"advertised", advertised_.address}});
      namespaces_told_ = news_seen_ = 0;
      uses_told_.clear();
      while (report(*link, number, &error)) {
        if (!orders_.offering(place_)) rounds.wait(place_, monotonic_now() + kPause);
      }
      rounds.lose(place_);
      options_.reported();  // The other masters may have heard.
      node_.blocks().report_anew(place_);
      told.clear();
      if (leaves_.load()) leave(*link, number);
    }
    orders_.lose(place_);
    if (ending_.load()) return;
    if (!error.empty() && (error != told || monotonic_now() - told_at > kTellAgain)) {
      options_.tell("warning", "no master", {{"master", master_.text()}, {"why", error}});
      told = error;
      told_at = monotonic_now();
    }
    for (const Nanos until = monotonic_now() + kRetry; !ending_.load() && monotonic_now() < until;)
      rounds.wait(place_, until);
  }
}

std::unique_ptr<Link> Reporter::join(uint32_t* number, std::string* error) {
  const Link::Wanted wanted = Link::without_namespace(master_, options_.token);
  Io failed = Io::kDone;
  auto link = Link::open(wanted, patience(kToJoin), &failed, error);
  if (link == nullptr) return nullptr;
  error->clear();
  if (!orders_.meet(place_, link->welcome().epoch)) return nullptr;
  *error = "it did not let this node in";
  const Advertised before = std::exchange(
      advertised_, options_.advertise.empty() ? advertise(options_.listen, link->own_ip())
                                              : Advertised{options_.advertise});
  if (advertised_.route == wire::Route::kOwnHost && before.route != advertised_.route) {
    options_.tell("warning", "other hosts cannot reach this node",
                  {{"advertised", advertised_.address},
                   {"remedy", "give --listen 0.0.0.0:PORT with --token-file, or --advertise"}});
  }
  wire::Join message;
  message.self.epoch = options_.epoch;
  message.self.address = advertised_.address;
  message.self.host = machine_name();
  message.self.capacity_bytes = node_.segment().bytes();
  wire::Joined joined;
  if (!link->welcome().master) {
    *error = "a node answers there, not a master";
    return nullptr;
  }
  if (link->ask(message, &joined, patience(kToJoin)) != Io::kDone) return nullptr;
  *number = joined.node;
  return link;
}

// So that nobody asks for it any more. A node with a disk stays on the map, holding nothing: who
// removes blocks must know that it may bring them back.
void Reporter::leave(Link& link, uint32_t number) {
  wire::Report last;
  last.node = number;
  last.counts = counts_;
  last.state = state(number);
  last.copies.drain = drain_told_;
  last.leaves = node_.ssd() == nullptr;
  for (uint32_t stripe = 0; !last.leaves && stripe < kStripes; ++stripe)
    last.stripes.push_back({stripe, true, true, {}, {}});
  wire::Reported reported;
  link.ask(last, &reported, {monotonic_now() + kToLeave});
}

wire::NodeState Reporter::state(uint32_t number) const {
  wire::NodeState state{number, node_.load(), advertised_.route, node_.copies().copied_bytes()};
  state.disk_capacity_bytes = disks_.capacity_bytes;
  state.disks_off = static_cast<uint32_t>(disks_.disks_off);
  return state;
}

void Reporter::count() {
  const PoolUsage usage = node_.pool().usage();
  const BlockCounters& counters = node_.blocks().counters();
  counts_ = {usage.taken_bytes, usage.slots, counters.requested.load(), counters.hits.load()};
  if (const Disks* const ssd = node_.ssd()) {
    disks_ = ssd->usage();
    counts_.disk_bytes = disks_.bytes;
    counts_.disk_id = ssd->id();
    counts_.disk_on = ssd->on();
  }
  counted_ = monotonic_now();
}

bool Reporter::report(Link& link, uint32_t number, std::string* error) {
  *error = "the connection was lost";
  if (ending_.load()) return false;
  ReportRounds& rounds = node_.report_rounds();
  const uint64_t round = rounds.begin(place_);
  // An order is done only once its blocks are told, so its news are taken first and sent last.
  wire::CopyNews news = orders_.news(place_);
  const auto reports = node_.blocks().take_reports(place_);
  const Nanos now = monotonic_now();
  if (now - counted_ > kHeartbeat) count();
  const bool urgent = link.version() >= 2 && uses_are_urgent();
  const bool due = urgent || now - answered_ > (link.version() >= 2 ? kOrdersPoll : kHeartbeat) ||
                   orders_.busy(place_) || news.drain != drain_told_ || !news.done.empty() ||
                   !news.hot.empty() || news.survey != 0;
  const auto namespaces = node_.blocks().namespace_news(&namespaces_told_);
  if (!reports.empty() || !namespaces.empty() || due) {
    std::vector<wire::Report> messages = messages_of(reports);
    for (const auto& [digest, version] : namespaces)
      messages.front().namespaces.push_back({digest, version});
    drain_told_ = news.drain;
    for (wire::Report& message : messages) message.copies.drain = news.drain;
    messages.back().copies = std::move(news);
    if (link.version() >= 2 && (urgent || now - uses_told_at_ > kOrdersPoll))
      tell_uses(&messages.front());
    for (wire::Report& message : messages) {
      message.node = number;
      message.state = state(number);
      message.counts = counts_;
      message.news_seen = news_seen_;
      wire::Reported reported;
      const Io io = link.ask(message, &reported, patience(kToReport));
      if (io == Io::kTimedOut) *error = "it has not answered for 3 s";
      if (io != Io::kDone) return false;
      answered_ = monotonic_now();
      *error = "it has forgotten this node; has another one the same address?";
      if (!reported.known) return false;
      take(std::move(reported), link.version());
    }
  }
  if (link.version() < 2) orders_.take_nothing(place_);
  if (rounds.end(place_, round)) options_.reported();
  return true;
}

// A pin waits for the cluster's sums, or a burst has filled a share of this node.
bool Reporter::uses_are_urgent() {
  const uint64_t wanted = node_.report_rounds().uses_wanted();
  const uint64_t committed = node_.blocks().counters().committed_bytes.load() - committed_told_;
  return std::exchange(uses_wanted_, wanted) != wanted ||
         committed >= node_.segment().bytes() / kBurstShare;
}

void Reporter::tell_uses(wire::Report* message) {
  std::vector<wire::NamespaceUse> uses = node_.blocks().uses();
  for (size_t i = 0; i < uses.size(); ++i) {
    if (i >= uses_told_.size() || uses[i] != uses_told_[i]) message->uses.push_back(uses[i]);
  }
  message->wants_quotas = true;
  committed_told_ = node_.blocks().counters().committed_bytes.load();
  uses_told_ = std::move(uses);
  uses_told_at_ = monotonic_now();
}

void Reporter::take(wire::Reported reported, uint16_t version) {
  news_seen_ = reported.news_seen;
  for (const wire::NamespaceVersion& each : reported.namespaces)
    node_.clear_namespace(each.digest, each.version);
  // What was cleared elsewhere is known now.
  if (node_.ssd() != nullptr && reported.knows_versions) node_.ssd()->go_on();
  if (node_.ssd() != nullptr && !reported.knows_versions && !node_.ssd()->on() &&
      (ssd_told_at_ == 0 || monotonic_now() - ssd_told_at_ > kTellAgain)) {
    ssd_told_at_ = monotonic_now();
    options_.tell(
        "warning", "ssd waits",
        {{"master", master_.text()}, {"why", "without etcd it cannot say what was cleared"}});
  }
  if (reported.has_quotas) {
    Tenants::Uses told;
    for (const wire::NamespaceUse& each : uses_told_) {
      wire::Use& sum = told[each.label.tenant];
      sum = {sum.dram + each.use.dram, sum.ssd + each.use.ssd, sum.pinned + each.use.pinned};
    }
    node_.blocks().tenants().set_quotas(reported.quotas, told, node_.segment().bytes(),
                                        reported.capacity_bytes);
  }
  if (version >= 2) orders_.take(place_, master_, std::move(reported), drain_told_);
}

}  // namespace kvstore
