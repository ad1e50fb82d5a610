// This file sends one call's requests over a session, with failover between network paths.
#pragma once

#include "client/node_session.h"

namespace kvstore {

// An Exchange sends requests and receives replies on one pooled connection. After the first
// failure, every step does nothing. The connection returns to the pool only if all steps succeeded.
// Threads: an Exchange belongs to one thread.
class Exchange {
 public:
  // Borrows a connection from the session, preferably on the given network path. The `check` flag
  // first verifies that the connection is still open; callers that retry anyway can turn it off.
  Exchange(NodeSession& session, const Deadline& deadline, bool check = true,
           std::optional<size_t> path = std::nullopt)
      : wait(deadline), session_(session), connection_(session.take(wait, &io_, check, path)) {
    if (connection_.paths != nullptr) began_ = monotonic_now();
    if (connection_) {
      io_ = Io::kDone;  // Clear any error left by a failed first attempt to connect.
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
  // Sends one request and receives its reply, with failover. Unless `repeatable` is set, the node
  // executes the request at most once.
  template <class Message, class Answer, class... Payload>
  bool call(const Message& message, Answer* answer, bool repeatable, Payload... payload) {
    do {
      if (send(message, payload...) && meanwhile) meanwhile();
      receive(answer);
    } while (fail_over() && !was_served(answer, repeatable));
    return ok();
  }

  // Replaces a lost connection if the node has several paths. Returns true if the caller can retry.
  //   1. Request 7 is sent on path A, which stalls.
  //   2. The client sends Sever on path B, and the node closes the connection on A.
  //   3. The node replies with the number of the last request that it received in full on A.
  //   4. If that is 6, the request is safe to resend. If it is 7, was_served() recovers the reply.
  bool fail_over();
  // After a failover, recovers the reply to the interrupted request. Returns false if the request
  // should be resent. Otherwise, check ok() before using `answer`.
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
  void moved(Flow flow, uint64_t bytes);  // Updates the path's byte count and measured rate.

  // Acknowledges the last reply. After a zero-copy send, the node cannot reuse the blocks' memory
  // until this acknowledgement arrives.
  void confirm() {
    if (ok()) connection_.link->ping();
  }

  uint64_t payload_bytes() const { return connection_.link->payload_bytes(); }
  uint64_t incarnation() const { return incarnation_; }
  bool sent() const { return sent_; }  // Returns whether at least one message was sent in full.
  Io io() const { return io_; }
  bool ok() const { return io_ == Io::kDone; }
  // Marks the exchange as failed, for example after a malformed reply.
  void fail() { io_ = ok() ? Io::kLost : io_; }
  Io finish() {
    lost_ = false;
    session_.give(std::exchange(connection_, {}), ok());
    return io_;
  }

  Deadline wait;  // This deadline applies to all further steps, and the caller may change it.
  // call() runs this callback while the request is in flight, before reading the reply.
  std::function<void()> meanwhile;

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
  // The members below are used only if the node has several network paths.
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
