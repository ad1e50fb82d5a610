// A client's session with one node or master: the handshake, a pool of connections, and the
// releases and aborts that are still owed.
//
// Life: connect() → any number of Exchanges → end(). A lost node is tried again with exponential
//   backoff. A node that comes back under another epoch begins a new *incarnation*; leases and
//   grants of an older one are gone. A node that misses a deadline is *silent* until the keeper has
//   had an answer. Meanwhile matches skip it, and other calls wait until it has been silent for a
//   call's usual timeout; then the circuit opens and they fail at once.
//   Where the node has several paths, an exchange fails over between them (rails.h).
// Threads: any; the keeper's threads do the upkeep.
// Owns: its connections, and the mapping, which leases and views hold too.
#pragma once

#include <atomic>
#include <condition_variable>
#include <memory>
#include <mutex>
#include <string>
#include <vector>

#include "client/keeper.h"
#include "client/link.h"
#include "client/mapping.h"
#include "client/rails.h"
#include "client/window.h"
#include "values/placement.h"
#include "values/timing.h"

namespace kvstore {

enum class PathKind : uint8_t { kAuto, kShm, kTcp, kUcx };

// A namespace whose record has a secret salt. Wire 2 is told its digest and the record without it.
struct SaltedNamespace {
  std::string digest;
  std::string public_record;
  bool may_send_salt = true;  // to a peer that speaks only wire 1
  std::atomic<bool> salt_sent{false};
};

struct ClientOptions {
  Address address;
  std::vector<Address> masters;  // all that were given, of which `address` is the first
  Token token;
  std::string record;                       // of the namespace
  std::shared_ptr<SaltedNamespace> salted;  // It is null without a salt.
  uint64_t part_bytes = 0;
  PathKind path = PathKind::kAuto;
  unsigned connections = 4;  // for one large batch
  Nanos timeout = 1'000 * kMillisecond;
  Nanos locate = 100 * kMillisecond;      // the timeout of a match, which a scheduler waits for
  bool wait = true;                       // If false, the node may come up after connect().
  unsigned replicas = 1;                  // in a cluster: how many nodes each put goes to
  Placement placement = Placement::kAge;  // in a cluster
  uint64_t reader = 0;              // in a cluster: the host_id() by which nodes count hot blocks
  bool member = false;              // The node is one of a cluster's.
  bool on_this_host = false;        // in a cluster: the node is, so TCP deserves a warning
  std::vector<Address> paths{};     // in a cluster: the node's addresses, if it has several
  std::vector<std::string> nics{};  // of this host, to be preferred
  Fabrics fabrics{};                // of PathKind::kUcx; connect() opens them

  // Without `wait`, the keeper goes on with a handshake that takes longer than a match.
  Nanos connect_timeout() const { return wait ? std::max(timeout, timing.connect) : locate; }
};

class NodeSession {
 public:
  // Returns null, with `failed` (kRefused, or another reason) and a message for the user.
  static std::shared_ptr<NodeSession> connect(const ClientOptions& options,
                                              std::shared_ptr<Keeper> keeper, Io* failed,
                                              std::string* error);
  ~NodeSession() { end(); }

  const ClientOptions& options() const { return options_; }
  std::atomic<bool> hands_over{false};    // Its puts and look-ups tell the node so.
  std::atomic<bool> by_lru{false};        // Its puts tell the node so.
  std::atomic<uint32_t> block_tokens{0};  // Its matches say that a key stands for so many.
  bool handshake_done() const { return incarnation_.load() > 0; }
  bool master() const { return master_.load(); }
  uint16_t wire_version() const { return wire_version_.load(); }  // of the last handshake
  uint64_t epoch() const;
  Address address() const;  // where it is connected, or was last
  bool fail_over();         // It leaves this master for the next; false if there is no other.
  bool shares_memory() const { return shares_memory_.load(); }  // in this incarnation
  std::string reason() const;  // why no memory is shared, or the handshake failed; else empty
  bool refused() const;        // The node has refused every handshake so far.
  bool silent() const;         // for longer than a match may take
  bool answers() const;        // as far as is known
  bool late() const;           // It has missed a deadline, but its circuit is not open yet.
  bool nobody_there() const;   // Nobody listens at its address any more.
  std::string last_error() const;
  // Bounds a call that has no deadline of its own.
  Patience default_wait(Nanos timeout = 0) const {
    return {monotonic_now() + (timeout > 0 ? timeout : options_.timeout), &ending_};
  }
  // Bounds a step of the keeper, which may have to make the first handshake.
  Patience keeper_wait() const {
    return default_wait(
        std::max(options_.timeout, handshake_done() ? timing.reconnect : timing.connect));
  }
  // Bounds a release or an abort: a node that is silent already is not waited for again.
  Patience cleanup_wait() const;

