// What a server serves, for all its loops and connections know of it: messages in, answers out.
// Payloads are described, not moved: where the bytes that follow a request shall go, and where
// those that follow a reply come from.
#pragma once

#include <cstdint>
#include <functional>
#include <memory>
#include <optional>
#include <span>
#include <string>
#include <vector>

#include "wire/wire_messages.h"

namespace kvstore {

struct Reply {
  wire::Type type{};
  std::vector<uint8_t> body;
  std::vector<uint8_t> wire2;         // A connection of wire 2 appends it to the body.
  std::vector<uint8_t> wire3;         // One of wire 3 appends this too.
  std::vector<uint8_t> wire4, wire5;  // And so on.
  void append_fields(uint16_t version) {
    if (version >= 2) body.insert(body.end(), wire2.begin(), wire2.end());
    if (version >= 3) body.insert(body.end(), wire3.begin(), wire3.end());
    if (version >= 4) body.insert(body.end(), wire4.begin(), wire4.end());
    if (version >= 5) body.insert(body.end(), wire5.begin(), wire5.end());
  }
  std::vector<std::span<const uint8_t>> payload;
  std::function<void()> sent;  // called once the payload has left, or never will
  // Called if the client ends the connection before it sends anything else: perhaps nobody has heard this.
  // A client ends no connection on which the last it heard was such an answer.
  std::function<void()> unheard;
  // `sent` waits until the client has confirmed the reply by a Ping, or its connection has ended.
  bool lent = false;
  // The payload of a lent reply lies in this file, which is mapped there. It is sent without a copy.
  int file = -1;
  const uint8_t* mapped = nullptr;
  bool none = false;    // the request has no reply
  bool closes = false;  // a refusal: the connection ends behind it
};

template <class Message>
Reply reply_with(const Message& message) {
  Reply reply;
  reply.type = Message::kType;
  reply.body = wire::encode(message);
  reply.wire2 = wire::encode_wire2(message);
  reply.wire3 = wire::encode_wire3(message);
  reply.wire4 = wire::encode_wire4(message);
  reply.wire5 = wire::encode_wire5(message);
  return reply;
}

struct Outcome;

// Where a request's payload goes: piece after piece, each with the part of a block it belongs to,
// whose checksum is taken while it is in the cache.
struct Sink {
  struct Piece {
    std::span<uint8_t> memory;
    std::optional<uint32_t>* checksum;  // of the part, set when its last piece is full
    bool ends_part;
  };
  std::vector<Piece> pieces;
  std::function<Outcome()> full;  // all of it has come
  std::function<void()> broken;   // it never will
};

// Fills a sink as its bytes come, and takes the checksums.
class SinkCursor {
 public:
  explicit SinkCursor(Sink& sink) : sink_(sink) {}
  bool full() const { return piece_ == sink_.pieces.size(); }
  // Where the next bytes go: this piece's rest, and then sink.pieces[next_piece()...].
  std::span<uint8_t> here() const { return sink_.pieces[piece_].memory.subspan(used_); }
  size_t next_piece() const { return piece_ + 1; }
  void advance(uint64_t bytes);  // so many have come, there and in what follows

 private:
  Sink& sink_;
  size_t piece_ = 0;
  uint64_t used_ = 0;
  uint32_t checksum_ = 0;
};

struct Outcome {
  std::optional<Reply> reply;
  std::optional<Sink> sink;                     // first the payload
  std::function<std::optional<Reply>()> again;  // no reply yet: ask again, until one comes
  bool slow = false;                            // `again` takes long: on another thread, once
};

// One client's standing here. Threads: any; the requests of one connection come one by one.
class Service {
 public:
  virtual ~Service() = default;
  virtual Outcome serve(const wire::FrameHeader& header, std::span<const uint8_t> body,
                        Nanos now) = 0;
  // Completes what the client hears at first; returns the descriptors that go with it.
  virtual std::vector<int> welcome(wire::Welcome* welcome) const = 0;
  // The client cannot be reached: what it would only have copied is given back.
  virtual void lost() = 0;
  // Ends, if nothing is left that only the client could give back; else false.
  virtual bool end_if_idle() = 0;
  virtual void end() = 0;
};

// For a client of the namespace with this digest. Throws length_error, with why, to refuse it.
using OpenService = std::function<std::unique_ptr<Service>(
    const std::string& digest, const wire::Hello& hello, bool maps_memory)>;

Reply refuse(wire::Why why, const std::string& message);

}  // namespace kvstore
