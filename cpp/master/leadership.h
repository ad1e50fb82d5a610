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
    // A namespace gets a new version each time it is cleared. This flag is true while the master is
    // sure that it knows the current version of every namespace.
    bool knows_versions = true;
  };
  State state(Nanos now) const {
    const std::lock_guard lock(mutex_);
    return {term_, now < leads_until_, now < knows_versions_until_};
  }
  // Records the result of a leader election. Returns true if this master has just become the
  // leader. `leads` and `knows_versions` each expire at the given deadline, so that a master that
  // was paused does not wake up still trusting them.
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

  // Call this periodically, so that the master notices when its process has been paused. After a
  // pause, settled() returns false until the nodes have had time to rejoin.
  void note_awake(Nanos now) {
    if (now >= awake_until_.load()) settles_at_.store(later(now, timing.master.settling));
    awake_until_.store(later(now, timing.master.master_asleep));
  }
  // This master is *behind* if it can reach fewer nodes than another master. Clients should then
  // switch to another master.
  void set_behind(bool behind) { behind_.store(behind); }
  bool behind() const { return behind_.load(); }
  Nanos settles_in(Nanos now) const { return std::max<Nanos>(0, settles_at_.load() - now); }
  // Returns true if all nodes have had time to join since this master started or was last paused.
  // Always returns false if another master can reach more nodes.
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
