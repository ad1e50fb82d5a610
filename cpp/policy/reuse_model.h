// ReuseModel learns how soon blocks are reused, so that the adaptive policy knows which to evict.
//
// A block's value is its *hit density*: the expected hits per unit of time in the cache.
//
// Blocks from similar prompts form a *class*. Each class has its own statistics.
//
// A *wait* is the time from one access of a block to the next. Eviction does not end a wait.
//
// The *reuse rate* is the number of reuses divided by the total idle time (a hazard rate). It is
// computed separately for each block age.
//
// ReuseModel is not thread-safe.
#pragma once

#include <algorithm>
#include <array>
#include <bit>
#include <cstdint>
#include <memory>
#include <vector>

namespace kvstore {

using Ticks = uint64_t;  // One tick is 16 microseconds.
inline constexpr unsigned kTickBits = 4;

class ReuseModel {
 public:
  using Class = uint8_t;
  static constexpr unsigned kClasses = 128;
  // The model sorts blocks into classes, and some classes have too few samples to learn from. Each
  // group of six related classes therefore pools its samples.
  static constexpr unsigned kGroupClasses = 6;

  // Records that some blocks were accessed at time `since`, and starts measuring their idle time.
  // REQUIRES: `since` never decreases from one call to the next.
  void begin_wait(Class of, Ticks since, int64_t blocks);
  // Starts tracking a block that was appended to a known prompt. The block inherits the prompt's
  // access time, which is passed in `since`.
  void join_wait(Class of, Ticks since, Ticks now);
  void end_wait(Class of, Ticks since, Ticks now, int64_t blocks, bool reused);
  // Updates the model's predictions. All counts are then multiplied by the factor `keep`, so that
  // old traffic fades out. Blocks that are older than the age `late` get a lower score.
  void train(Ticks now, double prior_blocks, double keep, Ticks late);
  float density(Class of, Ticks age) const {
    return (classes_[of] != nullptr && classes_[of]->trained ? classes_[of]->density
                                                             : pooled_density_)[bin_of(age)];
  }

 private:
  // Age bins are logarithmic, with four bins per doubling, and reach up to six days.
  static constexpr unsigned kBins = 136;
  static unsigned bin_of(Ticks age) {
    if (age < 4) return static_cast<unsigned>(age);
    const auto shift = static_cast<unsigned>(std::bit_width(age)) - 3;
    return std::min(kBins - 1, 4 * shift + static_cast<unsigned>(age >> shift));
  }
  static Ticks start_of(unsigned bin) {
    return bin < 4 ? bin : Ticks{4 + bin % 4} << (bin / 4 - 1);
  }
  static double width_of(unsigned bin) {
    return static_cast<double>(start_of(bin + 1) - start_of(bin));
  }
  using Bins = std::array<double, kBins>;
  using Densities = std::array<float, kBins>;
  struct Counts {
    Bins reused{}, waited{};
    void add(const Counts& other);
    // Estimates how often blocks of each age are reused. The measurements are blended with an
    // initial guess, `prior`. `prior_blocks` says how many samples that guess is worth.
    Bins rates(const Bins& prior, double prior_blocks) const;
  };
  // A Cohort is a group of blocks that were last accessed at about the same time. It covers the
  // time from `since` to the start of the next cohort.
  struct Cohort {
    Ticks since;
    int64_t blocks;
  };
  struct ClassStats {
    std::vector<Cohort> cohorts;  // The oldest cohort comes first.
    Counts counts;
    // `crossing` is a histogram of the ages that idle blocks have passed through. Each bin stores
    // its difference from the previous bin, which makes it cheap to update a range of bins.
    Bins crossing{};
    Densities density{};
    bool trained = false;
  };
  void count_wait(ClassStats& one, Ticks since, Ticks now, int64_t blocks) const;
  void settle(ClassStats& one, Ticks now) const;
  static Densities densities(const Bins& rates, Ticks late);

  std::array<std::unique_ptr<ClassStats>, kClasses> classes_;
  Densities pooled_density_{};
  // `num_waits_` counts block accesses. Each train() scales it down, so old accesses fade out.
  double num_waits_ = 0;
  // `trained_at_` is when train() last ran. Idle time up to then has already been counted.
  Ticks trained_at_ = 0;
};

}  // namespace kvstore
