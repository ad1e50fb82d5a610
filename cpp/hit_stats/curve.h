// The hit ratio over capacity, from live matches.
//
// A sample of the keys goes through small caches without bytes, which run the store's policy at a
// quarter to eight times its size. Today's size is measured, not computed: it is the number of
// sampled keys that the store really holds. So ranks, replicas, other KV groups and rounding all
// count without being known here.
//
// Masters sample the same keys and pass their samples to each other. A match therefore waits for
// `delay`, until those of the others have come, and all are taken in the order of their times.
//
// Threads: any. Its own thread starts with the first sample, and sleeps while none waits.
#pragma once

#include <condition_variable>
#include <deque>
#include <map>
#include <span>
#include <thread>

#include "hit_stats/eviction_records.h"
#include "hit_stats/holdings.h"
#include "policy/policy_cache.h"
#include "wire/wire_hit_stats.h"

namespace kvstore {

class Curve {
 public:
  // With `shared`, somebody calls take_samples() for the other masters.
  Curve(const Holdings& holdings, EvictionRecords& eviction_records, bool shared)
      : holdings_(holdings), eviction_records_(eviction_records), shared_(shared) {}
  ~Curve() { stop(); }
  void stop();  // Afterwards it no longer looks at the holdings.

  void add(std::span<const BlockKey> keys, size_t hits, uint64_t seed, Nanos now);
  wire::Samples take_samples(Nanos now);
  void hear(const wire::Samples& samples, Nanos now);
  wire::LiveCurve read() const;

 private:
  static constexpr std::array kFactors = {0.25, 0.5, 1.0, 2.0, 4.0, 8.0};
  static constexpr unsigned kShiftMax = 24;
  using Ratios = std::array<double, kFactors.size()>;
  struct Shadow {
    PolicyCache cache;
    double misses = 0;
    bool filled = false;
  };
  struct Seen {
    BlockKey key;
    uint64_t seed;
    Nanos time;
  };
  struct Count {  // of the blocks that the store held at one step, estimated from the sample
    Nanos time;
    uint64_t blocks;
  };
  void enqueue(wire::SampledMatch match);  // REQUIRES: mutex_ held.
  void run();
  void step(std::vector<wire::SampledMatch> arrived, bool overloaded, Nanos now);
  void restart(const Holdings::Size& size, PolicyKind policy, Nanos now);
  void count_late(const BlockKey& key, const wire::SampledMatch& match);
  size_t count_held(Nanos now);
  void measure(const Holdings::Size& size);
  void choose_shift(size_t held, bool overloaded, Nanos now);
  void replay(const wire::SampledMatch& match);
  Ratios calibrated(Ratios ratios) const;
  void publish(const Holdings::Size& size, Nanos now);

  const Holdings& holdings_;
  EvictionRecords& eviction_records_;
  const bool shared_;
  std::atomic<unsigned> shift_{0}, wish_{0};
  std::atomic<uint64_t> blocks_{0}, missed_{0};  // since the last sampled match

  mutable std::mutex mutex_;
  // Guarded by mutex_.
  std::vector<wire::SampledMatch> arrived_, outbox_;
  size_t num_waiting_ = 0, num_in_outbox_ = 0;       // keys
  std::array<Nanos, kShiftMax + 1> wished_until_{};  // by the shift that another master wants
  wire::LiveCurve published_;
  bool stopped_ = false;
  std::condition_variable wake_;
  std::thread thread_;

  // The thread's own.
  std::multimap<Nanos, wire::SampledMatch> waiting_;
  std::unordered_map<uint64_t, Seen> seen_;  // the sampled keys that are held, or may soon be
  std::deque<Count> counts_;                 // of the last `delay`, the oldest first
  std::vector<std::unique_ptr<Shadow>> shadows_;
  PolicyKind policy_ = PolicyKind::kLru;
  double capacity_ = 0;  // today's size in matched blocks; zero while it is not known
  double asked_ = 0, really_missed_ = 0, window_ = 0, idle_ = 0;  // These fade, as the misses do.
  bool full_ = false;
  Nanos began_ = 0, faded_ = 0, raised_ = 0;
  uint64_t put_bytes_before_ = 0, evicted_before_ = 0;
};

}  // namespace kvstore
