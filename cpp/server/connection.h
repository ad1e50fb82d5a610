// One connection of a server: a state machine over what its socket has. It never waits.
//
// Life: hello → challenge → proof → welcome, then requests, one at a time, each of them
//   header → body → payload (into slots) → reply (from slots).
// It ends when the token that it has proved is rotated out or revoked.
// Threads: one, its loop's.
// Owns: its socket, and what its request under way has begun; that ends with it.
#pragma once

#include <array>
#include <functional>
#include <memory>
#include <optional>
#include <string>
#include <utility>
#include <vector>

#include "server/credentials.h"
#include "server/latency.h"
#include "server/peers.h"
#include "server/service.h"
#include "wire/sockets.h"
#include "wire/wire.h"

namespace kvstore {

struct ServerCounters {
  std::atomic<uint64_t> accepted{0}, refused{0}, requests{0}, bytes_in{0}, bytes_out{0};
  std::atomic<uint64_t> stalled{0};  // connections ended since they did not move
  Latencies latencies;
};

// What its connections need of a server.
struct ServerParts {
  explicit ServerParts(Peers& clients) : peers(clients) {}
  Credentials credentials;
  std::string socket_path;
  uint64_t epoch = 0;
  uint32_t connections_of_a_peer = 0;
  Nanos hello = 0;  // until both sides are known
  Nanos stall = 0;  // without progress, in the middle of a message
  Peers& peers;
  ServerCounters counters;
  std::deque<PathCounters> paths;  // of a node with several; the list is constant once it serves
  std::deque<PathCounters> nics;   // the same for RDMA
  std::function<void(const std::string& level, const std::string& event,
                     std::vector<std::pair<std::string, std::string>> fields)>
      log_event;
  // Runs `work` elsewhere; its reply comes back by Connection::answer.
  std::function<void(uint64_t connection, std::function<std::optional<Reply>()> work)> run_slowly;
  // Tells when the peer's process is dead; and that connections of a peer are to be closed.
  std::function<void(const std::shared_ptr<Peer>&)> watch;
  std::function<void()> sweep;
};

// A reply on its way.
struct Sending {
  std::array<uint8_t, wire::kHeaderBytes> header;
  Reply reply;
  std::vector<int> descriptors;  // passed beside the first byte
  size_t head = 0;               // of header and body, sent
  size_t piece = 0;              // of the payload
  size_t used = 0;               // of that piece
};

class Connection {
 public:
  Connection(uint64_t id, Descriptor socket, ServerParts& parts, Nanos now);
  ~Connection();
  Connection(const Connection&) = delete;
  Connection& operator=(const Connection&) = delete;

  int fd() const { return socket_.fd(); }
  // Each does what can be done without waiting; false: the connection is over.
  bool advance(Nanos now);
  bool answer(Reply reply, Nanos now);  // of slow work
  bool tick(Nanos now);                 // deadlines, and requests that wait for room

  enum class Wants : uint8_t { kInput, kOutput, kNeither };
  Wants wants() const;
  bool parked() const { return again_ != nullptr; }
  bool unfinished() const { return unfinished_; }  // it is another's turn: advance() it again
  bool idle() const;                               // between two messages
  bool over() const {
    return peer_ != nullptr && (peer_->over.load() || peer_->trails.severed(id_));
  }
  void stop_after_reply(Nanos now);  // waits no more for room, and takes no more requests

 private:
  enum class Stage : uint8_t { kHello, kProof, kReady };
  enum class Step : uint8_t { kOn, kWait, kOver };
  Step flush(uint64_t* turn);
  Moved send_next();
  Step fill(uint64_t* turn);
  Step take_message(Nanos now, uint64_t* turn);
  Step receive(uint64_t* turn);
  std::span<const uint8_t> waiting() const { return std::span(input_).subspan(used_); }
  void use(size_t bytes);
  void handle(const wire::FrameHeader& header, std::span<const uint8_t> body, Nanos now);
  void handle_hello(std::span<const uint8_t> body);
  Reply challenge();
  void handle_proof(std::span<const uint8_t> body);
  void welcome(PeerProcess process, bool maps_memory);
  void handle_request(const wire::FrameHeader& header, std::span<const uint8_t> body, Nanos now);
  void take(Outcome outcome, uint64_t payload_bytes, Nanos now);
  void send(Reply reply);
  bool token_expired(Nanos now);
  void log_unfinished_handshake();
  LogFields named(const std::string& why) const;  // for a line of the log
  void refuse_as(wire::Why why, const std::string& message);
  void expect_progress(Nanos now, uint64_t bytes);
  void has_moved();
  void at_rest();
  // In connection_paths.cc.
  void count_in(uint64_t bytes);
  void count_out(uint64_t bytes);
  void handle_ping(const wire::Ping& ping);
  void note_path(PathCounters& path, bool failed);
  void end_loans(uint64_t heard);
  Outcome handle_sever(const wire::Sever& message);
  void note_served();
  void keep_reply(const Reply& reply);

  const uint64_t id_;
  Descriptor socket_;
  ServerParts& parts_;
  const std::string from_;  // the peer's address
  std::vector<std::string>
      secrets_;                    // of the challenge; from the proof on, the one that was proved
  std::string revoked_secret_;     // until the proof
  uint64_t credentials_seen_ = 0;  // their changes when `secrets_` was last compared
  Nanos expired_at_ = kNever;
  bool ended_here_ = false;  // This server has refused it, or has found it stalled.
  Stage stage_ = Stage::kHello;
  Nanos deadline_;        // of the message under way, or of the hello
  Nanos still_ = kNever;  // and until when something must have moved
  Nanos now_ = 0;         // of this advance()
  bool stopping_ = false;
  bool control_ = false;
  uint16_t version_ = 1;  // of the wire, from the hello on
  wire::Hello hello_;
  wire::Challenge challenge_;
  std::shared_ptr<Peer> peer_;
  // With one address it may too, over another of the client's NICs. Such a client begins with a ping.
  bool may_fail_over_ = !parts_.paths.empty();
  PathCounters* path_ = nullptr;  // once its client has named it
  wire::Severed last_{0, 0, {}};  // what a client hears who severs it

  bool unfinished_ = false;
  std::vector<uint8_t> input_;  // come
  size_t used_ = 0;             // of it, from the front
  std::optional<wire::FrameHeader> header_;
  // Of the request under way.
  uint64_t request_ = 0;
  wire::Type request_type_{};
  Nanos request_at_ = 0;  // It is zero during the handshake.
  wire::TraceId trace_{};
  std::optional<Sink> sink_;
  std::optional<SinkCursor> cursor_;
  std::function<std::optional<Reply>()> again_;
  bool slow_ = false;
  // A Fetch holds this while it reads into slots on another thread, and ends what is put there.
  std::weak_ptr<std::shared_ptr<void>> fetching_;
  std::optional<Sending> sending_;
  std::function<void()> unheard_;  // of the last reply
  struct Loan {                    // of a reply that has left, and is not confirmed
    uint64_t request;
    Nanos deadline;
    std::function<void()> end;
  };
  std::vector<Loan> loans_;
};

}  // namespace kvstore
