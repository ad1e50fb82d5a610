// Curve estimates, from live prefix matches, the hit ratio that the store would have at other
// capacities.
//
// A sample of the keys is replayed through small simulated caches (shadow caches). They run the
// store's eviction policy at 0.25 to 8 times the store's capacity.
//
// The store's capacity is measured by counting the sampled keys in the store. The simulation
// therefore needs no model of the space taken by ranks, replicas, KV groups or rounding.
//
// All masters sample the same keys and exchange their samples. A match is therefore replayed after
// a short delay, when the other masters' samples have arrived and all can be sorted by time.
//
// Any thread may call a Curve. It owns a background thread, which starts with the first sample and
// sleeps while none is queued. The Holdings and EvictionRecords must outlive that thread.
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
  // A Count is the number of blocks that the store held at one time, estimated from the sample.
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
  // The sampling rate is 1 / 2^shift_. Each master proposes an exponent (wish_), and all use the
  // largest proposal, so that they sample the same keys.
  std::atomic<unsigned> shift_{0}, wish_{0};
  // These counters accumulate the requested and missed blocks of unsampled requests. The totals are
  // added to the next sampled request.
  std::atomic<uint64_t> blocks_{0}, missed_{0};

  mutable std::mutex mutex_;
  // mutex_ guards the fields below.
  std::vector<wire::SampledMatch> arrived_, outbox_;
  size_t num_waiting_ = 0, num_in_outbox_ = 0;  // These queue lengths count keys, not matches.
  // Other masters propose sampling rates. Entry s is the time at which the proposal of rate 1 / 2^s
  // expires.
  std::array<Nanos, kShiftMax + 1> wished_until_{};
  wire::LiveCurve published_;
  bool stopped_ = false;
  std::condition_variable wake_;
  std::thread thread_;

  // Only the background thread uses the fields below.
  std::multimap<Nanos, wire::SampledMatch> waiting_;
  // seen_ has the sampled keys that are stored, or that were just missed and may be stored soon.
  std::unordered_map<uint64_t, Seen> seen_;
  // counts_ holds the recent estimates of the store's block count, oldest first.
  std::deque<Count> counts_;
  std::vector<std::unique_ptr<Shadow>> shadows_;
  PolicyKind policy_ = PolicyKind::kLru;
  // capacity_ is the estimated number of prompt blocks that fit in the store, or zero if unknown.
  double capacity_ = 0;
  // These sums decay exponentially, at the same rate as the shadow caches' miss counts.
  double asked_ = 0, really_missed_ = 0, window_ = 0, idle_ = 0;
  bool full_ = false;
  Nanos began_ = 0, faded_ = 0, raised_ = 0;
  uint64_t put_bytes_before_ = 0, evicted_before_ = 0;
};

}  // namespace kvstore
