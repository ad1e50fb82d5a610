// Service is the interface between a server's connections and the node or master behind them:
// requests go in, and replies come out. A Service moves no payload itself. It only says where a
// request's payload should be written, and where a reply's payload can be read.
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
  // `wireN` holds the encoded fields that were added in protocol version N. Older clients do not
  // receive them.
  std::vector<uint8_t> wire2;
  std::vector<uint8_t> wire3;
  std::vector<uint8_t> wire4, wire5, wire6;
  void append_fields(uint16_t version) {
    if (version >= 2) body.insert(body.end(), wire2.begin(), wire2.end());
    if (version >= 3) body.insert(body.end(), wire3.begin(), wire3.end());
    if (version >= 4) body.insert(body.end(), wire4.begin(), wire4.end());
    if (version >= 5) body.insert(body.end(), wire5.begin(), wire5.end());
    if (version >= 6) body.insert(body.end(), wire6.begin(), wire6.end());
  }
  std::vector<std::span<const uint8_t>> payload;
  std::function<void()> sent;  // This callback runs once the payload has been sent or abandoned.
  // This callback runs if the connection closes and the client may have missed this reply. Only a
  // later message proves receipt, so set the callback only if the client must send one, for example
  // to release a lease.
  std::function<void()> unheard;
  // If set, the payload's memory stays in use until the client confirms receipt with a Ping or
  // disconnects. The `sent` callback is delayed until then.
  bool lent = false;
  // For a zero-copy send, `file` is the descriptor of the file that contains the payload. `mapped`
  // is the address at which this process has mapped that file.
  int file = -1;
  const uint8_t* mapped = nullptr;
  bool none = false;    // If set, nothing is sent, because the request has no reply.
  bool closes = false;  // If set, the server closes the connection after sending this reply.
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
  reply.wire6 = wire::encode_wire6(message);
  return reply;
}

struct Outcome;

// A Sink lists the memory ranges that receive a request's payload. Each range is checksummed on
// arrival, while its bytes are still in the CPU cache.
struct Sink {
  struct Piece {
    std::span<uint8_t> memory;
    // Several consecutive buffers can share one checksum. The last of them has `ends_part` set, and
    // its `checksum` says where to store the result.
    std::optional<uint32_t>* checksum;
    bool ends_part;
  };
  std::vector<Piece> pieces;
  std::function<Outcome()> full;  // This callback runs when the whole payload has arrived.
  std::function<void()> broken;   // This callback runs if the payload will never be complete.
};

// SinkCursor tracks the write position in a Sink, and computes the checksums as bytes arrive.
class SinkCursor {
 public:
  explicit SinkCursor(Sink& sink) : sink_(sink) {}
  bool full() const { return piece_ == sink_.pieces.size(); }
  // Returns the unfilled end of the current buffer, where the next received bytes belong.
  std::span<uint8_t> here() const { return sink_.pieces[piece_].memory.subspan(used_); }
  size_t next_piece() const { return piece_ + 1; }
  // Moves the cursor past newly received bytes, and updates the checksums. The bytes may span
  // several buffers.
  void advance(uint64_t bytes);

 private:
  Sink& sink_;
  size_t piece_ = 0;
  uint64_t used_ = 0;
  uint32_t checksum_ = 0;
};

using Again = std::function<std::optional<Reply>()>;

struct Outcome {
  std::optional<Reply> reply;
  // If the request has a payload, `sink` says where to store it. The reply comes afterwards.
  std::optional<Sink> sink;
  // Set `again` if the reply is not ready yet. The connection then calls it repeatedly until it
  // returns a reply.
  Again again;
  // Set `slow` if the first call of `again` may block. That call then runs on a worker thread.
  bool slow = false;
};

// A Service handles the requests of one client session. It must be thread-safe: each connection
// sends one request at a time, but a session can have several connections.
class Service {
 public:
  virtual ~Service() = default;
  virtual Outcome serve(const wire::FrameHeader& header, std::span<const uint8_t> body,
                        Nanos now) = 0;
  // Fills in the handshake's Welcome message, and returns the file descriptors to pass with it.
  virtual std::vector<int> welcome(wire::Welcome* welcome) const = 0;
  // Releases the resources of the client's unfinished block transfers. Called when the session's
  // control connection is lost.
  virtual void lost() = 0;
  // Ends the session if it is idle, and returns whether it did. A session is idle if it holds
  // nothing that the client must release itself, such as a pin or an unfinished put.
  virtual bool end_if_idle() = 0;
  virtual void end() = 0;
};

// This callback creates the Service for a new client. `digest` identifies the client's namespace.
// The callback can refuse the client by throwing std::length_error with a reason.
using OpenService = std::function<std::unique_ptr<Service>(
    const std::string& digest, const wire::Hello& hello, bool maps_memory)>;

Reply refuse(wire::Why why, const std::string& message);

}  // namespace kvstore
