// Leadership tracks whether this master is the leader, and whether its view of the cluster is up to
// date. A master without a state file or etcd is always the leader, in term 0.
// All methods are thread-safe. The class reads no clock: callers pass `now`.
#pragma once

#include <atomic>
#include <mutex>

#include "values/timing.h"

namespace kvstore {

class Leadership {
 public:
  explicit Leadership(Nanos now) : settles_at_(later(now, timing.master.settling)) {}

  struct State {
    uint64_t term = 0;
    bool leads = true;
    // `knows_versions` is true while this master's namespace versions are up to date. Otherwise the
    // master may have missed a client's `clear`.
    bool knows_versions = true;
  };
  State state(Nanos now) const {
    const std::lock_guard lock(mutex_);
    return {term_, now < leads_until_, now < knows_versions_until_};
  }
  // Records the election's result, and returns true if this master has just become the leader.
  // Leadership expires at `leads_until`, so a master that wakes from a long pause stops leading.
  bool set(uint64_t term, Nanos leads_until, Nanos knows_versions_until, Nanos now) {
    const std::lock_guard lock(mutex_);
    const bool begins = now < leads_until && (now >= leads_until_ || term_ != term);
    term_ = term;
    leads_until_ = leads_until;
    knows_versions_until_ = knows_versions_until;
    has_state_.store(true);
    return begins;
  }
  // Returns true if the master stores its state in a file or in etcd.
  bool has_state() const { return has_state_.load(); }

  // Call this periodically. A long gap between calls means that this process was paused and has
  // missed the nodes' reports. settled() then returns false until the nodes have had time to
  // rejoin.
  void note_awake(Nanos now) {
    if (now >= awake_until_.load()) settles_at_.store(later(now, timing.master.settling));
    awake_until_.store(later(now, timing.master.master_asleep));
  }
  // A master is *behind* if another master reaches more nodes. Its clients should then switch
  // masters.
  void set_behind(bool behind) { behind_.store(behind); }
  bool behind() const { return behind_.load(); }
  Nanos settles_in(Nanos now) const { return std::max<Nanos>(0, settles_at_.load() - now); }
  // Returns true once all nodes have had time to join this master. The wait starts again after the
  // process is paused. The result is always false while behind() is true.
  bool settled(Nanos now) const {
    return now > settles_at_.load() && now < awake_until_.load() && !behind();
  }

 private:
  std::atomic<Nanos> settles_at_, awake_until_{kNever};
  std::atomic<bool> has_state_{false}, behind_{false};
  mutable std::mutex mutex_;
  // mutex_ guards the fields below.
  uint64_t term_ = 0;
  Nanos leads_until_ = kNever, knows_versions_until_ = kNever;
};

}  // namespace kvstore
