// ReuseModel learns how soon the blocks of each class are reused. From that it derives their hit
// density: the hits that a block of a given age is expected to get per tick in the cache.
//
// A *wait* is the time from one access of a block to the next, whether or not the block is cached.
// For each class and age, the model counts the reuses and the total time waited. Their ratio is a
// hazard rate, which stays unbiased when a wait is cut short or old counts decay.
// Threads: one at a time.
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
  // Adjacent classes form groups of this size, whose pooled statistics serve as their prior.
  static constexpr unsigned kGroupClasses = 6;

  // Starts timing the wait for these blocks' next access. REQUIRES: `since` never decreases.
  void begin_wait(Class of, Ticks since, int64_t blocks);
  // Adds one block to those that were last accessed at the earlier time `since`.
  void join_wait(Class of, Ticks since, Ticks now);
  void end_wait(Class of, Ticks since, Ticks now, int64_t blocks, bool reused);
  // Recomputes the hit densities, then decays all counts by the factor `keep`. A class with fewer
  // than `prior_blocks` samples relies mostly on the rates of its group and of all classes. Hits at
  // ages above `late` are discounted.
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
    Bins rates(const Bins& prior, double prior_blocks) const;
  };
  // A Cohort counts the blocks last accessed between `since` and the start of the next cohort. Old
  // cohorts are merged.
  struct Cohort {
    Ticks since;
    int64_t blocks;
  };
  struct OneClass {
    std::vector<Cohort> cohorts;  // The oldest cohort comes first.
    Counts counts;
    // The prefix sum of this array gives the number of blocks that waited through each whole age
    // bin.
    Bins crossing{};
    Densities density{};
    bool trained = false;
  };
  void count_wait(OneClass& one, Ticks since, Ticks now, int64_t blocks) const;
  void settle(OneClass& one, Ticks now) const;
  static Densities densities(const Bins& rates, Ticks late);

  std::array<std::unique_ptr<OneClass>, kClasses> classes_;
  Densities pooled_density_{};
  double num_waits_ = 0;  // This total decays at the same rate as the per-class counts.
  Ticks trained_at_ = 0;  // The counts include all waiting time up to this moment.
};

}  // namespace kvstore
