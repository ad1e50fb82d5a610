// Curve estimates the hit ratio that the store would have if it were smaller or larger. Its input
// is the prefix lookups of the running store.
//
// A sample of the keys is replayed through small simulated caches (shadow caches). They run the
// store's eviction policy at 0.25 to 8 times the store's capacity.
//
// Curve estimates the store's capacity in blocks by counting the sampled keys in the store. It
// therefore needs no model of the space used by TP ranks, replicas, KV groups or rounding.
//
// Each master sees only some of the lookups, so the masters exchange their samples. The simulation
// runs with a short delay, so that it can process all samples in time order.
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
  // One key in 2^shift_ is sampled. All masters must sample the same keys, so each proposes a value
  // (wish_), and the largest proposal wins.
  std::atomic<unsigned> shift_{0}, wish_{0};
  // Some lookups contain no sampled key. These counters record how many blocks such lookups
  // requested and missed, so that the hit ratio still includes them.
  std::atomic<uint64_t> blocks_{0}, missed_{0};

  mutable std::mutex mutex_;
  // mutex_ guards the fields below.
  std::vector<wire::SampledMatch> arrived_, outbox_;
  size_t num_waiting_ = 0, num_in_outbox_ = 0;  // Both queue lengths are measured in keys.
  // Another master can ask this one to sample only 1 in 2^s keys. wished_until_[s] is the time at
  // which that request expires.
  std::array<Nanos, kShiftMax + 1> wished_until_{};
  wire::LiveCurve published_;
  bool stopped_ = false;
  std::condition_variable wake_;
  std::thread thread_;

  // Only the background thread uses the fields below.
  std::multimap<Nanos, wire::SampledMatch> waiting_;
  // seen_ tracks the sampled keys that the store holds. It also keeps recently missed keys, because
  // an engine may be about to store them.
  std::unordered_map<uint64_t, Seen> seen_;
  // counts_ holds the recent estimates of the store's block count, oldest first.
  std::deque<Count> counts_;
  std::vector<std::unique_ptr<Shadow>> shadows_;
  PolicyKind policy_ = PolicyKind::kLru;
  // capacity_ is the estimated number of prompt blocks that fit in the store, or zero if unknown.
  double capacity_ = 0;
  // These totals describe the real store, and decay over time like the simulated ones. asked_ and
  // really_missed_ are in blocks. window_ (elapsed time) and idle_ are in nanoseconds.
  double asked_ = 0, really_missed_ = 0, window_ = 0, idle_ = 0;
  bool full_ = false;
  Nanos began_ = 0, faded_ = 0, raised_ = 0;
  uint64_t put_bytes_before_ = 0, evicted_before_ = 0;
};

}  // namespace kvstore
