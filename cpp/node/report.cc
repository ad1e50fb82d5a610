#include "node/report.h"

#include <algorithm>
#include <thread>
#include <utility>

#include "values/timing.h"

namespace kvstore {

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

void ReportRounds::exchange_usage(Nanos until) {
  usage_requests_.fetch_add(1);
  const uint64_t round = next();
  while (state() == State::kAnswers && !done(round) && monotonic_now() < until)
    std::this_thread::sleep_for(std::chrono::microseconds(200));
}

uint64_t ReportRounds::report_removal() {
  const Nanos now = monotonic_now();
  const std::lock_guard lock(mutex_);
  for (Master& master : masters_) {
    if (master.done >= last_removal_) master.silent_since = now;
  }
  asked_.notify_all();
  return last_removal_ = ++wanted_;
}

bool ReportRounds::delays_removal(uint64_t round) const {
  const Nanos now = monotonic_now();
  const std::lock_guard lock(mutex_);
  return std::ranges::any_of(masters_, [&](const Master& master) {
    return master.is_connected && master.done < round &&
           now - master.silent_since < timing.server.removal_report;
  });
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

Nanos ReportRounds::put_wait() const {
  const std::lock_guard lock(mutex_);
  Nanos longest = 0;
  for (const Master& master : masters_) {
    if (master.answers) longest = std::max(longest, master.round_trip);
  }
  return timing.server.put_report + std::min(2 * longest, timing.server.put_report_far);
}

void ReportRounds::note_round_trip(size_t master, Nanos took) {
  const std::lock_guard lock(mutex_);
  masters_[master].round_trip = took;
}

uint64_t ReportRounds::begin(size_t master) {
  const std::lock_guard lock(mutex_);
  return masters_[master].begun = wanted_;
}

bool ReportRounds::end(size_t master, uint64_t round) {
  const std::lock_guard lock(mutex_);
  masters_[master].is_connected = masters_[master].answers = true;
  masters_[master].silent_since = monotonic_now();
  publish();
  return std::exchange(masters_[master].done, round) < round;
}

void ReportRounds::lose(size_t master) {
  const std::lock_guard lock(mutex_);
  masters_[master].is_connected = masters_[master].answers = false;
  publish();
}

void ReportRounds::wait(size_t master, Nanos until) {
  std::unique_lock lock(mutex_);
  Master& own = masters_[master];
  asked_.wait_until(lock, to_time_point(until),
                    [&] { return own.woken || (wanted_ > own.begun && own.is_connected); });
  own.woken = false;
}

void ReportRounds::wake() {
  const std::lock_guard lock(mutex_);
  for (Master& master : masters_) master.woken = true;
  asked_.notify_all();
}

}  // namespace kvstore
