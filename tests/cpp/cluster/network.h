// Simulates connections between processes. Messages are encoded in the negotiated wire version, and
// the real services answer them. A message may be delayed, lost, or delivered after a timeout.
#pragma once

#include <set>

#include "cluster/scheduler.h"
#include "server/service.h"
#include "stripes/stripe.h"
#include "wire/wire_tenants.h"

namespace kvstore::sim {

enum class Result : uint8_t { kDone, kNobodyListens, kLost, kTimedOut };

// A Listener is the simulated listening socket of a process.
struct Listener {
  const Process* process = nullptr;  // `process` is null once the listener is closed.
  uint64_t epoch = 0;
  uint16_t version = 0;
  OpenService open;
  std::function<void()> on_request;  // This callback runs after each request.
  std::map<uint64_t, std::unique_ptr<Service>> services{};  // Each connection has a service.
  std::vector<std::function<void()>> waiting{};             // These requests await a reply.

  void look_again() {
    for (const auto& look : std::exchange(waiting, {})) look();
  }
  void close() {
    process = nullptr;
    look_again();
    services.clear();
    open = nullptr;
  }
};

class Network {
 public:
  explicit Network(Scheduler& scheduler) : scheduler_(scheduler) {}

  std::map<std::string, size_t> hosts;  // Maps each address to its host.
  std::map<std::string, std::shared_ptr<Listener>> listeners;
  // Each of these maps gives the time at which a network fault ends.
  std::map<std::pair<size_t, size_t>, Nanos> cut;  // The key is a pair of partitioned hosts.
  std::map<std::string, Nanos> links_down;         // The key is an unreachable address.
  std::map<size_t, Nanos> lossy;                   // The key is a host that loses messages.

  bool is_cut(size_t one, size_t other) const {
    return lasts(cut, std::pair<size_t, size_t>(std::minmax(one, other)));
  }
  // Returns how long a message takes, or nothing if it is lost.
  std::optional<Nanos> delay(size_t from, const std::string& address) {
    const size_t to = hosts.at(address);
    if (is_cut(from, to) || lasts(links_down, address)) return std::nullopt;
    if ((lasts(lossy, from) || lasts(lossy, to)) && scheduler_.chance(10)) {
      return scheduler_.chance(30) ? std::nullopt
                                   : std::optional(scheduler_.draw_time(0, 5 * kSecond));
    }
    return scheduler_.draw_time(kMillisecond / 20, kMillisecond / 2);
  }
  Scheduler& scheduler() { return scheduler_; }
  uint64_t next_connection() { return ++num_connections_; }

 private:
  template <class Key>
  bool lasts(const std::map<Key, Nanos>& faults, const Key& key) const {
    const auto at = faults.find(key);
    return at != faults.end() && scheduler_.now() < at->second;
  }
  Scheduler& scheduler_;
  uint64_t num_connections_ = 0;
};

// A Connection is the client's end. Its calls must run on a fiber, and any failure closes it.
class Connection {
 public:
  Connection(Network& network, size_t host, uint16_t version_max,
             std::string record = std::string(wire::kAdminToolRecord))
      : network_(network), host_(host), version_max_(version_max), record_(std::move(record)) {}

  bool is_open() const { return listener_ != nullptr; }
  uint64_t epoch() const { return listener_->epoch; }
  uint16_t version() const { return std::min(version_max_, listener_->version); }
  uint64_t number() const { return number_; }  // Each open() assigns a new number.
  void close() { listener_.reset(); }

  Result open(const std::string& address, Nanos timeout) {
    Scheduler& scheduler = network_.scheduler();
    const Nanos deadline = scheduler.now() + timeout;
    close();
    address_ = address;
    const Nanos took = network_.delay(host_, address).value_or(timeout);
    scheduler.sleep(std::min(2 * took, timeout));
    if (2 * took >= timeout) return Result::kTimedOut;
    const std::shared_ptr<Listener> listener = network_.listeners[address];
    if (listener == nullptr || listener->process == nullptr) return Result::kNobodyListens;
    scheduler.wait(nullptr, std::min(deadline, listener->process->frozen_until));
    if (listener->process == nullptr) return Result::kLost;
    if (listener->process->frozen_until > scheduler.now()) return Result::kTimedOut;
    wire::Hello hello;
    hello.record = record_;
    hello.part_bytes = kOpaquePartBytes;
    number_ = network_.next_connection();
    listener->services[number_] = listener->open(wire::digest_of(hello), hello, false);
    listener_ = listener;
    return Result::kDone;
  }

