// Connection is the non-blocking state machine for one client socket of a server.
//
// In the handshake, the client and the server prove to each other that they know the secret token:
//   1. The client sends Hello.
//   2. The server sends Challenge, with a nonce and its own proof.
//   3. The client sends Proof.
//   4. The server sends Welcome.
//
// After the handshake, the client sends one request at a time. A request has a header, a body and
// an optional payload of block data. Payloads move directly between the socket and the node's
// memory pool.
//
// The server closes a connection when the client's token is no longer valid.
//
// A Connection may be used only on its event loop's thread. Its destructor closes the socket, and
// frees whatever the current request holds.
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
  std::atomic<uint64_t> stalled{0};  // `stalled` counts connections closed for making no progress.
  Latencies latencies;
};

// ServerParts holds the settings, state and callbacks that a server shares with its connections.
struct ServerParts {
  explicit ServerParts(Peers& clients) : peers(clients) {}
  Credentials credentials;
  std::string socket_path;
  uint64_t epoch = 0;
  uint32_t connections_of_a_peer = 0;
  Nanos hello = 0;  // The handshake must finish within this timeout.
  // `stall` is the longest pause allowed in the middle of a message. A longer pause closes the
  // connection.
  Nanos stall = 0;
  Peers& peers;
  ServerCounters counters;
  // `paths` has traffic counters for each of the node's network addresses. It is empty on a node
  // with only one address. The list is fixed once serving starts.
  std::deque<PathCounters> paths;
  std::deque<PathCounters> nics;  // `nics` has traffic counters for each RDMA NIC.
  std::function<void(const std::string& level, const std::string& event,
                     std::vector<std::pair<std::string, std::string>> fields)>
      log_event;
  // Runs `work` on a worker thread, and delivers its result through answer() or park().
  std::function<void(uint64_t connection, Again work)> run_slowly;
  // This callback watches a client's process, and ends the session when that process dies.
  std::function<void(const std::shared_ptr<Peer>&)> watch;
  // This callback makes all event loops close their obsolete connections. A connection is obsolete
  // once its session has ended or its client has abandoned it.
  std::function<void()> sweep;
};

// This struct tracks the progress of a reply that is being written to the socket.
struct Sending {
  std::array<uint8_t, wire::kHeaderBytes> header;
  Reply reply;
  std::vector<int> descriptors;  // These file descriptors are passed with the reply's first byte.
  size_t head = 0;               // `head` counts the header and body bytes sent so far.
  size_t piece = 0;              // `piece` is the index of the payload piece being sent.
  size_t used = 0;               // `used` counts the bytes sent from the current payload buffer.
};

class Connection {
 public:
  Connection(uint64_t id, Descriptor socket, ServerParts& parts, Nanos now);
  ~Connection();
  Connection(const Connection&) = delete;
  Connection& operator=(const Connection&) = delete;

  int fd() const { return socket_.fd(); }
  // The next four methods never block. They return false if the connection must be closed.
  bool advance(Nanos now);
  bool answer(Reply reply, Nanos now);  // Sends the reply that a worker thread has produced.
  bool park(Again again, Nanos now);    // Takes over a request that a worker thread left waiting.
  bool tick(Nanos now);                 // Checks the deadlines, and retries a waiting request.

  enum class Wants : uint8_t { kInput, kOutput, kNeither };
  Wants wants() const;
  bool parked() const { return again_ != nullptr; }
  // Returns true if advance() yielded to other connections, and must be called again.
  bool unfinished() const { return unfinished_; }
  bool idle() const;  // Returns true if no request or reply is in progress.
  bool over() const {
    return peer_ != nullptr && (peer_->over.load() || peer_->trails.severed(id_));
  }
  // Stops accepting requests. If the current request is waiting, for example for free space, it is
  // refused.
  void stop_after_reply(Nanos now);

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
  // Returns the log fields that identify this connection, plus the reason `why`.
  LogFields named(const std::string& why) const;
  void refuse_as(wire::Why why, const std::string& message);
  void expect_progress(Nanos now, uint64_t bytes);
  void extend_stall_deadline();
  void clear_deadlines();
  // Most of the methods below serve network failover, and are defined in connection_paths.cc.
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
  const std::string from_;  // from_ is the peer's address.
  // During the handshake, secrets_ holds all valid tokens. Afterwards it holds only the token with
  // which the client authenticated.
  std::vector<std::string> secrets_;
  // revoked_secret_ is the tenant's most recently revoked token. A client that still uses it gets a
  // clear "token revoked" error.
  std::string revoked_secret_;
  // credentials_seen_ is the last value read from Credentials::changes(). When that counter moves,
  // the client's token must be checked again.
  uint64_t credentials_seen_ = 0;
  Nanos expired_at_ = kNever;
  // closed_by_server_ is true if the server ended the connection because of a refusal or a timeout.
  bool closed_by_server_ = false;
  Stage stage_ = Stage::kHello;
  Nanos deadline_;  // The handshake or the current message must be complete by this time.
  // stall_deadline_ is the deadline for sending or receiving the next byte of the current message.
  Nanos stall_deadline_ = kNever;
  Nanos now_ = 0;  // now_ is the time at which the current advance() began.
  bool stopping_ = false;
  bool control_ = false;
  uint16_t version_ = 1;  // version_ is the wire version negotiated in the handshake.
  wire::Hello hello_;
  wire::Challenge challenge_;
  std::shared_ptr<Peer> peer_;
  // This flag is true if the client might retry a request over another network path. It is set if
  // the node has several addresses or the client has sent a Ping.
  bool may_fail_over_ = !parts_.paths.empty();
  // path_ counts the traffic on this connection's network path. It is null until a Ping from the
  // client identifies the path.
  PathCounters* path_ = nullptr;
  // last_ records the last request served. After a failover, the client uses it to learn whether
  // its request took effect.
  wire::Severed last_{0, 0, {}};

  bool unfinished_ = false;
  std::vector<uint8_t> input_;
  size_t used_ = 0;  // used_ is the offset of the first unread byte in input_.
  std::optional<wire::FrameHeader> header_;
  // The fields below describe the request in progress.
  uint64_t request_ = 0;
  wire::Type request_type_{};
  Nanos request_at_ = 0;  // request_at_ is when the request arrived, or zero during the handshake.
  wire::TraceId trace_{};
  std::optional<Sink> sink_;
  std::optional<SinkCursor> cursor_;
  Again again_;
  bool slow_ = false;
  // This pointer is valid while a worker thread is copying a put's data by RDMA. The destructor
  // uses it to postpone cleanup until that copy is done.
  std::weak_ptr<std::shared_ptr<void>> fetching_;
  std::optional<Sending> sending_;
  // This callback releases the leases that our last reply granted. It is called if the client may
  // not have received that reply.
  std::function<void()> unheard_;
  // A Loan keeps the blocks of a zero-copy reply unchanged until the client confirms that it has
  // received them.
  struct Loan {
    uint64_t request;
    Nanos deadline;
    std::function<void()> end;
  };
  std::vector<Loan> loans_;
};

}  // namespace kvstore
