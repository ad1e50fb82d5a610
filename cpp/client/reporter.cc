#include "client/reporter.h"

#include <algorithm>

namespace kvstore {
namespace {

constexpr Nanos kPause = 10 * kMillisecond;  // between rounds nobody waits for
constexpr Nanos kHeartbeat = 500 * kMillisecond;
constexpr Nanos kToLeave = 200 * kMillisecond;
constexpr Nanos kTellAgain = 60'000 * kMillisecond;  // an operator, of the same
constexpr Nanos kRetry = 1'000 * kMillisecond;
constexpr Nanos kToJoin = 2'000 * kMillisecond;
constexpr Nanos kToReport = 30'000 * kMillisecond;  // a master that was frozen has lost nothing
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

Reporter::Reporter(std::shared_ptr<Node> node, Options options, Tell tell,
                   std::function<void()> reported)
    : node_(std::move(node)),
      options_(std::move(options)),
      tell_(std::move(tell)),
      reported_(std::move(reported)) {
  node_->report_rounds().set_state(ReportRounds::State::kAway);
  thread_ = std::thread([this] { run(); });
}

Reporter::~Reporter() {
  ending_.store(true);
  node_->report_rounds().wake();
  thread_.join();
  node_->report_rounds().set_state(ReportRounds::State::kNoMaster);
}

void Reporter::run() {
  const std::string place = options_.master.text();
  std::string told;  // of what is wrong
  Nanos told_at = 0;
  while (!ending_.load()) {
    uint32_t number = 0;
    std::string error;
    const auto link = join(&number, &error);
    if (link != nullptr) {
      tell_("info", "joined", {{"master", place}, {"node", std::to_string(number)}});
      node_->blocks().report_anew();
      namespaces_told_ = news_seen_ = 0;
      while (report(*link, number, &error)) node_->report_rounds().wait(monotonic_now() + kPause);
      node_->report_rounds().set_state(ReportRounds::State::kAway);
      told.clear();
      if (ending_.load()) leave(*link, number);
    }
    if (ending_.load()) return;
    if (error != told || monotonic_now() - told_at > kTellAgain) {
      tell_("warning", "no master", {{"master", place}, {"why", error}});
      told = error;
      told_at = monotonic_now();
    }
    for (const Nanos until = monotonic_now() + kRetry; !ending_.load() && monotonic_now() < until;)
      node_->report_rounds().wait(until);
  }
}

std::unique_ptr<Link> Reporter::join(uint32_t* number, std::string* error) const {
  Link::Wanted wanted;
  wanted.address = options_.master;
  wanted.token = options_.token;
  wanted.hello.record = "node";
  wanted.hello.part_bytes = 1;
  Io failed = Io::kDone;
  auto link = Link::open(wanted, patience(kToJoin), &failed, error);
  if (link == nullptr) return nullptr;
  *error = "it did not let this node in";
  wire::Join message{options_.self};
  message.self.host = machine_name();
  message.self.capacity_bytes = node_->segment().bytes();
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
  last.leaves = node_->ssd() == nullptr;
  for (uint32_t stripe = 0; !last.leaves && stripe < kStripes; ++stripe)
    last.stripes.push_back({stripe, true, true, {}, {}});
  wire::Reported reported;
  link.ask(last, &reported, {monotonic_now() + kToLeave});
}

void Reporter::count() {
  const PoolUsage usage = node_->pool().usage();
  const BlockCounters& counters = node_->blocks().counters();
  counts_ = {usage.taken_bytes, usage.slots, counters.requested.load(), counters.hits.load()};
  if (const Regions* const ssd = node_->ssd()) {
    counts_.disk_bytes = ssd->usage().bytes;
    counts_.disk_id = ssd->id();
    counts_.disk_on = ssd->on();
  }
  counted_ = monotonic_now();
}

bool Reporter::report(Link& link, uint32_t number, std::string* error) {
  *error = "the connection was lost";
  if (ending_.load()) return false;
  ReportRounds& rounds = node_->report_rounds();
  const uint64_t round = rounds.begin();
  const auto reports = node_->blocks().take_reports();
  const bool due = monotonic_now() - counted_ > kHeartbeat;
  if (due) count();
  const auto namespaces = node_->blocks().namespace_news(&namespaces_told_);
  if (!reports.empty() || !namespaces.empty() || due) {
    std::vector<wire::Report> messages = messages_of(reports);
    for (const auto& [digest, version] : namespaces)
      messages.front().namespaces.push_back({digest, version});
    for (wire::Report& message : messages) {
      message.node = number;
      message.counts = counts_;
      message.news_seen = news_seen_;
      wire::Reported reported;
      if (link.ask(message, &reported, patience(kToReport)) != Io::kDone) return false;
      *error = "it has forgotten this node; has another one the same address?";
      if (!reported.known) return false;
      news_seen_ = reported.news_seen;
      for (const wire::NamespaceVersion& each : reported.namespaces)
        node_->clear_namespace(each.digest, each.version);
    }
  }
  if (node_->ssd() != nullptr) node_->ssd()->go_on();  // what was cleared elsewhere is known
  rounds.set_state(ReportRounds::State::kAnswers);
  if (rounds.end(round)) reported_();
  return true;
}

}  // namespace kvstore