  // Sends a request and waits for the reply, whose payload replaces the request's in `payload`.
  template <class Message, class Answer>
  Result ask(const Message& message, Answer* answer, Nanos timeout,
             std::vector<uint8_t>* payload = nullptr) {
    Scheduler& scheduler = network_.scheduler();
    const auto call = std::make_shared<Call>(network_, listener_, number_, host_, address_);
    call->header.type = Message::kType;
    call->header.version = version();
    call->body = wire::encode(message, version());
    if (payload != nullptr) call->payload = std::move(*payload);
    call->header.payload_bytes = call->payload.size();
    if (const auto delay = network_.delay(host_, address_))
      scheduler.at(scheduler.now() + *delay, [call] { call->serve(); });
    scheduler.wait(&call->answered, scheduler.now() + timeout);
    if (call->result == Result::kDone && call->header.type == Answer::kType) {
      *answer = wire::decode<Answer>(call->body, version()).value();
      if (payload != nullptr) *payload = std::move(call->payload);
      return Result::kDone;
    }
    if (call->result == Result::kDone) {
      const auto refusal = wire::decode<wire::Refusal>(call->body, 1).value();
      require(refusal.why != wire::Why::kProtocol, refusal.message.c_str());
    }
    close();
    return call->result == Result::kDone ? Result::kLost : call->result;
  }

 private:
  // A Call is the server's side of a request. Its fields hold the request, and later the reply.
  struct Call : std::enable_shared_from_this<Call> {
    Call(Network& over, std::shared_ptr<Listener> at, uint64_t number, size_t from, std::string to)
        : network(over),
          listener(std::move(at)),
          connection(number),
          host(from),
          address(std::move(to)) {}

    void serve() {
      Scheduler& scheduler = network.scheduler();
      if (ended) return;
      if (listener->process == nullptr) return end(Result::kLost);
      if (listener->process->frozen_until > scheduler.now())
        return scheduler.at(listener->process->frozen_until,
                            [self = shared_from_this()] { self->serve(); });
      const bool first = !outcome.again;
      if (first) outcome = listener->services.at(connection)->serve(header, body, scheduler.now());
      if (outcome.sink) outcome = fill(*outcome.sink);
      if (outcome.again) outcome.reply = outcome.again();
      if (outcome.reply) {
        send(*outcome.reply);
      } else {
        const auto again = [self = shared_from_this()] { self->serve(); };
        scheduler.at(scheduler.now() + kLookAgain, again);
        if (first) listener->waiting.emplace_back(again);
      }
      if (first) listener->on_request();
    }
    Outcome fill(Sink& sink) const {
      SinkCursor cursor(sink);
      for (const uint8_t* next = payload.data(); !cursor.full();) {
        const std::span<uint8_t> piece = cursor.here();
        memcpy(piece.data(), std::exchange(next, next + piece.size()), piece.size());
        cursor.advance(piece.size());
      }
      return sink.full();
    }
    void send(Reply& reply) {
      reply.append_fields(header.version);
      header.type = reply.type;
      body = std::move(reply.body);
      payload.clear();
      for (const auto piece : reply.payload)
        payload.insert(payload.end(), piece.begin(), piece.end());
      if (reply.sent) reply.sent();
      end(Result::kDone);
    }
    void end(Result how) {
      ended = true;
      outcome = {};
      const auto delay = network.delay(host, address);
      if (!delay) return;
      network.scheduler().at(network.scheduler().now() + *delay, [self = shared_from_this(), how] {
        self->result = how;
        self->network.scheduler().raise(self->answered);
      });
    }

    static constexpr Nanos kLookAgain = 20 * kMillisecond;
    Network& network;
    const std::shared_ptr<Listener> listener;
    const uint64_t connection;
    const size_t host;
    const std::string address;
    wire::FrameHeader header;
    std::vector<uint8_t> body, payload;
    Outcome outcome;
    bool ended = false;
    Result result = Result::kTimedOut;
    Scheduler::Signal answered;
  };

  Network& network_;
  const size_t host_;
  const uint16_t version_max_;
  const std::string record_;
  std::string address_;
  std::shared_ptr<Listener> listener_;
  uint64_t number_ = 0;
};

}  // namespace kvstore::sim
