#include "policy/reuse_model.h"

#include <algorithm>
#include <cmath>
#include <numeric>
#include <utility>

namespace kvstore {
namespace {

// Blocks are counted in groups of similar age. Two groups merge once their ages are within about 6%
// (1/16) of each other.
constexpr Ticks kCohortMergeDivisor = 16;
// A hash collision can make a new block look reused (ghosts.h). If fewer than 1 in 1000 blocks look
// reused, the model assumes that there is no real reuse.
constexpr double kNoiseFloorDivisor = 1000;
// This factor lowers an old block's score by 20% each time its age doubles. Blocks with similar
// scores are then evicted in LRU order rather than at random.
constexpr double kDiscountPerBin = 0.946;
// The reuse rate in each bin of the age histogram is averaged with three bins on either side.
constexpr unsigned kSmoothBins = 3;

}  // namespace

void ReuseModel::begin_wait(Class of, Ticks since, int64_t blocks) {
  if (classes_[of] == nullptr) classes_[of] = std::make_unique<ClassStats>();
  std::vector<Cohort>& cohorts = classes_[of]->cohorts;
  if (!cohorts.empty() && cohorts.back().blocks == 0) cohorts.pop_back();
  if (cohorts.empty() || cohorts.back().since < since) cohorts.push_back({since, 0});
  cohorts.back().blocks += blocks;
  num_waits_ += static_cast<double>(blocks);
}

void ReuseModel::join_wait(Class of, Ticks since, Ticks now) {
  if (classes_[of] == nullptr) return;
  std::vector<Cohort>& cohorts = classes_[of]->cohorts;
  if (cohorts.empty() || since < cohorts.front().since) cohorts.insert(cohorts.begin(), {since, 0});
  // Add one block by asking end_wait() to remove -1 blocks.
  end_wait(of, since, now, -1, false);
  ++num_waits_;
}

void ReuseModel::end_wait(Class of, Ticks since, Ticks now, int64_t blocks, bool reused) {
  if (classes_[of] == nullptr) return;
  ClassStats& one = *classes_[of];
  const auto after = std::ranges::upper_bound(one.cohorts, since, {}, &Cohort::since);
  if (after == one.cohorts.begin()) return;
  std::prev(after)->blocks -= blocks;
  count_wait(one, since, now, blocks);
  if (reused) one.counts.reused[bin_of(now - since)] += static_cast<double>(blocks);
}

// Adds the idle time of a group of blocks to the statistics. Only the time since the last train()
// is added.
void ReuseModel::count_wait(ClassStats& one, Ticks since, Ticks now, int64_t blocks) const {
  const Ticks from = std::max(since, trained_at_) - since, to = now - since;
  const unsigned first = bin_of(from), last = bin_of(to);
  const auto weight = static_cast<double>(blocks);
  one.crossing[first] += weight;
  one.crossing[last] -= weight;
  one.counts.waited[first] -= weight * static_cast<double>(from - start_of(first));
  one.counts.waited[last] += weight * static_cast<double>(to - start_of(last));
}

// Adds each cohort's idle time to the age histogram, and merges cohorts of similar age.
void ReuseModel::settle(ClassStats& one, Ticks now) const {
  size_t kept = 0;
  for (const Cohort cohort : one.cohorts) {
    if (cohort.blocks <= 0) continue;
    // Count the idle time of blocks that are still waiting for a hit. Leaving them out would
    // overestimate how often blocks are reused.
    count_wait(one, cohort.since, now, cohort.blocks);
    Cohort* const last = kept == 0 ? nullptr : &one.cohorts[kept - 1];
    if (last != nullptr &&
        (cohort.since - last->since) * kCohortMergeDivisor < now - cohort.since) {
      last->blocks += cohort.blocks;
    } else {
      one.cohorts[kept++] = cohort;
    }
  }
  one.cohorts.resize(kept);
  double blocks = 0;
  for (unsigned bin = 0; bin < kBins; ++bin) {
    blocks += std::exchange(one.crossing[bin], 0);
    one.counts.waited[bin] += blocks * width_of(bin);
  }
}

void ReuseModel::Counts::add(const Counts& other) {
  for (unsigned bin = 0; bin < kBins; ++bin) {
    reused[bin] += other.reused[bin];
    waited[bin] += other.waited[bin];
  }
}

ReuseModel::Bins ReuseModel::Counts::rates(const Bins& prior, double prior_blocks) const {
  Bins result;
  for (unsigned bin = 0; bin < kBins; ++bin) {
    const double assumed = prior_blocks * width_of(bin);
    double reuses = assumed * prior[bin], ticks = assumed;
    const unsigned end = std::min(kBins, bin + kSmoothBins + 1);
    for (unsigned other = bin - std::min(bin, kSmoothBins); other < end; ++other) {
      const double weight = 1 - (std::max(bin, other) - std::min(bin, other)) / (kSmoothBins + 1.0);
      reuses += weight * reused[other];
      ticks += weight * waited[other];
    }
    result[bin] = reuses / ticks;
  }
  return result;
}

// For each block age, computes how many hits a block can be expected to get per unit of time in the
// cache. The estimate assumes that the block is kept for the optimal length of time.
ReuseModel::Densities ReuseModel::densities(const Bins& rates, Ticks late) {
  struct AgeRange {
    // `hits` is the chance that a block gets a hit within this age range.
    //
    // `worth` is the chance of a hit, discounted if the hit comes late.
    //
    // `ticks` is how long a block is expected to stay idle within this age range.
    double hits, worth, ticks;
  };
  std::array<AgeRange, kBins> later;
  size_t num_later = 0;
  Densities result;
  double weight = 1;
  for (unsigned bin = kBins; bin-- > 0;) {
    if (bin >= bin_of(late)) weight /= kDiscountPerBin;
    const double hits = rates[bin] > 0 ? -std::expm1(-rates[bin] * width_of(bin)) : 0;
    AgeRange own{hits, hits * weight, hits > 0 ? hits / rates[bin] : width_of(bin)};
    while (num_later > 0) {
      const AgeRange next = later[num_later - 1];
      if (next.worth * own.ticks < own.worth * next.ticks) break;
      const double left = 1 - own.hits;
      own = {own.hits + left * next.hits, own.worth + left * next.worth,
             own.ticks + left * next.ticks};
      --num_later;
    }
    later[num_later++] = own;
    result[bin] = static_cast<float>(own.worth / own.ticks);
  }
  return result;
}

void ReuseModel::train(Ticks now, double prior_blocks, double keep, Ticks late) {
  Counts all;
  for (const auto& one : classes_) {
    if (one == nullptr) continue;
    settle(*one, now);
    all.add(one->counts);
  }
  trained_at_ = now;
  const bool noise =
      std::reduce(all.reused.begin(), all.reused.end()) * kNoiseFloorDivisor < num_waits_;
  num_waits_ *= keep;
  const Bins pooled = noise ? Bins{} : all.rates({}, 1);
  pooled_density_ = densities(pooled, late);
  for (unsigned first = 0; first < kClasses; first += kGroupClasses) {
    const unsigned end = std::min(kClasses, first + kGroupClasses);
    const auto used = [](const auto& one) { return one != nullptr; };
    if (std::none_of(&classes_[first], &classes_[end - 1] + 1, used)) continue;
    Counts group;
    for (unsigned of = first; of < end; ++of) {
      if (classes_[of] != nullptr) group.add(classes_[of]->counts);
    }
    const Bins prior = group.rates(pooled, prior_blocks);
    for (unsigned of = first; of < end; ++of) {
      if (classes_[of] == nullptr) continue;
      ClassStats& one = *classes_[of];
      one.density = noise ? Densities{} : densities(one.counts.rates(prior, prior_blocks), late);
      one.trained = true;
      for (double& count : one.counts.reused) count *= keep;
      for (double& count : one.counts.waited) count *= keep;
    }
  }
}

}  // namespace kvstore
