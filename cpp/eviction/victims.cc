#include "eviction/victims.h"

namespace kvstore {
namespace {

// Size classes compete for memory. One loses memory to another if its oldest block is over twice as
// old as the other's. Without this margin, they would pass memory back and forth forever.
constexpr uint64_t kStealAgeRatio = 2;

}  // namespace

std::optional<LockedEntry> Victims::next(const Query& query) {
  if (query.size_class || query.any_size) return oldest(query.size_class, query.limit);
  if (planned_.is_active(clock_.current())) {
    if (auto found = next_from_plan(query); found || query.spares_retained) return found;
  }
  return query.tenant == nullptr ? std::nullopt : quotas_.oldest(*query.tenant, query.limit);
}

std::optional<Victims::Query> Victims::batch_query(SizeClass size_class) const {
  if (has_quotas() || plan_is_active()) return std::nullopt;
  return Query{oldest_except(size_class), nullptr, size_class};
}

// Returns a block that the adaptive policy is willing to evict (planned_order.h).
std::optional<LockedEntry> Victims::next_from_plan(const Query& query) {
  if (query.tenant != nullptr) {
    auto found = quotas_.oldest(*query.tenant, query.limit);
    if (found && !planned_.spares(found->stripe, found->id)) return found;
  } else if (const Stamp overdue = planned_.oldest_overdue(); overdue != kNoStamp) {
    // Do not evict blocks newer than `query.limit`. Otherwise a new block could evict its own
    // prefix, or an old block copied from another node could evict newer data.
    if (overdue >= query.limit) return std::nullopt;
    if (auto found = planned_.first_overdue()) return found;
  }
  return planned_.next_to_evict_first(query.tenant);
}

// Reads each class once. Another thread may empty a class meanwhile, and a second look at that class
// alone would then find no block at all.
Victims::ClassVictim Victims::first_of_any_class(Stamp limit) const {
  ClassVictim best{kLargeClass, {}};
  for (SizeClass size_class = 0; size_class <= kLargeClass; ++size_class) {
    if (!order_.has_blocks(size_class)) continue;
    const EvictionOrder::Victim victim = order_.first_of(size_class, limit);
    if (victim.stamp < best.second.stamp) best = {size_class, victim};
  }
  return best;
}

std::optional<LockedEntry> Victims::oldest(std::optional<SizeClass> only, Stamp limit) {
  while (true) {
    const auto [size_class, victim] =
        only ? ClassVictim{*only, order_.first_of(*only, limit)} : first_of_any_class(limit);
    if (victim.stamp >= limit) return std::nullopt;
    LockedStripe stripe = stripes_.lock_number(victim.stripe);
    const uint32_t id = order_.confirm(stripe, size_class, victim);
    if (id == kNotHere) continue;
    // Check the block's real last-access time. Under the length_aware policy, `victim.stamp` can
    // make a block look older than it is.
    if (order_.stamp_of(stripe, id) >= limit) return std::nullopt;
    return LockedEntry{std::move(stripe), id};
  }
}

bool Victims::is_much_older(Stamp other, Stamp own) const {
  const uint64_t now = clock_.current();
  const auto age = [&](Stamp stamp) { return now - std::min(now, stamp >> kDepthBits); };
  return other != kNoStamp && (own == kNoStamp || age(other) > kStealAgeRatio * age(own));
}

// Scanning every 2 MiB frame of memory is slow, so a scan saves the oldest 1/16 of the frames for
// later calls. Those calls skip any frame that was accessed after the scan.
std::optional<Victims::AgedFrame> Victims::oldest_frame(SizeClass own, Stamp limit,
                                                        std::span<const uint32_t> passed) {
  constexpr size_t kNotedShare = 16;
  constexpr uint32_t kSkipsMin = 16, kFramesPerSkip = 64;
  // Returns the last-access time of a 2 MiB memory frame. Returns 0 if the frame cannot be taken,
  // for example because it holds a leased or pinned block.
  const auto stamp_of = [&](uint32_t frame) -> Stamp {
    const EvictionOrder::FrameUse& use = order_.frame(frame);
    const bool stays =
        use.busy > 0 || use.size_class == own || std::ranges::count(passed, frame) > 0;
    return stays ? 0 : use.youngest.load(std::memory_order_relaxed);
  };
  const std::lock_guard lock(mutex_);
  auto& [noted, none_before, skips] = old_frames_[own];
  if (limit <= none_before && skips > 0) {
    --skips;
    return std::nullopt;
  }
  while (!noted.empty() && stamp_of(noted.back().second) != noted.back().first) noted.pop_back();
  if (noted.empty()) {
    num_frame_scans_.fetch_add(1, std::memory_order_relaxed);
    std::vector<AgedFrame> all;
    for (uint32_t frame = 0; frame < num_frames_; ++frame) {
      if (const Stamp stamp = stamp_of(frame)) all.emplace_back(stamp, frame);
    }
    noted.resize(std::min(all.size(), num_frames_ / kNotedShare + 1));
    std::partial_sort_copy(all.begin(), all.end(), noted.rbegin(), noted.rend());
  }
  if (noted.empty() || noted.back().first >= limit) {
    none_before = noted.empty() ? clock_.current() << kDepthBits : noted.back().first;
    skips = passed.empty() ? std::max(kSkipsMin, num_frames_ / kFramesPerSkip) : 0;
    noted.clear();
    return std::nullopt;
  }
  const AgedFrame oldest = noted.back();
  noted.pop_back();
  return oldest;
}

Stamp Victims::next_stamp(uint64_t batch) const {
  const Stamp in_excess = quotas_.oldest_in_excess();
  if (!planned_.is_active(batch)) return in_excess != kNoStamp ? in_excess : order_.oldest_stamp();
  return std::min(in_excess != kNoStamp ? kNoStamp : planned_.oldest_overdue(), planned_.horizon());
}

}  // namespace kvstore
