// A client over UCX: it reads this node's memory by itself, and the node reads what it puts.
#include <algorithm>
#include <mutex>
#include <utility>

#include "server/replies.h"
#include "wire/ucx.h"
#include "wire/ucx_library.h"

namespace kvstore {
namespace {

// Longer is nobody waited for: others want this thread.
constexpr Nanos kReadPatience = 2'000 * kMillisecond;

}  // namespace

// The node's memory, shown to whoever has proved the token.
class Exposure {
 public:
  Exposure(std::shared_ptr<Node> node, std::shared_ptr<Fabric> fabric,
           std::unique_ptr<Fabric::Region> region)
      : node_(std::move(node)), fabric_(std::move(fabric)), region_(std::move(region)) {}

  Fabric& fabric() const { return *fabric_; }
  wire::Reached reached() const {
    const auto blocks = reinterpret_cast<uintptr_t>(node_->segment().data());
    return {fabric_->address(), blocks, region_->key(), ""};
  }

 private:
  // In this order: the region ends before the memory it is of.
  const std::shared_ptr<Node> node_;
  const std::shared_ptr<Fabric> fabric_;
  const std::unique_ptr<Fabric::Region> region_;
};

std::shared_ptr<Exposure> expose(std::shared_ptr<Node> node, std::string* error) {
  const Segment& segment = node->segment();
  auto fabric = Fabric::open(error);
  if (fabric == nullptr) return nullptr;
  node->settle(kNever);  // Else registering would populate the pool, and on this thread's socket.
  auto region = fabric->lend({segment.data(), segment.bytes()}, error);
  if (region == nullptr) {
    if (const uint64_t lockable = HostLimits().lockable_bytes(); lockable < segment.bytes()) {
      *error += "; the limit on locked memory is " + mib_text(lockable) + " and the pool has " +
                mib_text(segment.bytes()) + ", so raise it (ulimit -l), or give CAP_IPC_LOCK";
    }
    return nullptr;
  }
  return std::make_shared<Exposure>(std::move(node), std::move(fabric), std::move(region));
}

// One client's side of it.
class Reader {
 public:
  explicit Reader(std::shared_ptr<Exposure> node) : node_(std::move(node)) {}

  wire::Reached reach(const std::string& address) {
    const std::lock_guard lock(mutex_);
    if (client_.empty()) client_ = address;
    return node_->reached();
  }
  std::string client() const {  // empty: it has not said how it is reached
    const std::lock_guard lock(mutex_);
    return client_;
  }
  // Fills a sink from the client's memory.
  Io fill(const Sink& sink, const wire::Fetch& message) const {
    const std::string client = this->client();
    if (client.empty()) return Io::kLost;
    std::vector<Fabric::Copy> copies;
    uint64_t source = message.source;
    for (const Sink::Piece& piece : sink.pieces) {
      copies.push_back({piece.memory.data(), source, piece.memory.size()});
      source += piece.memory.size();
    }
    const Nanos patience = std::clamp<Nanos>(message.wait_ns, 0, kReadPatience);
    return node_->fabric().read(client, message.key, copies, {monotonic_now() + patience});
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
  return answer_with(context.reader->reach(message.address));
}

Outcome serve_fetch(const RequestContext& context, const wire::Fetch& message) {
  Outcome begun = begin_write(context, message, std::nullopt);
  if (!begun.sink) return begun;
  auto sink = std::make_shared<Sink>(std::move(*begun.sink));
  return on_another_thread([context, message, sink] {
    if (context.reader == nullptr || context.reader->fill(*sink, message) != Io::kDone) {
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
