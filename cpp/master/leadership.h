// Whether a master leads, and how far it may trust what it knows. One without stored state leads for
// ever, in term 0.
// Threads: any. No clock in here: `now` is an argument.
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
    bool knows_versions = true;  // Otherwise it may have missed a clear.
  };
  State state(Nanos now) const {
    const std::lock_guard lock(mutex_);
    return {term_, now < leads_until_, now < knows_versions_until_};
  }
  // Both end by the clock, so a process that was frozen wakes without them. It returns true if this
  // master begins to lead.
  bool set(uint64_t term, Nanos leads_until, Nanos knows_versions_until, Nanos now) {
    const std::lock_guard lock(mutex_);
    const bool begins = now < leads_until && (now >= leads_until_ || term_ != term);
    term_ = term;
    leads_until_ = leads_until;
    knows_versions_until_ = knows_versions_until;
    has_state_.store(true);
    return begins;
  }
  bool has_state() const { return has_state_.load(); }  // in a file or in etcd

  // Once this is called, a gap between two calls unsettles the master, which has missed reports.
  void note_awake(Nanos now) {
    if (now >= awake_until_.load()) settles_at_.store(later(now, timing.master.settling));
    awake_until_.store(later(now, timing.master.master_asleep));
  }
  // Another master reaches more of the nodes, so clients should go there.
  void set_behind(bool behind) { behind_.store(behind); }
  bool behind() const { return behind_.load(); }
  Nanos settles_in(Nanos now) const { return std::max<Nanos>(0, settles_at_.load() - now); }
  // All nodes have had the time to join it.
  bool settled(Nanos now) const {
    return now > settles_at_.load() && now < awake_until_.load() && !behind();
  }

 private:
  std::atomic<Nanos> settles_at_, awake_until_{kNever};
  std::atomic<bool> has_state_{false}, behind_{false};
  mutable std::mutex mutex_;
  // Guarded by mutex_.
  uint64_t term_ = 0;
  Nanos leads_until_ = kNever, knows_versions_until_ = kNever;
};

}  // namespace kvstore
