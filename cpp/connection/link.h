// Link is the client's end of one connection to a server. After the handshake, it carries one
// exchange of requests and replies at a time.
//
// Threads: only one thread may use a Link at a time.
// Ownership: a Link owns its socket, which is unusable after any result but kDone.
#pragma once

#include <array>
#include <memory>
#include <span>
#include <string>
#include <utility>
#include <vector>

#include "wire/resolver.h"
#include "wire/sockets.h"
#include "wire/token.h"
#include "wire/wire.h"
#include "wire/wire_messages.h"
#include "wire/wire_paths.h"

namespace kvstore {

// Makes text from a server safe to display, by replacing all but printable ASCII with '?'.
std::string shown(std::string text);

// A Failure explains why a connection or session could not be opened.
struct Failure {
  Io io = Io::kDone;
  bool nobody_listens = false;
  wire::Why why{};  // If the server refused the connection, this is its reason.
  // `peer` is the server's address. It is empty if the error text already names the server.
  std::string peer{};
  std::string detail{};
  std::string text() const { return peer.empty() ? detail : peer + ": " + detail; }
  bool is_refusal(wire::Why kind) const { return io == Io::kRefused && why == kind; }
};

class Link final : StallWatch {
 public:
  struct DialOptions {
    Address address;
    Token token;
    wire::Hello hello;  // Leave hello.nonce unset, because open() generates it.
    // `only_epoch` is the id of the server process that the caller expects. If another process
    // answers, open() fails with kRefused. Zero accepts any process.
    uint64_t only_epoch = 0;
    // `stall` limits how long the client waits to connect, and how long it waits for a TCP ACK.
    Nanos stall = 0;
    Via via{};
  };
  // Returns connection options for nodes and tools, which need no namespace of their own.
  static DialOptions without_namespace(const Address& address, const Token& token);
  // Connects and authenticates. Returns null and sets `failure` on error.
  static std::unique_ptr<Link> open(const DialOptions& wanted, const Deadline& wait,
                                    Failure* failure);

  const wire::Welcome& welcome() const { return welcome_; }
  uint16_t version() const { return version_; }  // Returns the negotiated wire version.
  std::string own_ip() const { return local_ip(socket_.fd()); }
  std::string own_nic() const { return nic_with(own_ip()); }
  bool is_on_this_host() const {
    return is_loopback(own_ip()) || own_ip() == peer_ip(socket_.fd());
  }
  std::string peer() const { return peer_name(socket_.fd()); }
  // Returns the file descriptors that the server passed with its Welcome message.
  std::vector<Descriptor>& descriptors() { return descriptors_; }
  bool idle_and_alive() const { return kvstore::idle_and_alive(socket_.fd()); }
  const std::string& refusal() const { return refusal_; }
  Nanos last_activity_at() const { return last_activity_at_; }
  // Returns the time of the connection's last activity, if a request timed out or was cancelled.
  // Otherwise the result is zero.
  Nanos silent_since() const { return unanswered_ ? last_activity_at_ : 0; }

  // ---- connections to a node with several network paths
  // Assigns this connection to a network path, and tells the node that the path works. `number`
  // says which of the node's addresses the path leads to.
  void take_path(size_t path, uint8_t number);
  size_t path() const { return path_; }
  // Makes sends and receives fail with kLost if no TCP acknowledgement arrives within the `stall`
  // timeout. Zero disables the check.
  void watch(Nanos stall) { stall_ = stall; }
  bool has_stalled() const { return has_stalled_; }
  // Checks whether an idle connection is broken. The check never blocks: one call sends a ping, and
  // a later call returns true if that ping got no TCP ACK.
  bool idle_and_stalled(Nanos stall);
  uint64_t said() const { return num_requests_sent_; }
  wire::Sever sever_message() const { return {welcome_.connection, last_answered_request_}; }
  // Confirms that the client has received every reply so far. The node can then free the resources
  // of those replies.
  // REQUIRES: the previous message has been sent completely, and the socket's buffer has room.
  void ping() { ping(last_answered_request_); }

  // ---- sending requests and receiving replies
  template <class Message>
  Io say(const Message& message, const Deadline& wait, uint64_t payload_bytes = 0) {
    return send(Message::kType, wire::encode(message, version_), payload_bytes, wait);
  }
  // This overload sends a short payload in the same system call as the message.
  template <class Message>
  Io say(const Message& message, const Deadline& wait, std::span<const uint8_t> payload) {
    return send(Message::kType, wire::encode(message, version_), payload.size(), wait, payload);
  }
  Io send_payload(std::span<iovec> pieces, const Deadline& wait);
  // Receives a reply. Any payload must then be read with receive_payload().
  template <class Answer>
  Io hear(Answer* answer, const Deadline& wait) {
    const Io io = receive(Answer::kType, wait);
    if (io != Io::kDone) return io;
    auto decoded = wire::decode<Answer>(body_, version_);
    if (!decoded) return Io::kLost;
    *answer = std::move(*decoded);
    return Io::kDone;
  }
  // Returns the size of the payload that follows the last reply.
  uint64_t payload_bytes() const { return header_.payload_bytes; }
  Io receive_payload(std::span<iovec> pieces, const Deadline& wait);

  template <class Message, class Answer>
  Io ask(const Message& message, Answer* answer, const Deadline& wait) {
    const Io io = say(message, wait);
    return io == Io::kDone ? hear(answer, wait) : io;
  }

 private:
  explicit Link(Descriptor socket) : socket_(std::move(socket)) {}
  Io greet(const DialOptions& wanted, const Deadline& wait);
  Io send(wire::Type type, const std::vector<uint8_t>& body, uint64_t payload_bytes,
          const Deadline& wait, std::span<const uint8_t> payload = {});
  Io receive(wire::Type expected, const Deadline& wait);
  Io look_ahead(size_t bytes, const Deadline& wait);
  void ping(uint64_t heard);
  Io noted(Io io);
  Deadline watched(const Deadline& wait, bool receives);
  bool stalled() override;

  Descriptor socket_;
  wire::Welcome welcome_;
  std::vector<Descriptor> descriptors_;
  uint16_t version_ = 1;
  bool takes_descriptors_ = false;
  bool unanswered_ = false;
  Nanos last_activity_at_ = monotonic_now();
  std::string refusal_;
  wire::Why why_ = wire::Why::kProtocol;
  uint64_t num_requests_sent_ = 0;  // num_requests_sent_ counts the requests sent.
  uint64_t last_answered_request_ =
      0;  // last_answered_request_ is the sequence number of the last request that was answered.
  uint32_t body_bytes_max_ = wire::kHelloBytesMax;
  wire::FrameHeader header_;
  std::vector<uint8_t> body_;
  // This read-ahead buffer lets one system call receive a short reply together with its header.
  std::array<uint8_t, 4096> buffer_;
  // ahead_ is the part of buffer_ that has been received but not consumed.
  std::span<uint8_t> ahead_;
  bool spin_paid_ = true;
  size_t path_ = 0;
  uint8_t path_number_ = wire::kNoPath;
  Nanos stall_ = 0;
  Nanos awaited_since_ = 0, stall_checked_at_ = 0;
  bool ready_ = false, may_ping_ = false, has_stalled_ = false;
};

}  // namespace kvstore
