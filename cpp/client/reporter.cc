#include "client/reporter.h"

#include <algorithm>
#include <system_error>

#include "values/placement.h"

namespace kvstore {
namespace {

constexpr Nanos kPause = 10 * kMillisecond;  // between rounds nobody waits for
constexpr Nanos kHeartbeat = 500 * kMillisecond;
constexpr Nanos kOrdersPoll = 100 * kMillisecond;  // Orders ride on the answers to reports.
constexpr Nanos kDrainSilence = 1'000 * kMillisecond;
constexpr Nanos kToLeave = 200 * kMillisecond;
constexpr Nanos kTellAgain = 60'000 * kMillisecond;  // an operator, of the same
constexpr Nanos kRetry = 1'000 * kMillisecond;
constexpr Nanos kToJoin = 2'000 * kMillisecond;
constexpr Nanos kToReport = 3'000 * kMillisecond;  // Another master may have its name by then.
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
      reported_(std::move(reported)),
      puller_(node_, {options_.master, options_.token, options_.hot_fraction},
              [this](const std::string& source, const std::string& why) {
                if (warned_at_ != 0 && monotonic_now() - warned_at_ < kTellAgain) return;
                warned_at_ = monotonic_now();
                tell_("warning", "copy failed", {{"source", source}, {"why", why}});
              }) {
  node_->copies().join(host_id(machine_name()), options_.copy_rate);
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
      tell_("info", "joined",
            {{"master", place},
             {"node", std::to_string(number)},
             {"advertised", advertised_.address}});
      node_->blocks().report_anew();
      namespaces_told_ = news_seen_ = 0;
      while (report(*link, number, &error)) {
        const bool offering = plan_.wants_offers && plan_.survey == survey_.number();
        if (!offering) node_->report_rounds().wait(monotonic_now() + kPause);
      }
      node_->report_rounds().set_state(ReportRounds::State::kAway);
      told.clear();
      if (ending_.load()) leave(*link, number);
    }
    if (ending_.load()) return;
    lose_master();
    if (error != told || monotonic_now() - told_at > kTellAgain) {
      tell_("warning", "no master", {{"master", place}, {"why", error}});
      told = error;
      told_at = monotonic_now();
    }
    for (const Nanos until = monotonic_now() + kRetry; !ending_.load() && monotonic_now() < until;)
      node_->report_rounds().wait(until);
  }
}

