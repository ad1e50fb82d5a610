// ReportRounds lets puts and removals wait for the masters. A node reports its changes in
// numbered rounds, and each round covers all earlier changes:
//   1. A put commits and calls next(), which returns round 7 and wakes the reporters.
//   2. Each master's reporter calls begin(), sends the changes, and calls end() on the reply.
//   3. done(7) becomes true, and the put returns.
//
// Threads: any. A method that takes a master's index may be called only by that master's reporter
// thread.
#pragma once

#include <array>
#include <atomic>
#include <condition_variable>
#include <cstdint>
#include <mutex>

#include "values/types.h"

namespace kvstore {

inline constexpr size_t kMastersMax = 7;

class ReportRounds {
 public:
  // `kAnswers` means that at least one master is responding. `kAway` means that none is.
  enum class State : uint8_t { kNoMaster, kAway, kAnswers };
  State state() const { return state_.load(); }
  void set_in_cluster(bool in_cluster) {
    state_.store(in_cluster ? State::kAway : State::kNoMaster);
  }
  size_t num_answering() const;

  // Asks for all block changes so far to be reported to the masters at once. Returns the report's
  // sequence number, which can be passed to done().
  uint64_t next();
  // Sends each tenant's local usage to the masters, and waits until the cluster-wide totals arrive
  // or the deadline passes.
  void exchange_usage(Nanos until);
  // Returns how many times exchange_usage() has been called.
  uint64_t usage_requests() const { return usage_requests_.load(); }
  // Returns true once all responsive masters (at least one) have acknowledged the given report.
  bool done(uint64_t round) const;
  // Stops waiting for the masters that have not acknowledged the given report. Later puts ignore
  // those masters until they reply again. Returns whether any master is still responding.
  bool give_up(uint64_t round);

  // Returns how long a put may wait for its blocks to be reported to the masters. This allows for
  // two round trips, because the previous report may still be in flight.
  Nanos put_wait() const;

  // Does the same as next(), for a removal.
  uint64_t report_removal();
  // Returns whether a removal should still wait for that report. It waits for every connected
  // master, even one that puts ignore, until that master has been silent for `removal_report`. So a
  // stalled master delays removals only once, and they still wait for the other masters.
  bool delays_removal(uint64_t round) const;

  uint64_t begin(size_t master);
  void note_round_trip(size_t master, Nanos took);
  // Records that a master has acknowledged report number `round`. Returns true if another thread
  // may be waiting for that acknowledgement.
  bool end(size_t master, uint64_t round);
  void lose(size_t master);
  // Waits until there is a new report to send to this master. It returns early on wake() or at the
  // deadline.
  void wait(size_t master, Nanos until);
  void wake();

 private:
  struct Master {
    bool is_connected = false;
    bool answers = false;  // It is connected, and no put has given up on it.
    bool woken = false;
    uint64_t begun = 0, done = 0;
    Nanos round_trip = 0;    // Holds the round-trip time of the last report to this master.
    Nanos silent_since = 0;  // Its last reply, or the first removal after it, happened then.
  };
  void publish();  // REQUIRES: mutex_ is held.

  std::atomic<State> state_{State::kNoMaster};
  std::atomic<uint64_t> usage_requests_{0};
  mutable std::mutex mutex_;
  // mutex_ guards the members below.
  std::array<Master, kMastersMax> masters_;
  uint64_t wanted_ = 0, last_removal_ = 0;
  std::condition_variable asked_;
};

}  // namespace kvstore
