// A client over UCX: it reads this node's memory by itself, and the node reads what it puts.
#include <algorithm>
#include <mutex>
#include <utility>

#include "server/replies.h"
#include "values/timing.h"
#include "wire/ucx.h"
#include "wire/ucx_library.h"

namespace kvstore {
namespace {

constexpr unsigned kProbesMax = 8;  // at once, since each takes a thread that puts and the SSD need

}  // namespace

// The node's memory, shown to whoever has proved the token. Threads: any.
class Exposure {
 public:
  struct Port {
    std::shared_ptr<Fabric> fabric;
    std::unique_ptr<Fabric::Region> region;
  };
  explicit Exposure(std::shared_ptr<Node> node) : node_(std::move(node)) {}

  // REQUIRES: nobody else uses this yet.
  bool open(const Fabrics& fabrics, std::string* error) {
    for (const auto& fabric :
         std::span(fabrics).first(std::min<size_t>(fabrics.size(), wire::kNicsMax))) {
      if (!lend(fabric, fabric->nic().empty() ? &general_ : &nics_.emplace_back(), error))
        return false;
    }
    return true;
  }
  std::atomic<unsigned> num_probes{0};
  const std::vector<Port>& nics() const { return nics_; }
  uint64_t blocks() const { return reinterpret_cast<uintptr_t>(node_->segment().data()); }

  // The port in which UCX chooses, for older clients and those without a NIC. It registers the pool
  // once more, so a node with NICs opens it for the first of them. Null, with why.
  const Port* general(std::string* error) {
    const std::lock_guard lock(mutex_);
    if (general_.region != nullptr) return &general_;
    const auto fabric = Fabric::open(error);
    return fabric != nullptr && lend(fabric, &general_, error) ? &general_ : nullptr;
  }

 private:
  bool lend(const std::shared_ptr<Fabric>& fabric, Port* port, std::string* error) const {
    const Segment& segment = node_->segment();
    *port = {fabric, fabric->lend({segment.data(), segment.bytes()}, error)};
    if (port->region != nullptr) return true;
    if (const uint64_t lockable = HostLimits().lockable_bytes(); lockable != UINT64_MAX) {
      *error += "; the limit on locked memory is " + mib_text(lockable) + " and each NIC locks " +
                mib_text(segment.bytes()) + ", so raise it (ulimit -l), or give CAP_IPC_LOCK";
    }
    return false;
  }

  const std::shared_ptr<Node> node_;  // It comes first: the regions end before its memory.
  std::vector<Port> nics_;
  std::mutex mutex_;
  Port general_;  // guarded by mutex_, and constant once it has a region
};

std::shared_ptr<Exposure> expose(std::shared_ptr<Node> node, std::string* error) {
  const Fabrics fabrics = Fabric::open_all(error);
  if (fabrics.empty()) return nullptr;
  node->settle(kNever);  // Else registering would populate the pool, and on this thread's socket.
  auto exposure = std::make_shared<Exposure>(std::move(node));
  return exposure->open(fabrics, error) ? exposure : nullptr;
}

Fabrics nics_of(const Exposure& exposure) {
  Fabrics fabrics;
  for (const Exposure::Port& port : exposure.nics()) fabrics.push_back(port.fabric);
  return fabrics;
}

// One client's side of it.
class Reader {
 public:
  explicit Reader(std::shared_ptr<Exposure> node) : node_(std::move(node)) {}

  wire::Reached reach(const wire::Reach& message) {
    wire::Reached reached;
    reached.blocks = node_->blocks();
    if (message.by_nic && !node_->nics().empty()) {
      for (const auto& [fabric, region] : node_->nics())
        reached.nics.push_back({fabric->nic(), fabric->address(), region->key()});
    } else if (const Exposure::Port* const port = node_->general(&reached.why)) {
      reached.address = port->fabric->address();
      reached.key = port->region->key();
    }
    const std::lock_guard lock(mutex_);
    if (client_.empty()) client_ = message.address;
    return reached;
  }
  std::string client() const {  // empty: it has not said how it is reached
    const std::lock_guard lock(mutex_);
    return client_;
  }
  Status probe(const wire::Fetch& message) const {
    std::array<uint8_t, 8> some;
    const Sink::Piece piece{some, nullptr, false};
    Status status = Status::kOutOfSpace;
    if (node_->num_probes.fetch_add(1) < kProbesMax)
      status = fill({&piece, 1}, message, timing.rdma_node_probe) == Io::kDone
                   ? Status::kOk
                   : Status::kUnavailable;
    node_->num_probes.fetch_sub(1);
    return status;
  }
  // Fills the pieces from the client's memory.
  Io fill(std::span<const Sink::Piece> pieces, const wire::Fetch& message, Nanos most) const {
    const std::string client = this->client();
    std::string error;
    if (client.empty()) return Io::kLost;
    const Exposure::Port* const port =
        message.nic < node_->nics().size() ? &node_->nics()[message.nic] : node_->general(&error);
    if (port == nullptr) return Io::kLost;
    std::vector<Fabric::Copy> copies;
    uint64_t source = message.source;
    for (const Sink::Piece& piece : pieces) {
      copies.push_back({piece.memory.data(), source, piece.memory.size()});
      source += piece.memory.size();
    }
    return port->fabric->read(message.address.empty() ? client : message.address, message.key,
                              copies,
                              {monotonic_now() + std::clamp<Nanos>(message.wait_ns, 0, most)});
  }

 private:
  const std::shared_ptr<Exposure> node_;
  mutable std::mutex mutex_;
  std::string client_;  // guarded by mutex_
};

std::shared_ptr<Reader> make_reader(std::shared_ptr<Exposure> node) {
  return std::make_shared<Reader>(std::move(node));
}

bool sees_slots(const RequestContext& context) {
  return context.maps_memory || (context.reader != nullptr && !context.reader->client().empty());
}

Outcome serve_reach(const RequestContext& context, const wire::Reach& message) {
  if (context.reader == nullptr) {
    wire::Reached none;
    none.why = "it was started without --ucx";
    return answer_with(none);
  }
  if (const std::string ours = ucx_settings(kUcxMustAgree); message.settings != ours) {
    wire::Reached none;
    none.why = "UCX must be told the same on both sides; the node has \"" + ours +
               "\", the client \"" + message.settings + "\"";
    return answer_with(none);
  }
  return on_another_thread(
      [context, message] { return answer_with(context.reader->reach(message)); });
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
        context.reader->fill(sink->pieces, message, timing.rdma_node_read) != Io::kDone) {
      sink->broken();
      return answer_with(wire::Fetched{Status::kUnavailable, {}});
    }
    wire::Fetched fetched;
    SinkCursor cursor(*sink);
    for (const Sink::Piece& piece : sink->pieces) {
      cursor.advance(piece.memory.size());
      if (piece.ends_part) fetched.checksums.push_back(**piece.checksum);
    }
    sink->full();  // its own answer has no checksums
    return answer_with(fetched);
  });
}

}  // namespace kvstore