std::unique_ptr<Link> Reporter::join(uint32_t* number, std::string* error) {
  const Link::Wanted wanted = Link::without_namespace(options_.master, options_.token);
  Io failed = Io::kDone;
  auto link = Link::open(wanted, patience(kToJoin), &failed, error);
  if (link == nullptr) return nullptr;
  *error = "it did not let this node in";
  const Advertised before = std::exchange(
      advertised_, options_.advertise.empty() ? advertise(options_.listen, link->own_ip())
                                              : Advertised{options_.advertise});
  if (advertised_.route == wire::Route::kOwnHost && before.route != advertised_.route) {
    tell_("warning", "other hosts cannot reach this node",
          {{"advertised", advertised_.address},
           {"remedy", "give --listen 0.0.0.0:PORT with --token-file, or --advertise"}});
  }
  wire::Join message;
  message.self.epoch = options_.epoch;
  message.self.address = advertised_.address;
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
  last.state = {number, node_->load(), advertised_.route, node_->copies().copied_bytes()};
  last.copies.drain = drain_told_;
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
  if (const Disks* const ssd = node_->ssd()) {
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
  // An order is done only once its blocks are told, so its news are taken first and sent last.
  wire::CopyNews news = link.version() >= 2 ? copy_news() : wire::CopyNews{};
  const auto reports = node_->blocks().take_reports();
  const Nanos now = monotonic_now();
  if (now - counted_ > kHeartbeat) count();
  const bool due = now - answered_.load() > (link.version() >= 2 ? kOrdersPoll : kHeartbeat) ||
                   plan_.busy || news.drain != drain_told_ || !news.done.empty() ||
                   !news.hot.empty() || news.survey != 0;
  const auto namespaces = node_->blocks().namespace_news(&namespaces_told_);
  if (!reports.empty() || !namespaces.empty() || due) {
    std::vector<wire::Report> messages = messages_of(reports);
    for (const auto& [digest, version] : namespaces)
      messages.front().namespaces.push_back({digest, version});
    drain_told_ = news.drain;
    for (wire::Report& message : messages) message.copies.drain = news.drain;
    messages.back().copies = std::move(news);
    for (wire::Report& message : messages) {
      message.node = number;
      message.state = {number, node_->load(), advertised_.route, node_->copies().copied_bytes()};
      message.counts = counts_;
      message.news_seen = news_seen_;
      wire::Reported reported;
      const Io io = link.ask(message, &reported, patience(kToReport));
      if (io == Io::kTimedOut) *error = "it has not answered for 3 s";
      if (io != Io::kDone) return false;
      answered_.store(monotonic_now());
      *error = "it has forgotten this node; has another one the same address?";
      if (!reported.known) return false;
      news_seen_ = reported.news_seen;
      for (const wire::NamespaceVersion& each : reported.namespaces)
        node_->clear_namespace(each.digest, each.version);
      take_plan(std::move(reported.copies), drain_told_);
    }
  }
  if (link.version() < 2) lose_master();
  if (node_->ssd() != nullptr) node_->ssd()->go_on();  // what was cleared elsewhere is known
  rounds.set_state(ReportRounds::State::kAnswers);
  if (rounds.end(round)) reported_();
  return true;
}

// ---- copies ------------------------------------------------------------------------------------

// Listing a million blocks takes too long for this thread, which puts are waiting for.
wire::CopyNews Reporter::copy_news() {
  const CopyState::Drain drain = node_->copies().drain();
  if (next_survey_.valid() &&
      next_survey_.wait_for(std::chrono::seconds(0)) == std::future_status::ready)
    survey_ = next_survey_.get();
  if (plan_.survey == 0) survey_ = {};
  if (plan_.survey != survey_.number() && !next_survey_.valid()) {
    try {
      next_survey_ = std::async(std::launch::async, [node = node_, number = plan_.survey, drain] {
        const Nanos now = monotonic_now();
        return Survey(number, node->blocks().offers(drain.scope, now), now);
      });
    } catch (const std::system_error&) {
      plan_.wants_offers = false;  // The system has no thread left; the next round tries again.
    }
  }
  wire::CopyNews news;
  news.drain = drain.number;
  news.hot_room_bytes = puller_.hot_room_bytes();
  news.hot = node_->copies().take_hot();
  news.done = puller_.take_done();
  survey_.offer(plan_, monotonic_now(), &news);
  return news;
}

void Reporter::take_plan(wire::CopyPlan plan, uint32_t drain) {
  puller_.add(std::exchange(plan.orders, {}));
  node_->copies().note_drain(drain, plan.drain);
  plan_ = std::move(plan);
}

// Nobody plans copies: the master is away, or speaks wire 1. The next one numbers its surveys anew.
void Reporter::lose_master() {
  puller_.forget();
  plan_ = {};
  survey_ = {};
  next_survey_ = {};
  CopyState::Drain drain = node_->copies().drain();
  drain.progress.stage = wire::DrainStage::kNoMaster;
  node_->copies().note_drain(drain.number, drain.progress);
}

wire::DrainProgress Reporter::drain(Nanos deadline) {
  node_->copies().begin_drain(Blocks::Scope::kMemory);
  node_->report_rounds().wake();
  while (true) {
    wire::DrainProgress progress = node_->copies().drain().progress;
    const Nanos now = monotonic_now();
    if (progress.stage != wire::DrainStage::kRunning || now >= deadline) return progress;
    if (now - answered_.load() > kDrainSilence) {
      progress.stage = wire::DrainStage::kNoMaster;
      return progress;
    }
    std::this_thread::sleep_for(std::chrono::nanoseconds(kPause));
  }
}

}  // namespace kvstore