  // Sends one request and reads its reply. With `retry` it is sent again if the connection is lost.
  // `took` gets the round trip's time, without that of connecting.
  template <class Message, class Answer>
  Io ask(const Message& message, Answer* answer, const Patience& wait, bool retry,
         uint64_t* incarnation = nullptr, Nanos* took = nullptr);

  void send_release(uint64_t lease, uint64_t incarnation);  // It stays owed if it cannot be sent.
  void owe_release(uint64_t lease, uint64_t incarnation);
  void owe_abort(const Id& attempt, uint64_t incarnation);

  uint64_t incarnation() const { return incarnation_.load(); }
  uint64_t pool_bytes() const { return pool_bytes_.load(); }
  uint64_t view_bytes_max() const { return view_bytes_max_.load(); }
  // These two return null if that incarnation is over, or uses another path.
  std::shared_ptr<Mapping> mapping(uint64_t incarnation) const;
  std::shared_ptr<Window> window(uint64_t incarnation) const;
  std::shared_ptr<Rails> rails() const;  // It is null unless the node has several paths.
  std::vector<PathReport> paths() const;
  void wake_keeper() { keeper_->wake(this); }
  // This mapping and those of later incarnations are pinned for the GPU.
  void use_gpu(const Device& device);
  const Device* gpu() const { return gpu_.load(); }
  uint32_t version() const { return version_.load(); }
  void saw_version(uint32_t version, uint64_t incarnation);

  void leave(bool views_open);  // Gives up every grant and copying lease; views stay.
  void end();                   // Several threads may call it at once.

 private:
  friend class Exchange;
  struct Connection {
    std::unique_ptr<Link> link;
    uint64_t incarnation = 0;
    std::shared_ptr<Rails> rails{};
    explicit operator bool() const { return link != nullptr; }
  };
  struct Debt {
    Id attempt;          // to abort
    uint64_t lease = 0;  // to release, if not zero
    uint64_t incarnation = 0;
  };
  struct Handshake {
    std::unique_ptr<Link> control;
    Address address;  // of the data connections
    bool shares_memory = false;
    std::string reason;  // why not
    std::shared_ptr<Window> window;
  };
  NodeSession(const ClientOptions& options, std::shared_ptr<Keeper> keeper)
      : options_(options), keeper_(std::move(keeper)) {}
  Link::Wanted wanted(const Address& address, bool wants_memory) const;
  std::unique_ptr<Link> open_control(Link::Wanted wanted, const Patience& wait, Io* failed,
                                     std::string* error, wire::Why* why) const;
  Handshake handshake(const Patience& wait, Io* failed, std::string* error);
  Handshake handshake_at(const Address& address, const Patience& wait, Io* failed,
                         std::string* error);
  bool install(Handshake opened, std::string* error);
  bool ensure_session(const Patience& wait, Io* failed);
  Link::Wanted data_connection(const Address& address, const Id& session, uint64_t epoch) const;
  Connection open_connection(const Patience& wait, Io* failed, wire::Why* why,
                             std::optional<size_t> rail);
  Connection take_idle(bool check, std::optional<size_t> rail);  // REQUIRES: mutex_
  Connection take(const Patience& wait, Io* failed, bool check, std::optional<size_t> rail);
  std::unique_ptr<Link> give(Connection connection, bool reusable);  // It returns one that is not.
  void retire_mapping();                                             // REQUIRES: mutex_
  void suspect(Nanos since);                                         // REQUIRES: mutex_
  void send_releases(Link& control) const;                           // REQUIRES: mutex_
  // The keeper's round, and its steps.
  Keeper::State upkeep();
  bool probe();
  void unmap_retired();
  bool pay_debts(const Patience& wait);
  bool populate();
  // In node_session_rails.cc.
  static Nanos stall_within(const Patience& wait);
  Home home() const;
  Io open_window(Handshake* opened, const Patience& wait, std::string* error) const;
  void tend_window();
  std::shared_ptr<Rails> rails_of(Handshake& opened) const;
  std::vector<Address> known_paths() const;
  static std::unique_ptr<Link> open_on(Rails& rails, size_t rail, Link::Wanted wanted,
                                       const Patience& wait, Io* failed, std::string* error,
                                       wire::Why* why);
  void probe_rails();
  void leave_failed_rails();
  void move_control();

