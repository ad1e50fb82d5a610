// The rounds in which a node reports its changes. Each covers all that came before it, so a put is
// visible once the next round is done.
//
// Threads: any. What names a master, by its place below kMastersMax, is its reporter's.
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
  enum class State : uint8_t { kNoMaster, kAway, kAnswers };  // kAnswers: any master does
  State state() const { return state_.load(); }
  void set_in_cluster(bool in_cluster) {
    state_.store(in_cluster ? State::kAway : State::kNoMaster);
  }
  size_t num_answering() const;

  // The round that will tell what has happened until now; it begins at once.
  uint64_t next();
  // Waits until the masters have this node's use, and it has their sums; or until then.
  void exchange_uses(Nanos until);
  uint64_t uses_wanted() const { return uses_wanted_.load(); }  // It grows with each such call.
  bool done(uint64_t round) const;  // at every master that answers, and at one at least
  // Masters that have not done it are not waited for until they answer. Returns whether any has.
  bool give_up(uint64_t round);

  // Returns how long a put waits for its round, which may begin only after the one under way.
  Nanos put_wait() const;

  uint64_t begin(size_t master);
  void note_round_trip(size_t master, Nanos took);
  bool end(size_t master, uint64_t round);  // true: somebody waits for it
  void lose(size_t master);
  // Until somebody waits for a round that could be told, or the time is over.
  void wait(size_t master, Nanos until);
  void wake();

 private:
  struct Master {
    bool answers = false;
    bool woken = false;
    uint64_t begun = 0, done = 0;
    Nanos round_trip = 0;  // of its last report
  };
  void publish();  // REQUIRES: mutex_

  std::atomic<State> state_{State::kNoMaster};
  std::atomic<uint64_t> uses_wanted_{0};
  mutable std::mutex mutex_;
  // Guarded by mutex_.
  std::array<Master, kMastersMax> masters_;
  uint64_t wanted_ = 0;
  std::condition_variable asked_;
};

}  // namespace kvstore
