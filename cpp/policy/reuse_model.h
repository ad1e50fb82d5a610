// Learns how soon blocks of each class are used again, and from that their hit density: the hits
// that a block of some age promises for each tick that it stays.
//
// A block *waits* from one use to the next, whether it is held or not. For each class and age the
// model counts reuses and the time that was waited. Their ratio is a hazard rate, which stays
// unbiased when a wait is cut short or old counts fade.
// Threads: one at a time.
#pragma once

#include <algorithm>
#include <array>
#include <bit>
#include <cstdint>
#include <memory>
#include <vector>

namespace kvstore {

using Ticks = uint64_t;  // of 16 microseconds
inline constexpr unsigned kTickBits = 4;

class ReuseModel {
 public:
  using Class = uint8_t;
  static constexpr unsigned kClasses = 128;
  static constexpr unsigned kGroupClasses = 6;  // Neighbours of this many lean on each other.

  void begin_wait(Class of, Ticks since, int64_t blocks);  // REQUIRES: `since` never falls.
  void join_wait(Class of, Ticks since, Ticks now);        // One more block counts as used then.
  void end_wait(Class of, Ticks since, Ticks now, int64_t blocks, bool reused);
  // Works out the densities. A class with fewer than `prior_blocks` leans on its group and on all.
  // Afterwards the counts are multiplied by `keep`. Hits beyond the age `late` are discounted.
  void train(Ticks now, double prior_blocks, double keep, Ticks late);
  float density(Class of, Ticks age) const {
    return (classes_[of] != nullptr && classes_[of]->trained ? classes_[of]->density
                                                             : pooled_density_)[bin_of(age)];
  }

 private:
  static constexpr unsigned kBins = 136;  // four for each doubling, up to six days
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
  // The blocks that began to wait from `since` until the next cohort. Old ones are merged.
  struct Cohort {
    Ticks since;
    int64_t blocks;
  };
  struct OneClass {
    std::vector<Cohort> cohorts;  // the oldest first
    Counts counts;
    Bins crossing{};  // The sum up to a bin is how many blocks have waited through all of it.
    Densities density{};
    bool trained = false;
  };
  void count_wait(OneClass& one, Ticks since, Ticks now, int64_t blocks) const;
  void settle(OneClass& one, Ticks now) const;
  static Densities densities(const Bins& rates, Ticks late);

  std::array<std::unique_ptr<OneClass>, kClasses> classes_;
  Densities pooled_density_{};
  double num_waits_ = 0;  // It fades as the counts do.
  Ticks trained_at_ = 0;  // Waits are counted up to here.
};

}  // namespace kvstore
