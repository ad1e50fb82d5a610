#include "eviction/soft_pins.h"

namespace kvstore {

bool SoftPins::add(const LockedStripe& stripe, uint32_t id, const Namespace& space,
                   Nanos deadline) {
  const EntryRef ref = stripe->ref(id);
  const Pin pin{&space, deadline, order_.stamp_of(stripe, id)};
  const std::lock_guard lock(mutex_);
  try {
    pins_.emplace(ref, pin);
    by_deadline_.emplace(deadline, ref);
    spaces_[&space].by_age.emplace(pin.listed, ref);
  } catch (const std::bad_alloc&) {
    unlist(ref, pin);
    return false;
  }
  next_deadline_.store(by_deadline_.begin()->first);
  spaces_[&space].bytes += stripe->header(id).length;
  bytes_ += static_cast<int64_t>(stripe->header(id).length);
  return true;
}

void SoftPins::erase(const LockedStripe& stripe, uint32_t id) {
  const std::lock_guard lock(mutex_);
  const auto at = pins_.find(stripe->ref(id));
  require(at != pins_.end(), "a soft pin ends once");
  spaces_[at->second.space].bytes -= stripe->header(id).length;
  bytes_ -= static_cast<int64_t>(stripe->header(id).length);
  unlist(at->first, at->second);
}

void SoftPins::unlist(EntryRef ref, Pin pin) {
  pins_.erase(ref);
  by_deadline_.erase({pin.deadline, ref});
  next_deadline_.store(by_deadline_.empty() ? kNever : by_deadline_.begin()->first);
  const auto at = spaces_.find(pin.space);
  if (at == spaces_.end()) return;
  at->second.by_age.erase({pin.listed, ref});
  if (at->second.by_age.empty()) spaces_.erase(at);
}

uint64_t SoftPins::bytes(const Namespace& space) const {
  const std::lock_guard lock(mutex_);
  const auto at = spaces_.find(&space);
  return at == spaces_.end() ? 0 : at->second.bytes;
}

uint64_t SoftPins::bytes(const Chooses& chooses) const {
  const std::lock_guard lock(mutex_);
  uint64_t sum = 0;
  for (const auto& [space, its] : spaces_) sum += chooses(*space) ? its.bytes : 0;
  return sum;
}

Nanos SoftPins::deadline(const LockedStripe& stripe, uint32_t id) const {
  if (!stripe->entry(id).has(Entry::kSoftPinned)) return 0;
  const std::lock_guard lock(mutex_);
  return pins_.at(stripe->ref(id)).deadline;
}

std::optional<LockedEntry> SoftPins::first_expired(Nanos now) const {
  if (now < next_deadline_.load()) return std::nullopt;
  while (true) {
    std::unique_lock lock(mutex_);
    if (by_deadline_.empty() || by_deadline_.begin()->first > now) return std::nullopt;
    const auto first = *by_deadline_.begin();
    lock.unlock();
    LockedEntry found = stripes_.lock_entry(first.second);
    lock.lock();
    if (by_deadline_.contains(first)) return found;
  }
}

std::optional<LockedEntry> SoftPins::oldest(const Chooses& chooses, Stamp limit) {
  constexpr size_t kCorrectionsMax = 4096;  // A put may be waiting for the result.
  for (size_t corrected = 0;; ++corrected) {
    std::pair<Stamp, EntryRef> first{kNoStamp, kNoEntry};
    std::unique_lock lock(mutex_);
    for (const auto& [space, its] : spaces_) {
      if (chooses(*space)) first = std::min(first, *its.by_age.begin());
    }
    if (first.first >= limit) return std::nullopt;
    lock.unlock();
    LockedEntry found = stripes_.lock_entry(first.second);
    lock.lock();
    const auto at = pins_.find(first.second);
    if (at == pins_.end() || at->second.listed != first.first) continue;
    const Stamp used = order_.stamp_of(found.stripe, found.id);
    if (used == first.first || (corrected >= kCorrectionsMax && used < limit)) return found;
    auto& by_age = spaces_[at->second.space].by_age;
    auto item = by_age.extract(first);
    item.value().first = at->second.listed = used;
    by_age.insert(std::move(item));
  }
}

}  // namespace kvstore
