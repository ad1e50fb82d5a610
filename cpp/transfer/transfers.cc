#include "transfer/transfers.h"

#include <algorithm>
#include <bit>
#include <system_error>
#include <unordered_set>

#include "values/timing.h"

namespace kvstore {
namespace {

// A large host runs more loads at once, so that two slow ones from SSD do not hold up local hits.
size_t loads_of_a_class() {
  static const size_t count = std::clamp(std::thread::hardware_concurrency() / 8, 2U, 4U);
  return count;
}

}  // namespace

Transfers::~Transfers() {
  cancel_all();
  {
    const std::lock_guard lock(mutex_);
    stopping_ = true;
  }
  for (Queue& queue : queues_) {
    queue.submitted.notify_all();
    // The workers empty their queue before they exit.
    for (std::thread& worker : queue.workers) worker.join();
  }
}

CallLimits Transfers::in_background(CallLimits limits, Kind kind, bool idle) {
  const Nanos now = monotonic_now(), timeout = limits.deadline - now;
  limits.traffic = &traffic_;
  // Loads have priority over saves. Limit how long a save waits for them, so that it cannot starve.
  if (kind == Kind::kSave && limits.waits)
    limits.yield_until = now + std::min(timeout / 4, timing.call.save_yield);
  if (idle && limits.waits) limits.idle_timeout = timeout;
  return limits;
}

std::shared_ptr<Transfer> Transfers::submit(std::function<void(Transfer&)> work, bool here,
                                            Kind kind, Transfer::Ids chain, uint64_t bytes) {
  auto transfer = std::make_shared<Transfer>();
  transfer->chain = chain;
  transfer->work = std::move(work);
  transfer->is_save = kind == Kind::kSave;
  transfer->size_class = std::min<size_t>(kSizeClasses - 1, std::bit_width(bytes >> 20) / 2);
  transfer->submitted = monotonic_now();
  std::unique_lock lock(mutex_);
  if (finished_.size() >= kFinishedMax) return nullptr;
  transfer->id = next_id_++;
  if (here) {
    lock.unlock();
    transfer->work(*transfer);
    finish(transfer);
    return transfer;
  }
  Queue& queue = queues_[static_cast<size_t>(kind)];
  for (const size_t wanted = workers_wanted(kind); queue.workers.size() < wanted;) {
    try {
      queue.workers.emplace_back([this, kind] { this->work(kind); });
    } catch (const std::system_error&) {
      if (queue.workers.empty()) throw;
      break;  // No more threads can be started, but one worker is enough to make progress.
    }
  }
  queue.waiting.push_back(transfer);
  if (kind == Kind::kLoad) {
    ++loads_waiting_[transfer->size_class];
    traffic_.loads.fetch_add(1);
  }
  lock.unlock();
  queue.submitted.notify_one();
  return transfer;
}

// Returns how many workers the queue needs if it gets one more transfer.
size_t Transfers::workers_wanted(Kind kind) const {
  if (kind != Kind::kLoad) return kWorkers;
  size_t wanted = 1;
  for (size_t size = 0; size < kSizeClasses; ++size)
    wanted += std::min(loads_waiting_[size] + loads_running_[size], loads_of_a_class());
  return wanted;
}

std::shared_ptr<Transfer> Transfers::take_next(Kind kind, Nanos* again) {
  Queue& queue = queues_[static_cast<size_t>(kind)];
  const Nanos now = monotonic_now();
  std::unordered_set<uint64_t> unfinished;
  const auto must_wait = [&](const std::shared_ptr<Transfer>& transfer) {
    if (kind == Kind::kLoad) return loads_running_[transfer->size_class] >= loads_of_a_class();
    if (transfer->chain.prefix == 0) return false;
    const auto leads = [&](const auto& other) {
      const Nanos until = other->started + timing.call.save_order;
      if (other->chain.end != transfer->chain.prefix || until <= now) return false;
      *again = std::min(*again, until);
      return true;
    };
    if (!unfinished.contains(transfer->chain.prefix) && std::ranges::none_of(running_, leads))
      return false;
    unfinished.insert(transfer->chain.end);
    return true;
  };
  const auto next = std::ranges::find_if_not(queue.waiting, must_wait);
  if (next == queue.waiting.end()) return nullptr;
  std::shared_ptr<Transfer> transfer = std::move(*next);
  queue.waiting.erase(next);
  transfer->started = now;
  if (kind == Kind::kLoad) {
    --loads_waiting_[transfer->size_class];
    ++loads_running_[transfer->size_class];
  }
  return transfer;
}

void Transfers::work(Kind kind) {
  Queue& queue = queues_[static_cast<size_t>(kind)];
  std::unique_lock lock(mutex_);
  while (true) {
    Nanos again = kNever;
    const std::shared_ptr<Transfer> transfer = take_next(kind, &again);
    if (transfer == nullptr) {
      // Other workers may still wait for the transfers that this one has taken.
      if (stopping_ && queue.waiting.empty()) return queue.submitted.notify_all();
      queue.submitted.wait_until(lock, to_time_point(again));
      continue;
    }
    running_.push_back(transfer);
    lock.unlock();
    transfer->work(*transfer);
    finish(transfer);
    if (kind == Kind::kLoad) traffic_.loads.fetch_sub(1);
    lock.lock();
    if (kind == Kind::kLoad) --loads_running_[transfer->size_class];
  }
}

void Transfers::finish(const std::shared_ptr<Transfer>& transfer) {
  // The `work` closure still refers to the caller's buffers. The caller may free or reuse them as
  // soon as the transfer is marked done, so destroy the closure first.
  transfer->work = nullptr;
  transfer->finished = monotonic_now();
  {
    const std::lock_guard lock(mutex_);
    if (transfer->urgent) traffic_.urgent_saves.fetch_sub(1);
    running_.remove(transfer);
    finished_.push_back(transfer);
    transfer->done.store(true);
    // Signal while holding the lock, so that the event never fires for a transfer that drain() has
    // already collected.
    if (watched_.load()) finished_event_.signal();
  }
  finished_one_.notify_all();
  if (transfer->chain.end != 0) queues_[static_cast<size_t>(Kind::kSave)].submitted.notify_all();
  if (awaiting_.load()) await_event_.signal();
}

void Transfers::hurry(Transfer& transfer) {
  const std::lock_guard lock(mutex_);
  if (!transfer.is_save || transfer.urgent || transfer.done.load()) return;
  transfer.urgent = true;
  traffic_.urgent_saves.fetch_add(1);
  auto& waiting = queues_[static_cast<size_t>(Kind::kSave)].waiting;
  const auto at = std::ranges::find(waiting, &transfer, [](auto& each) { return each.get(); });
  if (at == waiting.end()) return;
  const auto first = std::find_if(waiting.begin(), at, [](auto& each) { return !each->urgent; });
  std::rotate(first, at, at + 1);
}

bool Transfers::wait(Transfer& transfer, Nanos deadline) {
  if (transfer.is_save && deadline > monotonic_now()) hurry(transfer);
  std::unique_lock lock(mutex_);
  const auto done = [&] { return transfer.done.load(); };
  if (!finished_one_.wait_until(lock, to_time_point(deadline), done)) return false;
  finished_.remove_if([&](const auto& other) { return other.get() == &transfer; });
  if (finished_.empty() && watched_.load()) finished_event_.quiet();
  return true;
}

std::vector<std::shared_ptr<Transfer>> Transfers::drain() {
  const std::lock_guard lock(mutex_);
  if (watched_.load()) finished_event_.quiet();
  std::vector<std::shared_ptr<Transfer>> finished(finished_.begin(), finished_.end());
  finished_.clear();
  return finished;
}

int Transfers::event_fd() {
  if (!watched_.exchange(true)) {
    const std::lock_guard lock(mutex_);
    if (!finished_.empty()) finished_event_.signal();
  }
  return finished_event_.fd();
}

void Transfers::cancel(Transfer& transfer) {
  transfer.cancelled.store(true);
  std::unique_lock lock(mutex_);
  auto& waiting =
      queues_[static_cast<size_t>(transfer.is_save ? Kind::kSave : Kind::kLoad)].waiting;
  const auto at = std::ranges::find(waiting, &transfer, [](auto& each) { return each.get(); });
  if (at == waiting.end()) return;
  const std::shared_ptr<Transfer> queued = std::move(*at);
  waiting.erase(at);
  if (!transfer.is_save) --loads_waiting_[transfer.size_class];
  running_.push_back(queued);
  lock.unlock();
  // Even a cancelled transfer needs a result, which its work() function fills in. That function
  // sees the `cancelled` flag and returns without blocking.
  queued->work(*queued);
  finish(queued);
  if (!transfer.is_save) traffic_.loads.fetch_sub(1);
}

void Transfers::cancel_all() {
  const std::lock_guard lock(mutex_);
  for (const Queue& queue : queues_) {
    for (const auto& transfer : queue.waiting) transfer->cancelled.store(true);
  }
  for (const auto& transfer : running_) transfer->cancelled.store(true);
}

size_t Transfers::num_unfinished() const {
  const std::lock_guard lock(mutex_);
  size_t count = running_.size();
  for (const Queue& queue : queues_) count += queue.waiting.size();
  return count;
}

}  // namespace kvstore
