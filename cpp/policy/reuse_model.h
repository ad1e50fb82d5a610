// ReuseModel learns how soon the blocks of each class are reused. From that it derives their hit
// density: the hits that a block of a given age is expected to get per tick in the cache.
//
// A *wait* is the time between two accesses of a block, cached or not. For each class and age, the
// reuse rate is the number of reuses divided by the total time waited. This is a hazard rate, so
// unfinished waits do not bias it.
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
  // Each group has this many block classes. A class with few samples uses its group's statistics.
  static constexpr unsigned kGroupClasses = 6;

  // Starts timing the wait for these blocks' next access. REQUIRES: `since` never decreases.
  void begin_wait(Class of, Ticks since, int64_t blocks);
  // Adds a new block, and treats it as if it had last been accessed at the earlier time `since`.
  void join_wait(Class of, Ticks since, Ticks now);
  void end_wait(Class of, Ticks since, Ticks now, int64_t blocks, bool reused);
  // Recomputes the hit densities. `prior_blocks` is the number of samples at which a class's own
  // statistics are trusted. `keep` is the decay factor for all counts. `late` is the age beyond
  // which hits are discounted.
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
    // Counts the blocks that stayed idle through each age bin, stored as a difference array.
    Bins crossing{};
    Densities density{};
    bool trained = false;
  };
  void count_wait(OneClass& one, Ticks since, Ticks now, int64_t blocks) const;
  void settle(OneClass& one, Ticks now) const;
  static Densities densities(const Bins& rates, Ticks late);

  std::array<std::unique_ptr<OneClass>, kClasses> classes_;
  Densities pooled_density_{};
  // Counts all block accesses, and decays at the same rate as the other statistics.
  double num_waits_ = 0;
  // Holds the time of the last train() call, up to which all blocks' idle time has been counted.
  Ticks trained_at_ = 0;
};

}  // namespace kvstore
