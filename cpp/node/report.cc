// What a node tells a master of its table (blocks.h, "report"). An event is noted in the step that
// changes the table, under the same lock: the index can be late, never wrong for long.
#include "node/report.h"

#include <algorithm>
#include <thread>
#include <utility>

#include "node/blocks.h"
#include "node/stripe.h"

namespace kvstore {

std::vector<Blocks::StripeReport> Blocks::take_reports(size_t master) {
  std::vector<StripeReport> reports;
  for (uint32_t number = 0; number < kStripes; ++number) {
    Stripe& stripe = stripes_[number];
    const std::lock_guard lock(stripe.mutex);
    auto& [followed, events] = stripe.masters[master];
    if (followed && events.empty()) continue;
    StripeReport report{number, !followed, std::exchange(events, {})};
    for (uint32_t id = 0; report.whole && id < stripe.num_entries; ++id) {
      if (stripe.entry(id).live()) report.events.push_back({stripe.entry(id).key});
    }
    if (report.whole) report_ssd(stripe, &report.events);
    followed = true;
    reports.push_back(std::move(report));
  }
  return reports;
}

void Blocks::report_anew(std::optional<size_t> master) {
  for (uint32_t number = 0; number < kStripes; ++number) {
    const std::lock_guard lock(stripes_[number].mutex);
    for (size_t place = 0; place < kMastersMax; ++place) {
      if (master.value_or(place) == place) stripes_[number].masters[place] = {};
    }
  }
}

std::vector<std::pair<std::string, uint32_t>> Blocks::namespace_news(uint64_t* seen) const {
  const uint64_t now = namespace_changes_.load();
  if (std::exchange(*seen, now) == now) return {};
  const std::lock_guard lock(namespaces_mutex_);
  std::vector<std::pair<std::string, uint32_t>> versions;
  versions.reserve(namespaces_.size());
  for (const auto& space : namespaces_) versions.emplace_back(space->digest, space->version.load());
  return versions;
}

// ---- rounds ------------------------------------------------------------------------------------

void ReportRounds::publish() {
  state_.store(std::ranges::any_of(masters_, &Master::answers) ? State::kAnswers : State::kAway);
}

size_t ReportRounds::num_answering() const {
  const std::lock_guard lock(mutex_);
  return static_cast<size_t>(std::ranges::count_if(masters_, &Master::answers));
}

uint64_t ReportRounds::next() {
  const std::lock_guard lock(mutex_);
  asked_.notify_all();
  return ++wanted_;
}

void ReportRounds::exchange_uses(Nanos until) {
  uses_wanted_.fetch_add(1);
  const uint64_t round = next();
  while (state() == State::kAnswers && !done(round) && monotonic_now() < until)
    std::this_thread::sleep_for(std::chrono::microseconds(200));
}

bool ReportRounds::done(uint64_t round) const {
  const std::lock_guard lock(mutex_);
  const auto has = [&](const Master& master) { return master.done >= round; };
  return std::ranges::any_of(masters_, has) &&
         std::ranges::all_of(masters_,
                             [&](const Master& master) { return !master.answers || has(master); });
}

bool ReportRounds::give_up(uint64_t round) {
  const std::lock_guard lock(mutex_);
  for (Master& master : masters_) master.answers = master.answers && master.done >= round;
  if (state() != State::kNoMaster) publish();
  return state() == State::kAnswers;
}

uint64_t ReportRounds::begin(size_t master) {
  const std::lock_guard lock(mutex_);
  return masters_[master].begun = wanted_;
}

bool ReportRounds::end(size_t master, uint64_t round) {
  const std::lock_guard lock(mutex_);
  masters_[master].answers = true;
  publish();
  return std::exchange(masters_[master].done, round) < round;
}

void ReportRounds::lose(size_t master) {
  const std::lock_guard lock(mutex_);
  masters_[master].answers = false;
  publish();
}

void ReportRounds::wait(size_t master, Nanos until) {
  std::unique_lock lock(mutex_);
  Master& own = masters_[master];
  asked_.wait_until(lock, to_time_point(until),
                    [&] { return own.woken || (wanted_ > own.begun && own.answers); });
  own.woken = false;
}

void ReportRounds::wake() {
  const std::lock_guard lock(mutex_);
  for (Master& master : masters_) master.woken = true;
  asked_.notify_all();
}

}  // namespace kvstore
