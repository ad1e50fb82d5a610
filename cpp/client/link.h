// One connection to a node, from the client's side: the hello, then one exchange at a time.
//
// Threads: one at a time.
// Owns: its socket. After anything but kDone the connection is of no more use.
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

// A text of the node's, as a person may be shown it: other bytes are question marks.
std::string shown(std::string text);

// Why a connection or a session could not be opened.
struct Failure {
  Io io = Io::kDone;
  bool nobody_listens = false;
  wire::Why why{};     // of a refusal
  std::string peer{};  // its address, unless the detail has it
  std::string detail{};
  std::string text() const { return peer.empty() ? detail : peer + ": " + detail; }
  bool is_refusal(wire::Why kind) const { return io == Io::kRefused && why == kind; }
};

class Link final : StallWatch {
 public:
  struct Wanted {
    Address address;
    Token token;
    wire::Hello hello;        // but for its nonce
    uint64_t only_epoch = 0;  // another node answers there: kLost; zero: any
    Nanos stall = 0;          // as in watch(); it also bounds the connecting
    Via via{};
  };
  // For nodes and tools, which put and get nothing.
  static Wanted without_namespace(const Address& address, const Token& token);
  // Returns null after a failure.
  static std::unique_ptr<Link> open(const Wanted& wanted, const Deadline& wait, Failure* failure);

  const wire::Welcome& welcome() const { return welcome_; }
  uint16_t version() const { return version_; }  // of the wire
  std::string own_ip() const { return local_ip(socket_.fd()); }
  std::string own_nic() const { return nic_with(own_ip()); }
  bool is_on_this_host() const {
    return is_loopback(own_ip()) || own_ip() == peer_ip(socket_.fd());
  }
  std::string peer() const { return peer_name(socket_.fd()); }
  std::vector<Descriptor>& descriptors() { return descriptors_; }  // passed with the welcome
  bool idle_and_alive() const { return kvstore::idle_and_alive(socket_.fd()); }
  const std::string& refusal() const { return refusal_; }
  // When something came or went last, if what was next has not before the caller's deadline was
  // over; else zero.
  Nanos silent_since() const { return unanswered_ ? moved_at_ : 0; }

  // ---- on one of several paths
  void take_path(size_t path, uint8_t number);  // It tells the node the path's number.
  size_t path() const { return path_; }
  // A step ends as kLost if the path acknowledges nothing for so long. Zero turns that off.
  void watch(Nanos stall) { stall_ = stall; }
  bool has_stalled() const { return has_stalled_; }
  bool idle_and_stalled(Nanos stall);  // It pings, and a later call tells the result.
  uint64_t said() const { return said_; }
  wire::Sever severing() const { return {welcome_.connection, heard_}; }
  // It confirms all replies that were heard, with their payloads.
  // REQUIRES: no message is half sent, and the socket's buffer has room.
  void ping() { ping(heard_); }

  // ---- one exchange: say, and hear
  template <class Message>
  Io say(const Message& message, const Deadline& wait, uint64_t payload_bytes = 0) {
    return send(Message::kType, wire::encode(message, version_), payload_bytes, wait);
  }
  template <class Message>  // This one sends a short payload in the same system call.
  Io say(const Message& message, const Deadline& wait, std::span<const uint8_t> payload) {
    return send(Message::kType, wire::encode(message, version_), payload.size(), wait, payload);
  }
  Io send_payload(std::span<iovec> pieces, const Deadline& wait);
  // The reply but for its payload.
  template <class Answer>
  Io hear(Answer* answer, const Deadline& wait) {
    const Io io = receive(Answer::kType, wait);
    if (io != Io::kDone) return io;
    auto decoded = wire::decode<Answer>(body_, version_);
    if (!decoded) return Io::kLost;
    *answer = std::move(*decoded);
    return Io::kDone;
  }
  uint64_t payload_bytes() const { return header_.payload_bytes; }  // that follow what was heard
  Io receive_payload(std::span<iovec> pieces, const Deadline& wait);

  template <class Message, class Answer>
  Io ask(const Message& message, Answer* answer, const Deadline& wait) {
    const Io io = say(message, wait);
    return io == Io::kDone ? hear(answer, wait) : io;
  }

 private:
  explicit Link(Descriptor socket) : socket_(std::move(socket)) {}
  Io greet(const Wanted& wanted, const Deadline& wait);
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
  Nanos moved_at_ = monotonic_now();
  std::string refusal_;
  wire::Why why_ = wire::Why::kProtocol;
  uint64_t said_ = 0;   // requests
  uint64_t heard_ = 0;  // replies
  uint32_t body_bytes_max_ = wire::kHelloBytesMax;
  wire::FrameHeader header_;
  std::vector<uint8_t> body_;
  std::array<uint8_t, 4096> buffer_;  // a short reply comes whole with its header
  std::span<uint8_t> ahead_;          // come, not yet used
  bool spin_paid_ = true;
  size_t path_ = 0;
  uint8_t path_number_ = wire::kNoPath;
  Nanos stall_ = 0;
  Nanos awaited_since_ = 0, looked_at_ = 0;
  bool ready_ = false, may_ping_ = false, has_stalled_ = false;
};

}  // namespace kvstore
