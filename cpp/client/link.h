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

namespace kvstore {

// A text of the node's, as a person may be shown it: other bytes are question marks.
std::string shown(std::string text);

class Link {
 public:
  struct Wanted {
    Address address;
    Token token;
    wire::Hello hello;        // but for its nonce
    uint64_t only_epoch = 0;  // another node answers there: kLost; zero: any
  };
  // For nodes and tools, which put and get nothing.
  static Wanted without_namespace(const Address& address, const Token& token);
  // Null, with `failed` and why.
  static std::unique_ptr<Link> open(const Wanted& wanted, const Patience& patience, Io* failed,
                                    std::string* error, wire::Why* why = nullptr);

  const wire::Welcome& welcome() const { return welcome_; }
  uint16_t version() const { return version_; }  // of the wire
  std::string own_ip() const { return local_ip(socket_.fd()); }
  std::vector<Descriptor>& descriptors() { return descriptors_; }  // passed with the welcome
  bool idle_and_alive() const { return kvstore::idle_and_alive(socket_.fd()); }
  const std::string& refusal() const { return refusal_; }
  // When something came or went last, if what was next has not before the caller's patience was
  // over; else zero.
  Nanos silent_since() const { return unanswered_ ? moved_at_ : 0; }

  // ---- one exchange: say, and hear
  template <class Message>
  Io say(const Message& message, const Patience& patience, uint64_t payload_bytes = 0) {
    return send(Message::kType, wire::encode(message, version_), payload_bytes, patience);
  }
  template <class Message>  // This one sends a short payload in the same system call.
  Io say(const Message& message, const Patience& patience, std::span<const uint8_t> payload) {
    return send(Message::kType, wire::encode(message, version_), payload.size(), patience, payload);
  }
  Io send_payload(std::span<iovec> pieces, const Patience& patience);
  // The reply but for its payload.
  template <class Answer>
  Io hear(Answer* answer, const Patience& patience) {
    const Io io = receive(Answer::kType, patience);
    if (io != Io::kDone) return io;
    auto decoded = wire::decode<Answer>(body_, version_);
    if (!decoded) return Io::kLost;
    *answer = std::move(*decoded);
    return Io::kDone;
  }
  uint64_t payload_bytes() const { return header_.payload_bytes; }  // that follow what was heard
  Io receive_payload(std::span<iovec> pieces, const Patience& patience);

  template <class Message, class Answer>
  Io ask(const Message& message, Answer* answer, const Patience& patience) {
    const Io io = say(message, patience);
    return io == Io::kDone ? hear(answer, patience) : io;
  }

 private:
  explicit Link(Descriptor socket) : socket_(std::move(socket)) {}
  Io greet(const Wanted& wanted, const Patience& patience);
  Io send(wire::Type type, const std::vector<uint8_t>& body, uint64_t payload_bytes,
          const Patience& patience, std::span<const uint8_t> payload = {});
  Io receive(wire::Type expected, const Patience& patience);
  Io look_ahead(size_t bytes, const Patience& patience);
  Io noted(Io io);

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
};

}  // namespace kvstore
