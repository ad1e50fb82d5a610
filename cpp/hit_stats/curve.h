// This class estimates the hit ratio that the store would have if it were smaller or larger. It
// works from the prefix lookups of the running store.
//
// It simulates caches of 0.25 to 8 times the store's capacity (shadow caches). They use the store's
// eviction policy, but hold only a sample of the keys.
//
// The number of blocks that fit in the store depends on TP ranks, replicas, KV groups and rounding.
// This class therefore measures that number instead of calculating it.
//
// Each master sees only some of the lookups, so the masters exchange their samples. Samples are
// queued briefly, so that they can be processed in time order.
//
// The class is thread-safe. It starts a background thread when the first sample arrives. The
// Holdings and EvictionRecords objects must outlive that thread.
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
  // Pass true for `shared` if the samples will be exchanged with other masters through
  // take_samples().
  Curve(const Holdings& holdings, EvictionRecords& eviction_records, bool shared)
      : holdings_(holdings), eviction_records_(eviction_records), shared_(shared) {}
  ~Curve() { stop(); }
  // Stops and joins the background thread. After that, the Holdings object may be destroyed.
  void stop();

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
  // A Count is an estimate of how many blocks the store held at a given time.
  struct Count {
    Nanos time;
    uint64_t blocks;
  };
  void enqueue(wire::SampledMatch match);  // REQUIRES: mutex_ is held.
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
  // One key in 2^shift_ is sampled. proposed_shift_ is the shift that this master would prefer. All
  // masters must sample the same keys, so they use the largest wish.
  std::atomic<unsigned> shift_{0}, proposed_shift_{0};
  // A lookup counts towards the hit ratio even if none of its keys is sampled. Such a lookup is
  // added to these two counters.
  std::atomic<uint64_t> blocks_{0}, missed_{0};

  mutable std::mutex mutex_;
  // mutex_ guards the fields below.
  std::vector<wire::SampledMatch> arrived_, outbox_;
  size_t num_waiting_ = 0, num_in_outbox_ = 0;  // These fields count keys, not lookups.
  uint64_t num_dropped_ = 0;  // It counts the blocks of the lookups that found the queue full.
  // Another master can ask this one to sample only 1 in 2^s keys. proposed_until_[s] is the time at
  // which that request expires.
  std::array<Nanos, kShiftMax + 1> proposed_until_{};
  wire::LiveCurve published_;
  bool stopped_ = false;
  std::condition_variable wake_;
  std::thread thread_;

  // Only the background thread uses the fields below.
  std::multimap<Nanos, wire::SampledMatch> waiting_;
  // seen_ holds the sampled keys that are cached, or that missed recently and may soon be put.
  std::unordered_map<uint64_t, Seen> seen_;
  // counts_ holds the recent estimates of the store's block count, oldest first.
  std::deque<Count> counts_;
  std::vector<std::unique_ptr<Shadow>> shadows_;
  PolicyKind policy_ = PolicyKind::kLru;
  // capacity_ is the estimated number of prompt blocks that fit in the store, or zero if unknown.
  double capacity_ = 0;
  // asked_ and really_missed_ count the blocks that clients requested and missed. window_ and idle_
  // are the elapsed and idle time in nanoseconds. All four decay exponentially.
  double asked_ = 0, really_missed_ = 0, window_ = 0, idle_ = 0;
  // dropped_ is num_dropped_ with the same decay. It counts as traffic, but not for the hit ratios.
  double dropped_ = 0;
  bool full_ = false;
  Nanos began_ = 0, decayed_at_ = 0, shift_raised_at_ = 0;
  uint64_t put_bytes_before_ = 0, evicted_before_ = 0;
};

}  // namespace kvstore
