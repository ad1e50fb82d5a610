// What a client knows of whether a node or a master answers.
//
//   up → a call times out → late → a call's usual timeout passes → circuit open → a probe is answered
//   up → a handshake fails → down, with exponential backoff → a handshake succeeds
//
// Matches skip a late server, and other calls wait for it. With an open circuit all fail at once.
// Threads: one at a time. No clock in here: `now` is an argument.
#pragma once

#include <algorithm>
#include <string>
#include <utility>

#include "client/link.h"
#include "values/timing.h"

namespace kvstore {

class Health {
 public:
  enum class State : uint8_t { kUp, kLate, kCircuitOpen, kDown };
  enum class Cause : uint8_t { kNone, kNoAnswer, kLost, kRefused, kNobodyListens };

  Health(std::string server, Nanos timeout) : server_(std::move(server)), timeout_(timeout) {}

  State state(Nanos now) const {
    if (is_silent()) return now < circuit_opens_at_ ? State::kLate : State::kCircuitOpen;
    return cause_ == Cause::kNone ? State::kUp : State::kDown;
  }
  Cause cause() const { return is_silent() ? Cause::kNoAnswer : cause_; }
  bool is_silent() const { return silent_since_ != 0; }  // It is late, or its circuit is open.
  Nanos silent_since() const { return silent_since_; }
  bool may_connect(Nanos now) const { return now >= next_try_; }
  const std::string& error() const { return error_; }  // the last one, for a person

  void on_handshake() { *this = Health(server_, timeout_); }
  // With `backs_off` the next handshake waits.
  void on_failed_handshake(const Failure& failure, bool backs_off, Nanos now) {
    constexpr unsigned kDoublings = 7;  // up to 1.28 s
    if (backs_off)
      next_try_ = now + (timing.session.first_backoff << std::min(failures_++, kDoublings));
    cause_ = failure.nobody_listens        ? Cause::kNobodyListens
             : failure.io == Io::kRefused  ? Cause::kRefused
             : failure.io == Io::kTimedOut ? Cause::kNoAnswer
                                           : Cause::kLost;
    error_ = failure.text();
    if (failure.io != Io::kTimedOut) on_answer();  // It is known to be gone.
  }
  // Returns false if the server was silent already.
  bool on_timeout(Nanos since, Nanos now) {
    if (is_silent()) return false;
    silent_since_ = since;
    probed_ = false;
    circuit_opens_at_ = std::max(since + timeout_, now + timing.session.silence);
    error_ = server_ + ": no answer in time; nothing is asked until it answers";
    return true;
  }
  bool on_probe() { return !std::exchange(probed_, true); }  // True for the first of a silence.
  void on_answer() { silent_since_ = 0; }
  void on_other_master() { silent_since_ = next_try_ = 0; }
  void note_error(std::string error) { error_ = std::move(error); }

 private:
  std::string server_;
  Nanos timeout_;
  Cause cause_ = Cause::kNone;  // of the last handshake
  unsigned failures_ = 0;       // in a row
  Nanos next_try_ = 0, silent_since_ = 0, circuit_opens_at_ = 0;
  bool probed_ = false;
  std::string error_;
};

}  // namespace kvstore
