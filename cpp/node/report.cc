// What a node tells a master of its table (blocks.h, "report"). An event is noted in the step that
// changes the table, under the same lock: the index can be late, never wrong for long.
#include "node/report.h"

#include <utility>

#include "node/blocks.h"
#include "node/stripe.h"

namespace kvstore {

std::vector<Blocks::StripeReport> Blocks::take_reports() {
  std::vector<StripeReport> reports;
  for (uint32_t number = 0; number < kStripes; ++number) {
    Stripe& stripe = stripes_[number];
    const std::lock_guard lock(stripe.mutex);
    if (stripe.followed && stripe.events.empty()) continue;
    StripeReport report{number, !stripe.followed, std::exchange(stripe.events, {})};
    for (uint32_t id = 0; report.whole && id < stripe.num_entries; ++id) {
      if (stripe.entry(id).live()) report.events.push_back({stripe.entry(id).key});
    }
    if (report.whole) report_ssd(stripe, &report.events);
    stripe.followed = true;
    reports.push_back(std::move(report));
  }
  return reports;
}

void Blocks::report_anew() {
  for (uint32_t number = 0; number < kStripes; ++number) {
    const std::lock_guard lock(stripes_[number].mutex);
    stripes_[number].followed = false;
    stripes_[number].events.clear();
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

uint64_t ReportRounds::next() {
  const std::lock_guard lock(mutex_);
  wanted_ = begun_ + 1;
  asked_.notify_one();
  return wanted_;
}

uint64_t ReportRounds::begin() {
  const std::lock_guard lock(mutex_);
  return ++begun_;
}

bool ReportRounds::end(uint64_t round) {
  done_.store(round);
  const std::lock_guard lock(mutex_);
  return wanted_ >= round;
}

void ReportRounds::wait(Nanos until) {
  std::unique_lock lock(mutex_);
  asked_.wait_until(lock, to_time_point(until),
                    [this] { return woken_ || (wanted_ > begun_ && state() == State::kAnswers); });
  woken_ = false;
}

void ReportRounds::wake() {
  const std::lock_guard lock(mutex_);
  woken_ = true;
  asked_.notify_one();
}

}  // namespace kvstore
