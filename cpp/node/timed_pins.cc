#include "node/timed_pins.h"

namespace kvstore {

bool TimedPins::pin(uint64_t owner, const BlockKey& key, const Namespace& space, Nanos deadline) {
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
  return true;
}

bool TimedPins::unpin(uint64_t owner, const BlockKey& key) {
  const std::lock_guard lock(mutex_);
  return end({owner, key.bytes});
}

bool TimedPins::end_expired(Nanos now) {
  bool any_soft = false;
  while (const auto expired = table_.soft_pins().first_expired(now)) {
    table_.end_soft_pin(expired->stripe, expired->id);
    any_soft = true;
  }
  if (now < next_deadline_.load()) return any_soft;
  const std::lock_guard lock(mutex_);
  const size_t before = pins_.size();
  while (!queue_.empty() && queue_.begin()->first <= now) end(queue_.begin()->second);
  next_deadline_.store(queue_.empty() ? kNever : queue_.begin()->first);
  return any_soft || pins_.size() < before;
}

bool TimedPins::end_all(const Namespace& space) {
  bool any_soft = false;
  while (table_.end_oldest_soft_pin([&](const Namespace& other) { return &other == &space; }))
    any_soft = true;
  const std::lock_guard lock(mutex_);
  const size_t before = pins_.size();
  for (auto at = pins_.begin(); at != pins_.end();) {
    const auto& [name, each] = *at++;
    if (each.space == &space) end(name);
  }
  return any_soft || pins_.size() < before;
}

uint64_t TimedPins::bytes(const Namespace& space) {
  const std::lock_guard lock(mutex_);
  const auto at = bytes_.find(&space);
  return table_.soft_pins().bytes(space) + (at == bytes_.end() ? 0 : at->second);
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
