// ReportRounds lets a put wait until the masters know of its blocks. A node reports its changes in
// numbered rounds, and each round covers all earlier changes:
//   1. A put commits and calls next(), which returns round 7 and wakes the reporters.
//   2. Each master's reporter calls begin(), sends the changes, and calls end() on the reply.
//   3. done(7) becomes true, and the put returns.
//
// Threads: any. A method that takes a `master` index is called only by that master's reporter.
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
  // The state is kAnswers if at least one master responds, and kAway if none does.
  enum class State : uint8_t { kNoMaster, kAway, kAnswers };
  State state() const { return state_.load(); }
  void set_in_cluster(bool in_cluster) {
    state_.store(in_cluster ? State::kAway : State::kNoMaster);
  }
  size_t num_answering() const;

  // Requests an immediate report of all changes so far, and returns the number of its round.
  uint64_t next();
  // Waits until the masters have this node's tenant usage and have replied with the cluster's
  // totals, or until the deadline `until`.
  void exchange_uses(Nanos until);
  // Returns how many times exchange_uses() has been called.
  uint64_t uses_wanted() const { return uses_wanted_.load(); }
  // Returns whether every responsive master, and at least one, has acknowledged the round.
  bool done(uint64_t round) const;
  // Marks the masters that have not acknowledged the round as unresponsive, so that puts stop
  // waiting for them until they reply. Returns whether any responsive master is left.
  bool give_up(uint64_t round);

  // Returns how long a put waits for its report to be acknowledged. That can take two round trips,
  // since another report may already be in flight.
  Nanos put_wait() const;

  uint64_t begin(size_t master);
  void note_round_trip(size_t master, Nanos took);
  // Records a master's acknowledgement. Returns true if a caller may be waiting for this round.
  bool end(size_t master, uint64_t round);
  void lose(size_t master);
  // Blocks a reporter until a new round can be sent to its master, wake() is called, or `until`
  // passes.
  void wait(size_t master, Nanos until);
  void wake();

 private:
  struct Master {
    bool answers = false;
    bool woken = false;
    uint64_t begun = 0, done = 0;
    Nanos round_trip = 0;  // Holds the round-trip time of the last report to this master.
  };
  void publish();  // REQUIRES: mutex_ is held.

  std::atomic<State> state_{State::kNoMaster};
  std::atomic<uint64_t> uses_wanted_{0};
  mutable std::mutex mutex_;
  // mutex_ guards the members below.
  std::array<Master, kMastersMax> masters_;
  uint64_t wanted_ = 0;
  std::condition_variable asked_;
};

}  // namespace kvstore
