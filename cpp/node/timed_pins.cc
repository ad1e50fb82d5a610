#include "node/timed_pins.h"

namespace kvstore {

bool TimedPins::pin(uint64_t owner, const BlockKey& key, const Namespace& space, Nanos deadline,
                    bool soft) {
  const std::lock_guard lock(mutex_);
  if (pins_.size() >= sweep_at_) sweep_removed();
  Pin made{&space, deadline};
  if (!table_.pin(key, space, &made.generation, &made.bytes)) return false;
  const Name name{owner, key.bytes};
  end(name);
  pins_.emplace(name, made);
  if (made.bytes > 0) bytes_[&space] += made.bytes;
  queue_.emplace(deadline, name);
  next_deadline_.store(queue_.begin()->first);
  if (!soft) return true;
  soft_[&space].queue.emplace(deadline, name);
  soft_[&space].bytes += made.bytes;
  while (soft_.contains(&space) && soft_[&space].bytes > soft_bytes_max_)
    end(soft_[&space].queue.begin()->second);
  return true;
}

bool TimedPins::unpin(uint64_t owner, const BlockKey& key) {
  const std::lock_guard lock(mutex_);
  return end({owner, key.bytes});
}

bool TimedPins::end_expired(Nanos now) {
  if (now < next_deadline_.load()) return false;
  const std::lock_guard lock(mutex_);
  const size_t before = pins_.size();
  while (!queue_.empty() && queue_.begin()->first <= now) end(queue_.begin()->second);
  next_deadline_.store(queue_.empty() ? kNever : queue_.begin()->first);
  return pins_.size() < before;
}

bool TimedPins::end_soft(const Namespace* space) {
  const std::lock_guard lock(mutex_);
  const size_t before = pins_.size();
  const auto next = [&] { return space == nullptr ? soft_.begin() : soft_.find(space); };
  while (next() != soft_.end()) end(next()->second.queue.begin()->second);
  return pins_.size() < before;
}

bool TimedPins::end_all(const Namespace& space) {
  const std::lock_guard lock(mutex_);
  const size_t before = pins_.size();
  for (auto at = pins_.begin(); at != pins_.end();) {
    const auto& [name, each] = *at++;
    if (each.space == &space) end(name);
  }
  return pins_.size() < before;
}

uint64_t TimedPins::bytes(const Namespace& space) {
  const std::lock_guard lock(mutex_);
  const auto at = bytes_.find(&space);
  return at == bytes_.end() ? 0 : at->second;
}

bool TimedPins::end(Name name) {
  const auto gone = pins_.extract(name);
  if (!gone) return false;
  const Pin& ended = gone.mapped();
  queue_.erase({ended.deadline, name});
  if (const auto held = bytes_.find(ended.space); held != bytes_.end()) {
    held->second -= std::min(held->second, ended.bytes);
    if (held->second == 0) bytes_.erase(held);
  }
  const auto soft = soft_.find(ended.space);
  if (soft != soft_.end() && soft->second.queue.erase({ended.deadline, name}) > 0) {
    soft->second.bytes -= ended.bytes;
    if (soft->second.queue.empty()) soft_.erase(soft);
  }
  return table_.unpin({name.second}, *ended.space, ended.generation);
}

// Drops the pins of removed blocks, which would otherwise use memory until their deadlines.
void TimedPins::sweep_removed() {
  for (auto at = pins_.begin(); at != pins_.end();) {
    const auto& [name, each] = *at++;
    if (!table_.holds({name.second}, *each.space)) end(name);
  }
  sweep_at_ = std::max(kSweepMin, 2 * pins_.size());
}

}  // namespace kvstore
