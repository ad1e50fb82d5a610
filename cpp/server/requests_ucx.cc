// This file handles the requests of UCX clients. All data moves by remote reads. For a get, the
// client reads the node's memory. For a put, the node reads the client's memory.
#include <algorithm>
#include <mutex>
#include <utility>

#include "server/exposure.h"
#include "server/replies.h"
#include "values/timing.h"
#include "wire/ucx.h"
#include "wire/ucx_library.h"

namespace kvstore {
namespace {

// At most kProbesMax clients may test their RDMA connection at once. Otherwise the tests could
// occupy all worker threads, and stall puts and SSD reads.
constexpr unsigned kProbesMax = 8;

}  // namespace

// A Reader remembers one client's UCX address, and reads from that client's memory.
class Reader {
 public:
  explicit Reader(std::shared_ptr<Exposure> node) : node_(std::move(node)) {}

  std::optional<wire::Reached> reach(const wire::Reach& message, uint16_t version) {
    auto reached = node_->reach(message.by_nic, version >= 4);
    const std::lock_guard lock(mutex_);
    if (client_.empty()) client_ = message.address;
    return reached;
  }
  // Returns the client's UCX address, or an empty string if the client has not sent it yet.
  std::string client() const {
    const std::lock_guard lock(mutex_);
    return client_;
  }
  Status probe(const wire::Fetch& message) const {
    std::array<uint8_t, 8> some;
    const Sink::Piece piece{some, nullptr, false};
    Status status = Status::kOutOfSpace;
    if (node_->num_probes.fetch_add(1) < kProbesMax)
      status = fill({&piece, 1}, message, timing.network.rdma_node_probe) == Io::kDone
                   ? Status::kOk
                   : Status::kUnavailable;
    node_->num_probes.fetch_sub(1);
    return status;
  }
  // Reads the client's memory over UCX into the buffers in `pieces`.
  Io fill(std::span<const Sink::Piece> pieces, const wire::Fetch& message, Nanos most) const {
    const std::string client = this->client();
    const std::shared_ptr<Fabric> fabric = node_->fabric(message.nic);
    if (client.empty() || fabric == nullptr) return Io::kLost;
    std::vector<Fabric::Copy> copies;
    uint64_t source = message.source;
    for (const Sink::Piece& piece : pieces) {
      copies.push_back({piece.memory.data(), source, piece.memory.size(), &message.key});
      source += piece.memory.size();
    }
    return fabric->read(message.address.empty() ? client : message.address, copies,
                        {monotonic_now() + std::clamp<Nanos>(message.wait_ns, 0, most)});
  }

 private:
  const std::shared_ptr<Exposure> node_;
  mutable std::mutex mutex_;
  std::string client_;  // mutex_ guards this field.
};

std::shared_ptr<Reader> make_reader(std::shared_ptr<Exposure> node) {
  return std::make_shared<Reader>(std::move(node));
}

bool reads_pool_directly(const RequestContext& context) {
  return context.maps_memory || (context.reader != nullptr && !context.reader->client().empty());
}

Outcome serve_reach(const RequestContext& context, const wire::Reach& message,
                    const Arrival& arrival) {
  const auto without_ucx = [](std::string why) {
    wire::Reached none;
    none.why = std::move(why);
    return reply_with(none);
  };
  if (context.reader == nullptr) return answer(without_ucx("it was started without --ucx"));
  if (const std::string ours = ucx_settings(kUcxMustAgree);
      !same_ucx_settings(message.settings, ours)) {
    return answer(without_ucx("UCX settings must be the same on both sides; the node has \"" +
                              ours + "\", the client \"" + message.settings + "\""));
  }
  Outcome outcome;
  outcome.again = [context, message, arrival, without_ucx]() -> std::optional<Reply> {
    if (const auto reached = context.reader->reach(message, arrival.version))
      return reply_with(*reached);
    if (monotonic_now() - arrival.now < timing.network.rdma_node_probe) return std::nullopt;
    return without_ucx("it is still registering its pool");
  };
  return outcome;
}

Outcome serve_fetch(const RequestContext& context, const wire::Fetch& message) {
  if (message.items.empty() && context.reader != nullptr) {
    return on_another_thread([context, message] {
      return answer_with(wire::Fetched{context.reader->probe(message), {}});
    });
  }
  Outcome begun = begin_write(context, message, std::nullopt);
  if (!begun.sink) return begun;
  auto sink = std::make_shared<Sink>(std::move(*begun.sink));
  return on_another_thread([context, message, sink] {
    if (context.reader == nullptr ||
        context.reader->fill(sink->pieces, message, timing.network.rdma_node_read) != Io::kDone) {
      sink->broken();
      return answer_with(wire::Fetched{Status::kUnavailable, {}});
    }
    wire::Fetched fetched;
    SinkCursor cursor(*sink);
    for (const Sink::Piece& piece : sink->pieces) {
      cursor.advance(piece.memory.size());
      if (piece.ends_part) fetched.checksums.push_back(**piece.checksum);
    }
    // full() finishes the write and returns a reply without checksums. A UCX client needs the
    // checksums, so send `fetched` instead.
    sink->full();
    return answer_with(fetched);
  });
}

}  // namespace kvstore
