// One call's use of a session: its requests and replies, and their failover between paths.
#pragma once

#include "client/node_session.h"

namespace kvstore {

// Requests and their replies on one pooled connection. After the first failure every step does
// nothing. The connection goes back to the pool only if all steps succeeded.
// Threads: one.
class Exchange {
 public:
  // `check` passes over connections that the node has closed; who retries need not pay for that.
  // `rail` is taken if it is up.
  Exchange(NodeSession& session, const Deadline& deadline, bool check = true,
           std::optional<size_t> path = std::nullopt)
      : wait(deadline), session_(session), connection_(session.take(wait, &io_, check, path)) {
    if (connection_.paths != nullptr) began_ = monotonic_now();
    if (connection_) {
      io_ = Io::kDone;  // take() may have succeeded at its second try.
    } else {
      fail();
    }
  }
  ~Exchange() { finish(); }
  Exchange(const Exchange&) = delete;
  Exchange& operator=(const Exchange&) = delete;

  template <class Message, class... Payload>
  bool send(const Message& message, Payload... payload) {
    const bool whole = ok() && step(connection_.link->say(message, wait, payload...));
    sent_ = sent_ || whole;
    return whole;
  }
  bool send_payload(std::span<iovec> pieces) {
    return ok() && step(connection_.link->send_payload(pieces, wait));
  }
  template <class Answer>
  bool receive(Answer* answer) {
    return ok() && step(connection_.link->hear(answer, wait));
  }
  bool receive_payload(std::span<iovec> pieces) {
    return ok() && step(connection_.link->receive_payload(pieces, wait));
  }
  // One request and its reply, with failover. Unless it is `repeatable`, the node serves it once.
  template <class Message, class Answer, class... Payload>
  bool call(const Message& message, Answer* answer, bool repeatable, Payload... payload) {
    do {
      if (send(message, payload...) && meanwhile) meanwhile();
      receive(answer);
    } while (fail_over() && !was_served(answer, repeatable));
    return ok();
  }

  // If the connection is lost and the node has several paths, this takes another connection and has
  // the node end the lost one. It returns true if the steps can be made again.
  bool fail_over();
  // After a failover: whether the last request needs no repeating. Then its reply is in `answer`, or
  // the exchange has failed.
  template <class Answer>
  bool was_served(Answer* answer, bool repeatable) {
    if (!served_) return false;
    const std::span body(reinterpret_cast<const uint8_t*>(severed_.reply.data()),
                         severed_.reply.size());
    auto kept = wire::decode<Answer>(body, connection_.link->version());
    if (kept && severed_.reply_type == static_cast<uint16_t>(Answer::kType)) {
      *answer = std::move(*kept);
      return true;
    }
    if (!repeatable) fail();
    return !repeatable;
  }
  void moved(Flow flow, uint64_t bytes);  // It counts the payload, and takes the rail's rate.

  // The node may have sent the last reply out of its slots, and then waits for this.
  void confirm() {
    if (ok()) connection_.link->ping();
  }

  uint64_t payload_bytes() const { return connection_.link->payload_bytes(); }
  uint64_t incarnation() const { return incarnation_; }
  bool sent() const { return sent_; }  // Some message has left whole.
  Io io() const { return io_; }
  bool ok() const { return io_ == Io::kDone; }
  void fail() { io_ = ok() ? Io::kLost : io_; }  // The reply makes no sense.
  Io finish() {
    lost_ = false;
    session_.give(std::exchange(connection_, {}), ok());
    return io_;
  }

  Deadline wait;                    // It bounds the steps from now on.
  std::function<void()> meanwhile;  // call() runs it between the request and the reply.

 private:
  bool step(Io io) {
    lost_ = io == Io::kLost;
    return (io_ = io) == Io::kDone;
  }
  NodeSession& session_;
  Io io_ = Io::kDone;
  NodeSession::Connection connection_;
  const uint64_t incarnation_ = connection_.incarnation;
  bool sent_ = false, lost_ = false;
  // Of an exchange on one of several paths.
  Nanos began_ = 0;
  size_t failovers_ = 0;
  wire::Severed severed_;
  bool served_ = false;
};

template <class Message, class Answer>
Io NodeSession::ask(const Message& message, Answer* answer, const Deadline& wait, bool retry,
                    uint64_t* incarnation, Nanos* took) {
  Exchange exchange(*this, wait, !retry);
  if (!exchange.ok()) return exchange.finish();
  if (incarnation != nullptr) *incarnation = exchange.incarnation();
  const Nanos began = took == nullptr ? 0 : monotonic_now();
  exchange.call(message, answer, retry);
  if (took != nullptr) *took = monotonic_now() - began;
  const Io io = exchange.finish();
  return io == Io::kLost && retry ? ask(message, answer, wait, false, incarnation, took) : io;
}

}  // namespace kvstore
