#include "eviction/eviction_order.h"

namespace kvstore {

EvictionOrder::EvictionOrder(uint32_t num_frames, PolicyKind kind, const BatchClock& clock)
    : clock_(clock),
      rule_(kind, clock.timed() ? kAgePenaltyMicros : kAgePenaltyRequests,
            kind == PolicyKind::kAdaptive),
      frames_(std::make_unique<FrameUse[]>(num_frames)),
      oldest_(std::make_unique<std::atomic<Stamp>[]>(kStripes * num_lists_ * (kNumClasses + 1))),
      occupied_(num_lists_ * (kNumClasses + size_t{1})) {
  std::fill_n(oldest_.get(), kStripes * num_lists_ * (kNumClasses + 1), kNoStamp);
}

void EvictionOrder::insert(const LockedStripe& stripe, uint32_t id, Stamp stamp, uint64_t hash,
                           bool promoted) {
  count_shape(stripe, id, 1);  // Only this step can fail, so it comes first.
  policies_[stripe].insert(id, stripe->entry(id).size_class, stamp, hash, promoted);
  note_use(stripe, id, stamp);
}

void EvictionOrder::touch(const LockedStripe& stripe, uint32_t id, Stamp stamp, bool used) {
  stripe->entry(id).flags |= Entry::kUsedAgain;
  if (stripe->entry(id).has(Entry::kParked)) {
    // This block was taken off its eviction list while it was leased or pinned. Put it back with
    // the new access time, so that it does not look older than the rest of its prompt.
    unpark(stripe, id, stamp, used);
  } else {
    policies_[stripe].touch(id, stripe->entry(id).size_class, stamp, used);
  }
  note_use(stripe, id, stamp);
}

void EvictionOrder::erase(const LockedStripe& stripe, uint32_t id, bool evicted) {
  const Entry& entry = stripe->entry(id);
  if (!entry.has(Entry::kParked)) policies_[stripe].erase(id, entry.size_class);
  if (evicted) policies_[stripe].evicted(id, stripe->hash(id));
  publish(stripe, entry.size_class);
  count_shape(stripe, id, -1);
  count_awaited(stripe, id, -1);
}

void EvictionOrder::count_busy(const LockedStripe& stripe, uint32_t id, int change) {
  if (stripe->entry(id).size_class == kLargeClass) return;
  FrameUse& frame = frames_[stripe->header(id).offset / kFrameBytes];
  frame.busy.fetch_add(static_cast<uint32_t>(change), std::memory_order_relaxed);
}

void EvictionOrder::unpark(const LockedStripe& stripe, uint32_t id, Stamp stamp, bool used) {
  Entry& entry = stripe->entry(id);
  entry.flags &= static_cast<uint8_t>(~Entry::kParked);
  policies_[stripe].put_back(id, entry.size_class, std::max(stamp, stamp_of(stripe, id)), used);
  publish(stripe, entry.size_class);
}

void EvictionOrder::move(const LockedStripe& stripe, uint32_t id, unsigned list, Stamp stamp) {
  Policy& policy = policies_[stripe];
  const Entry& entry = stripe->entry(id);
  if (policy.list_number(id) == list) return;
  const bool parked = entry.has(Entry::kParked);
  if (!parked) policy.erase(id, entry.size_class);
  count_awaited(stripe, id, -1);
  policy.set_list(id, list);
  count_awaited(stripe, id, 1);
  if (parked) return;
  stamp = std::max(stamp, stamp_of(stripe, id));
  policy.put_back(id, entry.size_class, stamp, false);
  note_use(stripe, id, stamp);
}

void EvictionOrder::count_awaited(const LockedStripe& stripe, uint32_t id, int change) {
  if (rule_.planned && policies_[stripe].list_number(id) == kAwaited)
    num_awaited_[stripe->entry(id).size_class].fetch_add(change, std::memory_order_relaxed);
}

Stamp EvictionOrder::awaited_since() const {
  constexpr uint64_t kHandoverBatches = 60'000'000;
  return (std::max(clock_.current(), kHandoverBatches) - kHandoverBatches) << kDepthBits;
}

void EvictionOrder::publish(const LockedStripe& stripe, SizeClass size_class) {
  for (unsigned list = 0; list < num_lists_; ++list) {
    std::atomic<Stamp>& published = oldest(size_class, list, stripe->number);
    const Stamp before = published.load(std::memory_order_relaxed),
                stamp = policies_[stripe].oldest(size_class, list);
    // Skip the write if nothing changed, since it would invalidate a CPU cache line that the
    // evictor reads.
    if (stamp == before) continue;
    published.store(stamp, std::memory_order_relaxed);
    if (stamp == kNoStamp || before == kNoStamp)
      occupied_[size_class * num_lists_ + list].fetch_xor(uint64_t{1} << stripe->number,
                                                          std::memory_order_relaxed);
  }
}

void EvictionOrder::note_use(const LockedStripe& stripe, uint32_t id, Stamp stamp) {
  const SizeClass size_class = stripe->entry(id).size_class;
  FrameUse& frame = frames_[stripe->header(id).offset / kFrameBytes];
  if (frame.youngest.load(std::memory_order_relaxed) < stamp)
    frame.youngest.store(stamp, std::memory_order_relaxed);
  frame.size_class.store(size_class, std::memory_order_relaxed);
  publish(stripe, size_class);
}

void EvictionOrder::count_shape(const LockedStripe& stripe, uint32_t id, int change) {
  const Shape shape = shape_in(stripe->entry(id).size_class, stripe->header(id).length);
  if (shape.size_class == kLargeClass) {
    const std::lock_guard lock(mutex_);
    if ((num_of_large_shape_[shape] += change) == 0) num_of_large_shape_.erase(shape);
  }
  num_of_class_[shape.size_class].fetch_add(change, std::memory_order_relaxed);
}

EvictionOrder::Victim EvictionOrder::first_of(SizeClass size_class, Stamp limit) const {
  Victim best;
  const unsigned first = rule_.first(size_class);
  for (unsigned i = 0; i < num_lists_ && (best.stamp >= limit || rule_.planned); ++i) {
    const Victim next = oldest_in(size_class, (first + i) % num_lists_);
    if (next.stamp >= best.stamp) continue;
    // Avoid evicting blocks that a decode engine still has to read. This rule applies only while
    // such blocks fill at most half of their size class.
    const bool spared = rule_.planned && next.list == kAwaited && best.stamp < limit &&
                        next.stamp >= awaited_since() &&
                        2 * num_awaited_[size_class] <= num_of_class_[size_class];
    if (!spared) best = next;
  }
  return best;
}

EvictionOrder::Victim EvictionOrder::oldest_in(SizeClass size_class, unsigned list) const {
  Victim best;
  const std::atomic<Stamp>* const stamps = &oldest(size_class, list, 0);
  uint64_t left = occupied_[size_class * num_lists_ + list].load(std::memory_order_relaxed);
  for (; left != 0; left &= left - 1) {
    const auto stripe = static_cast<uint32_t>(std::countr_zero(left));
    const Stamp stamp = stamps[stripe].load(std::memory_order_relaxed);
    if (stamp < best.stamp) best = {stamp, stripe, list};
  }
  return best;
}

uint32_t EvictionOrder::confirm(const LockedStripe& stripe, SizeClass size_class,
                                const Victim& victim) {
  const auto id = policies_[stripe].victim(size_class, victim.list);
  if (!id || policies_[stripe].oldest(size_class, victim.list) != victim.stamp) return kNotHere;
  if (!stripe->entry(*id).busy()) return *id;
  // The block is leased or pinned, so take it off its eviction list until it is released.
  stripe->entry(*id).flags |= Entry::kParked;
  policies_[stripe].erase(*id, size_class);
  publish(stripe, size_class);
  return kNotHere;
}

Stamp EvictionOrder::oldest_stamp(std::optional<SizeClass> except) const {
  Stamp stamp = kNoStamp;
  for (SizeClass size_class = 0; size_class <= kLargeClass; ++size_class) {
    if (size_class != except && has_blocks(size_class))
      stamp = std::min(stamp, first_of(size_class).stamp);
  }
  return stamp;
}

std::vector<Shape> EvictionOrder::shapes_in_use() const {
  std::vector<Shape> shapes;
  for (SizeClass size_class = 0; size_class < kNumClasses; ++size_class) {
    if (num_blocks({size_class, 1}) > 0) shapes.push_back({size_class, 1});
  }
  const std::lock_guard lock(mutex_);
  for (const auto& [shape, count] : num_of_large_shape_) shapes.push_back(shape);
  return shapes;
}

uint64_t EvictionOrder::num_blocks() const {
  int64_t blocks = 0;
  for (const auto& of_class : num_of_class_) blocks += of_class.load(std::memory_order_relaxed);
  return static_cast<uint64_t>(std::max<int64_t>(0, blocks));
}

int64_t EvictionOrder::num_blocks(const Shape& shape) const {
  if (shape.size_class != kLargeClass) return num_of_class_[shape.size_class].load();
  const std::lock_guard lock(mutex_);
  const auto at = num_of_large_shape_.find(shape);
  return at == num_of_large_shape_.end() ? 0 : at->second;
}

}  // namespace kvstore
