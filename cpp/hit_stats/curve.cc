#include "hit_stats/curve.h"

#include <cmath>

#include "values/notices.h"
#include "values/timing.h"

namespace kvstore {
namespace {

constexpr std::chrono::milliseconds kStep{250};
constexpr Nanos kDelay = 500 * kMillisecond, kSharedDelay = 1'500 * kMillisecond;
constexpr Nanos kProposalTtl = 10'000 * kMillisecond;
// After a prefix match misses a block, the engine is expected to store the block within this time.
constexpr Nanos kSaveWithin = 60'000 * kMillisecond;
// The sampling rate must have been stable for this long before it is raised again.
constexpr Nanos kStableTime = 600'000 * kMillisecond;
// Old lookups gradually count less towards the hit ratio. Their weight falls by a factor of e every
// six hours.
constexpr double kDecayNanos = 6 * 3600e9;
// A lookup is ignored if it has far more sampled keys than expected. This margin allows for random
// variation.
constexpr size_t kOutlierMarginKeys = 24;
// The sampling rate is adjusted to keep the number of sampled blocks in the store between kHeldMin
// and kHeldMax.
constexpr size_t kHeldMin = 256, kHeldMax = 2048, kSeenMax = 8 * kHeldMax;

// Returns a key's id in the simulated caches. is_sampled() gives the same answer for the id as for
// the key.
uint64_t sample_id(const BlockKey& key, uint64_t seed) {
  constexpr uint64_t kHashBits = (uint64_t{1} << 40) - 1;
  return (sampling_hash(key) & ~kHashBits) | (block_fingerprint(key, seed) & kHashBits);
}

std::string name_of(PolicyKind kind) { return std::string(kPolicies[static_cast<size_t>(kind)]); }

}  // namespace

// ---- samples -----------------------------------------------------------------------------------

void Curve::add(std::span<const BlockKey> keys, size_t hits, uint64_t seed, Nanos now) {
  const unsigned shift = shift_.load(std::memory_order_relaxed);
  wire::SampledMatch match{now, seed, keys.size(), keys.size() - hits, {}};
  for (const BlockKey& key : keys) {
    if (!is_sampled(sampling_hash(key), shift)) [[likely]]
      continue;
    if (match.keys.empty()) match.keys.reserve(2 * (keys.size() >> shift) + 1);
    match.keys.push_back(key);
  }
  // Ignore a request with far more sampled keys than the sampling rate predicts. Its keys are not
  // random hashes, and would skew the curve.
  if (match.keys.size() > kOutlierMarginKeys + 4 * (keys.size() >> shift)) return;
  if (match.keys.empty()) {
    blocks_.fetch_add(match.blocks, std::memory_order_relaxed);
    missed_.fetch_add(match.missed, std::memory_order_relaxed);
    return;
  }
  match.blocks += blocks_.exchange(0, std::memory_order_relaxed);
  match.missed += missed_.exchange(0, std::memory_order_relaxed);
  const std::lock_guard lock(mutex_);
  if (shared_ && num_in_outbox_ + match.keys.size() <= wire::kSamplesMax) {
    outbox_.push_back(match);
    num_in_outbox_ += match.keys.size();
  }
  enqueue(std::move(match));
}

void Curve::enqueue(wire::SampledMatch match) {
  // If the queue is full, drop this sample. The next step() then lowers the sampling rate.
  if (stopped_ || num_waiting_ >= wire::kSamplesMax) {
    num_dropped_ += match.blocks;
    return;
  }
  try {
    if (!thread_.joinable()) thread_ = std::thread([this] { run(); });
  } catch (const std::system_error&) {
    stopped_ = true;
    return add_notice("warning", "no thread could be started for the curve of hit ratios");
  }
  const size_t keys = match.keys.size();
  arrived_.push_back(std::move(match));
  if (std::exchange(num_waiting_, num_waiting_ + keys) == 0) wake_.notify_one();
}

wire::Samples Curve::take_samples(Nanos now) {
  const std::lock_guard lock(mutex_);
  wire::Samples samples{static_cast<uint8_t>(proposed_shift_.load()), std::exchange(outbox_, {})};
  num_in_outbox_ = 0;
  for (wire::SampledMatch& match : samples.matches) match.time -= now;
  return samples;
}

void Curve::hear(const wire::Samples& samples, Nanos now) {
  const std::lock_guard lock(mutex_);
  proposed_until_[std::min<unsigned>(samples.shift, kShiftMax)] = now + kProposalTtl;
  for (wire::SampledMatch match : samples.matches) {
    match.time = now + std::clamp<Nanos>(match.time, -kProposalTtl, 0);
    if (!match.keys.empty()) enqueue(std::move(match));
  }
}

wire::LiveCurve Curve::read() const {
  const Holdings::Size size = holdings_.size();
  const std::lock_guard lock(mutex_);
  wire::LiveCurve curve = published_;
  if (curve.points.empty()) curve = {size.dram_bytes, size.ssd_bytes, name_of(size.policy), {}};
  const bool by_lru = size.policy == PolicyKind::kAdaptive && !size.follows_plan;
  curve.active_policy = name_of(by_lru ? PolicyKind::kLru : size.policy);
  curve.gain_ppm = size.gain_ppm;
  return curve;
}

// ---- the background thread ----------------------------------------------------------------------

void Curve::stop() {
  {
    const std::lock_guard lock(mutex_);
    stopped_ = true;
  }
  wake_.notify_one();
  if (thread_.joinable()) thread_.join();
}

void Curve::run() {
  std::unique_lock lock(mutex_);
  while (!stopped_) {
    auto arrived = std::exchange(arrived_, {});
    const bool overloaded = num_waiting_ >= wire::kSamplesMax;
    lock.unlock();
    try {
      step(std::move(arrived), overloaded, monotonic_now());
    } catch (const std::bad_alloc&) {
      shadows_.clear();
      lock.lock();
      published_.points.clear();
      stopped_ = true;
      return;
    }
    lock.lock();
    num_waiting_ = 0;
    for (const auto& [time, match] : waiting_) num_waiting_ += match.keys.size();
    for (const wire::SampledMatch& match : arrived_) num_waiting_ += match.keys.size();
    wake_.wait_for(lock, kStep, [&] { return stopped_; });
    wake_.wait(lock, [&] { return stopped_ || num_waiting_ > 0 || num_dropped_ > 0; });
  }
}

void Curve::step(std::vector<wire::SampledMatch> arrived, bool overloaded, Nanos now) {
  const Holdings::Size size = holdings_.size();
  eviction_records_.fit(size.blocks);
  std::unique_lock lock(mutex_);
  const auto bytes_before = static_cast<double>(published_.dram_bytes + published_.ssd_bytes);
  const uint64_t dropped = std::exchange(num_dropped_, 0);
  lock.unlock();
  // Reset the statistics if the store's capacity has changed, for example because a node joined.
  const auto bytes = static_cast<double>(size.dram_bytes + size.ssd_bytes);
  if (std::abs(bytes - bytes_before) > bytes / 8) {
    for (const auto& shadow : shadows_) shadow->misses = 0;
    asked_ = really_missed_ = dropped_ = window_ = idle_ = 0;
  }
  // DRAM and SSD may use different eviction policies, so simulate the policy of the larger tier.
  // The SSD supports only LRU (`by_age`) and the adaptive policy.
  const bool by_age = size.ssd_bytes > size.dram_bytes && size.policy != PolicyKind::kAdaptive;
  const PolicyKind policy = by_age ? PolicyKind::kLru : size.policy;
  if (shadows_.empty() || policy != policy_) restart(size, policy, now);
  for (wire::SampledMatch& match : arrived) {
    for (const BlockKey& key : match.keys) {
      if (seen_.insert_or_assign(sample_id(key, match.seed), Seen{key, match.seed, now}).second)
        count_late(key, match);
    }
    waiting_.emplace(match.time, std::move(match));
  }
  const unsigned before = shift_.load();
  const size_t held = count_held(now);
  measure(size);
  choose_shift(held, overloaded, now);
  const unsigned shift = shift_.load();
  // If the sampling rate has risen, restart the simulation. The simulated caches have never seen
  // the newly sampled keys, and would count them all as misses.
  if (shift < before) restart(size, policy, now);
  const double sampled = capacity_ > 0 ? std::ldexp(capacity_, -static_cast<int>(shift)) : kHeldMax;
  for (size_t i = 0; i < shadows_.size(); ++i) {
    PolicyCache& cache = shadows_[i]->cache;
    if (shift > before) cache.remove_if([&](uint64_t name) { return !is_sampled(name, shift); });
    // Limit the size of the simulated cache. The limit takes effect only while the store is mostly
    // empty, when capacity does not affect the hit ratio.
    cache.set_capacity(static_cast<size_t>(kFactors[i] * std::min<double>(sampled, 4 * kHeldMax)));
  }
  // Lookups normally wait briefly, so that they can be simulated in time order. If the queue is
  // full, simulate them all now.
  const Nanos due = now - (overloaded ? 0 : shared_ ? kSharedDelay : kDelay);
  for (; !waiting_.empty() && waiting_.begin()->first <= due; waiting_.erase(waiting_.begin()))
    replay(waiting_.begin()->second);
  dropped_ += static_cast<double>(dropped);
  publish(size, now);
}

void Curve::restart(const Holdings::Size& size, PolicyKind policy, Nanos now) {
  shadows_.clear();
  while (shadows_.size() < kFactors.size())
    shadows_.push_back(std::unique_ptr<Shadow>(new Shadow{PolicyCache(policy, kHeldMax)}));
  policy_ = policy;
  asked_ = really_missed_ = dropped_ = window_ = idle_ = 0;
  began_ = decayed_at_ = now;
  put_bytes_before_ = size.put_bytes;
  evicted_before_ = eviction_records_.num_evicted();
}

// Corrects the recent counts of stored blocks when a sample arrives late from another master.
// Without this correction, short-lived blocks would never be counted.
void Curve::count_late(const BlockKey& key, const wire::SampledMatch& match) {
  const unsigned shift = shift_.load();
  if (counts_.empty() || counts_.back().time < match.time || !is_sampled(sampling_hash(key), shift))
    return;
  Nanos held_until = kNever;
  if (!holdings_.holds(key, match.seed)) {
    const auto record = eviction_records_.find(block_fingerprint(key, match.seed));
    if (!record) return;
    held_until = record->when + EvictionRecords::kTick / 2;
  }
  for (Count& count : counts_) {
    if (match.time <= count.time && count.time < held_until) count.blocks += uint64_t{1} << shift;
  }
}

size_t Curve::count_held(Nanos now) {
  const unsigned shift = shift_.load();
  const Nanos saved_by = now - (seen_.size() > kSeenMax ? 0 : kSaveWithin);
  size_t held = 0;
  for (auto at = seen_.begin(); at != seen_.end();) {
    const auto& [name, seen] = *at;
    const bool holds = is_sampled(name, shift) && holdings_.holds(seen.key, seen.seed);
    held += holds ? 1 : 0;
    at = holds || (is_sampled(name, shift) && seen.time >= saved_by) ? std::next(at)
                                                                     : seen_.erase(at);
  }
  counts_.push_back({now, held << shift});
  while (counts_.front().time < now - (shared_ ? kSharedDelay : 0)) counts_.pop_front();
  return held;
}

// Estimates how many blocks the store can hold. For example, a half-full store with 1,000 blocks
// has a capacity of 2,000.
void Curve::measure(const Holdings::Size& size) {
  const auto bytes = static_cast<double>(size.dram_bytes + size.ssd_bytes);
  const auto used = static_cast<double>(size.used_bytes);
  const auto put =
      static_cast<double>(size.put_bytes - std::min(size.put_bytes, put_bytes_before_));
  if (used == 0 || bytes == 0) return;
  full_ = eviction_records_.num_evicted() > evicted_before_ && used > bytes / 2;
  const double fill = full_ ? 1 : used / bytes;
  const auto seen =
      static_cast<double>(std::max(counts_.back().blocks, full_ ? counts_.front().blocks : 0));
  if (seen == 0) return;
  double blocks = seen;
  // The sample lacks the blocks that were stored before sampling began. Scale the estimate up to
  // include them.
  if (put < used) blocks = std::min(static_cast<double>(size.blocks), seen * used / (put + 1));
  blocks = std::max(blocks, seen) / fill;
  const bool steady = full_ && std::abs(blocks - capacity_) < blocks / 4;
  capacity_ = steady ? capacity_ + (blocks - capacity_) / 4 : blocks;
}

void Curve::choose_shift(size_t held, bool overloaded, Nanos now) {
  unsigned wish = proposed_shift_.load(), shift = shift_.load();
  if (held > kHeldMax || overloaded) {
    wish = std::min(kShiftMax, shift + std::max(1U, unsigned(std::bit_width(held / kHeldMax))));
    shift_raised_at_ = now;
  } else if (held < kHeldMin && wish > 0 &&
             now - std::max(shift_raised_at_, began_) > kStableTime &&
             std::ldexp(capacity_, -static_cast<int>(shift)) < kHeldMin) {
    wish -= std::min(wish, 2U);
  }
  proposed_shift_.store(wish);
  const std::lock_guard lock(mutex_);
  for (shift = kShiftMax; shift > wish && proposed_until_[shift] <= now;) --shift;
  shift_.store(shift);
}

// Runs one prefix lookup through the simulated caches.
void Curve::replay(const wire::SampledMatch& match) {
  const unsigned shift = shift_.load();
  std::vector<uint64_t> names;
  for (const BlockKey& key : match.keys) {
    if (is_sampled(sampling_hash(key), shift)) names.push_back(sample_id(key, match.seed));
  }
  asked_ += static_cast<double>(match.blocks);
  really_missed_ += static_cast<double>(match.missed);
  if (names.empty()) return;
  const auto microseconds = static_cast<uint64_t>(std::max<Nanos>(0, match.time - began_) / 1000);
  for (const auto& shadow : shadows_) {
    const PolicyCache::Used used = shadow->cache.use(names, microseconds);
    // Count misses rather than hits. A hit count would depend too much on whether a few popular
    // keys happen to be in the sample.
    shadow->misses += static_cast<double>((names.size() - used.hits) << shift);
    shadow->filled |= !used.evicted.empty();
  }
}

// Corrects the simulated hit ratios using the store's real hit ratio. The simulation tends to be
// optimistic: it sees only sampled blocks, but losing any block cuts a real prefix short.
Curve::Ratios Curve::calibrated(Ratios ratios) const {
  constexpr size_t kActualCapacityIndex = 2;
  // kCorrectionMax limits how far the simulated hit ratios are corrected. A large correction could
  // hide a serious error in the simulation. The unit is the distance between two points of the
  // curve, so 0.3 is about a fifth of the capacity.
  constexpr double kCorrectionMax = 0.3;
  const double real = 1 - really_missed_ / asked_;
  const bool down = real < ratios[kActualCapacityIndex];
  Ratios next;
  for (size_t i = 0; i < ratios.size(); ++i) {
    const double smaller = i == 0 ? ratios[0] / 2 : ratios[i - 1];
    next[i] = down ? smaller : ratios[std::min(i + 1, ratios.size() - 1)];
  }
  if (next[kActualCapacityIndex] == ratios[kActualCapacityIndex]) return ratios;
  const double slide = std::clamp((real - ratios[kActualCapacityIndex]) /
                                      (next[kActualCapacityIndex] - ratios[kActualCapacityIndex]),
                                  0.0, kCorrectionMax);
  // Apply less correction if the hit ratio barely changes with cache size. In that case, a little
  // noise could cause a large correction.
  const double trust =
      std::min(1.0, std::abs(next[kActualCapacityIndex] - ratios[kActualCapacityIndex]) / 0.05);
  for (size_t i = 0; i < ratios.size(); ++i) ratios[i] += trust * slide * (next[i] - ratios[i]);
  return ratios;
}

void Curve::publish(const Holdings::Size& size, Nanos now) {
  const auto passed = static_cast<double>(now - std::exchange(decayed_at_, now));
  const double keep = std::exp(-passed / kDecayNanos);
  window_ = window_ * keep + kDecayNanos * (1 - keep);
  // This function runs regularly while there is traffic, so a long gap between calls counts as idle
  // time.
  const auto gap_max = static_cast<double>(std::max(kDelay, timing.master.recent_period / 30));
  idle_ = idle_ * keep + std::max(0.0, kDecayNanos * (1 - keep) - gap_max);
  wire::LiveCurve curve{size.dram_bytes,
                        size.ssd_bytes,
                        name_of(policy_),
                        {},
                        static_cast<uint64_t>(capacity_),
                        static_cast<uint64_t>(std::round(asked_ + dropped_)),
                        static_cast<int64_t>(window_),
                        static_cast<uint8_t>(shift_.load())};
  curve.idle = static_cast<int64_t>(idle_);
  const auto bytes = static_cast<double>(size.dram_bytes + size.ssd_bytes);
  if (capacity_ > 0 && asked_ > 0 && bytes > 0) {
    Ratios ratios;
    for (size_t i = 0; i < ratios.size(); ++i)
      ratios[i] = std::max(0.0, 1 - shadows_[i]->misses / asked_);
    ratios = calibrated(ratios);
    curve.real_hits_ppm = static_cast<uint32_t>(std::max(0.0, 1 - really_missed_ / asked_) * 1e6);
    for (size_t i = 0; i < ratios.size(); ++i) {
      curve.points.push_back({static_cast<uint64_t>(kFactors[i] * bytes),
                              static_cast<uint32_t>(ratios[i] * 1e6), shadows_[i]->filled});
    }
  }
  for (const auto& shadow : shadows_) shadow->misses *= keep;
  asked_ *= keep;
  really_missed_ *= keep;
  dropped_ *= keep;
  const std::lock_guard lock(mutex_);
  published_ = std::move(curve);
}

}  // namespace kvstore