  const ClientOptions options_;
  const std::shared_ptr<Keeper> keeper_;
  std::atomic<bool> shares_memory_{false};
  std::atomic<bool> ever_shared_{false};
  std::atomic<bool> master_{false};
  std::atomic<uint16_t> wire_version_{0};
  std::atomic<bool> ending_{false};
  std::atomic<bool> several_{false};                  // There are other masters.
  std::atomic<uint64_t> turn_{random_id().low >> 1};  // which of them is tried first
  std::atomic<uint64_t> path_turn_{0};                // the same for the paths of a node
  std::atomic<uint64_t> incarnation_{0};
  std::atomic<uint64_t> pool_bytes_{UINT64_MAX};  // until the handshake
  std::atomic<uint64_t> view_bytes_max_{0};
  std::atomic<uint32_t> version_{0};
  std::atomic<const Device*> gpu_{nullptr};

  std::once_flag ended_;
  mutable std::mutex mutex_;
  // Guarded by mutex_.
  std::unique_ptr<Link> control_;
  bool connecting_ = false;  // One thread is in the handshake.
  bool refused_ = false;     // The last handshake was refused.
  unsigned failures_ = 0;    // in a row
  Nanos next_try_ = 0;
  Nanos silent_since_ = 0;  // It is zero while the node answers.
  Nanos circuit_opens_at_ = 0;
  bool probed_ = false;  // in this silence
  Id session_;
  uint64_t epoch_ = 0;
  Address address_;
  std::shared_ptr<Mapping> mapping_;
  std::shared_ptr<Window> window_;
  std::shared_ptr<Rails> rails_;
  std::vector<std::shared_ptr<Mapping>> retired_;  // of nodes that are dead
  Nanos retired_at_ = 0;
  bool warned_of_socket_ = false;  // in this incarnation
  std::vector<std::unique_ptr<Link>> idle_;
  std::vector<std::unique_ptr<Link>> stranded_;   // They were idle on a rail that has failed.
  std::vector<std::unique_ptr<Link>> claimants_;  // The node may have made one the control one.
  unsigned num_out_ = 0;
  std::vector<Debt> debts_;
  std::string last_error_;
  std::string reason_;
  std::condition_variable given_;  // A connection came back, or a handshake ended.
};

// Requests and their replies on one pooled connection. After the first failure every step does
// nothing. The connection goes back to the pool only if all steps succeeded.
// Threads: one.
class Exchange {
 public:
  // `check` passes over connections that the node has closed; who retries need not pay for that.
  // `rail` is taken if it is up.
  Exchange(NodeSession& session, const Patience& patience, bool check = true,
           std::optional<size_t> rail = std::nullopt)
      : wait(patience), session_(session), connection_(session.take(wait, &io_, check, rail)) {
    if (connection_.rails != nullptr) began_ = monotonic_now();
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
      send(message, payload...);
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

  Patience wait;  // It bounds the steps from now on.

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
Io NodeSession::ask(const Message& message, Answer* answer, const Patience& wait, bool retry,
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
