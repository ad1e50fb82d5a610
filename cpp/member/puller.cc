#include "member/puller.h"

#include <algorithm>
#include <thread>
#include <utility>

#include "values/crc32c.h"
#include "values/timing.h"

namespace kvstore {
namespace {

constexpr size_t kLinksMax = 32;
// Payloads are received in chunks of this size, so that they are checksummed while in the CPU
// cache.
constexpr uint64_t kReceiveBytes = uint64_t{256} << 10;
constexpr size_t kReceivePieces = 512;

// PayloadReceiver receives blocks into scattered buffers, and verifies their checksums. It fills
// many buffers per system call.
class PayloadReceiver {
 public:
  // This callback reads the next bytes of the payload into the given buffers.
  using Fill = std::function<Io(std::span<iovec>)>;
  PayloadReceiver(Fill fill, const std::vector<wire::CopiedBlock>& blocks)
      : fill_(std::move(fill)), blocks_(blocks), intact_(blocks.size(), true) {}

  // Queues a buffer to receive the next bytes of a block. A block consists of parts, each with its
  // own checksum. If this buffer completes a part, pass that part's index.
  void add(size_t block, std::span<uint8_t> memory, std::optional<uint64_t> part) {
    while (!memory.empty() && ok_) {
      const auto some = memory.first(std::min<uint64_t>(memory.size(), kReceiveBytes - bytes_));
      memory = memory.subspan(some.size());
      pieces_.push_back({block, some, memory.empty() ? part : std::nullopt});
      bytes_ += some.size();
      if (bytes_ == kReceiveBytes || pieces_.size() == kReceivePieces) flush();
    }
  }
  void skip(uint64_t bytes) {
    flush();
    scratch_.resize(std::min(bytes, kReceiveBytes));
    for (uint64_t some = 0; bytes > 0 && ok_; bytes -= some) {
      some = std::min<uint64_t>(bytes, scratch_.size());
      iovec piece{scratch_.data(), some};
      receive({&piece, 1});
    }
  }
  // Receives and checksums the queued ranges. Returns false if any receive has failed so far.
  bool flush() {
    std::vector<iovec> vectors;
    vectors.reserve(pieces_.size());
    for (const Piece& piece : pieces_)
      vectors.push_back({piece.memory.data(), piece.memory.size()});
    receive(vectors);
    for (const Piece& piece : pieces_) {
      checksum_ = crc32c(checksum_, piece.memory.data(), piece.memory.size());
      if (piece.ends && std::exchange(checksum_, 0) != blocks_[piece.block].parts[*piece.ends])
        intact_[piece.block] = false;
    }
    pieces_.clear();
    bytes_ = 0;
    return ok_;
  }
  bool intact(size_t block) const { return intact_[block]; }

 private:
  struct Piece {
    size_t block;
    std::span<uint8_t> memory;
    std::optional<uint64_t> ends;
  };
  void receive(std::span<iovec> pieces) { ok_ = ok_ && fill_(pieces) == Io::kDone; }

  const Fill fill_;
  const std::vector<wire::CopiedBlock>& blocks_;
  std::vector<bool> intact_;
  std::vector<Piece> pieces_;
  std::vector<uint8_t> scratch_;
  uint64_t bytes_ = 0;
  uint32_t checksum_ = 0;
  bool ok_ = true;
};

// Plans the RDMA reads that fill the local buffers in `pieces`. The data comes from the remote
// ranges in `extents`, which are removed as they are used.
// REQUIRES: `extents` has at least as many bytes as `pieces`.
std::vector<RemoteMemory::Piece> take_reads(std::span<iovec> pieces, std::deque<Extent>* extents) {
  std::vector<RemoteMemory::Piece> reads;
  while (!(pieces = skip_front(pieces, 0)).empty()) {
    Extent& from = extents->front();
    const uint64_t bytes = std::min<uint64_t>(from.bytes, pieces.front().iov_len);
    reads.push_back({static_cast<uint8_t*>(pieces.front().iov_base), {from.offset, bytes}});
    pieces = skip_front(pieces, bytes);
    from = {from.offset + bytes, from.bytes - bytes};
    if (from.bytes == 0) extents->pop_front();
  }
  return reads;
}

// Chooses the local NIC for connecting to the source node. Once every address of that node has
// failed, the choice is left to the kernel's routing.
Via via_for(const Pulls::Pull& pull) {
  if (pull.failovers >= pull.order.paths.size()) return {};
  std::vector<Address> addresses;
  size_t place = SIZE_MAX;
  for (const std::string& path : pull.order.paths) {
    std::string error;
    const auto address = Address::parse(path, &error);
    if (!address || address->local()) continue;
    if (path == pull.address) place = addresses.size();
    addresses.push_back(*address);
  }
  return place == SIZE_MAX ? Via{} : choose_nics(addresses, {})[place].via;
}

}  // namespace

Puller::Source* Puller::source_of(const Pulls::Pull& pull, std::string* error) {
  const wire::Order& order = pull.order;
  if (const auto at = sources_.find(order.epoch);
      at != sources_.end() && at->second.link->idle_and_alive())
    return &at->second;
  if (sources_.size() >= kLinksMax) sources_.clear();
  const auto address = Address::parse(pull.address, error);
  if (!address || (pull.has_other_paths() && address->local())) return nullptr;
  Link::DialOptions wanted = Link::without_namespace(*address, token_);
  wanted.hello.version_min = 2;
  wanted.only_epoch = order.epoch;
  wanted.stall = pull.has_other_paths() ? timing.copies.pull_stall : 0;
  Failure failure;
  const Deadline wait{monotonic_now() + timing.copies.pull, &ending_};
  wanted.via = via_for(pull);
  Source source{Link::open(wanted, wait, &failure), nullptr};
  if (source.link == nullptr) {
    *error = failure.text();
    return nullptr;
  }
  if (!nics_.empty() && source.link->version() >= 3) {
    // If the source lacks --ucx or an RDMA NIC, open() returns null and the pull uses TCP.
    source.remote_memory =
        RemoteMemory::open(*source.link, {order.source, nics_, {}, timing.copies.pull, true}, wait,
                           &failure.io, &failure.detail);
  }
  return &(sources_[order.epoch] = std::move(source));
}

void Puller::run(Pulls::Pull pull) {
  const Nanos began = pull.asked_at;
  std::string error = "the connection was lost, or made no progress";
  Source* const source = source_of(pull, &error);
  Link* const link = source == nullptr ? nullptr : source->link.get();
  pull.asked_at = monotonic_now();
  std::optional<size_t> path;
  if (link != nullptr && source->remote_memory != nullptr) {
    source->remote_memory->probe(std::nullopt);
    path = source->remote_memory->paths().deal(Flow::kIn, pull.bytes_max);
  }
  wire::Pulled pulled;
  const bool answered =
      link != nullptr &&
      link->ask(wire::Pull{pull.order.keys, pull.bytes_max, true, path.has_value()}, &pulled,
                {pull.asked_at + timing.copies.pull, &ending_}) == Io::kDone &&
      Pulls::is_valid_reply(pull, pulled, link->payload_bytes()) &&
      (pulled.extents.empty() || (path && link->payload_bytes() == 0));
  pull.answered_at = monotonic_now();
  const RoomChange change(agent_.node);
  const bool whole = answered && receive(*source, path, pulled, pull);
  if (answered && link->version() >= 3) link->ping();
  Pulls::End end = Pulls::End::kWhole;
  if (answered && !pulled.extents.empty()) {
    // A failure to send can be ignored here. The next request to this node will notice the broken
    // connection.
    for (const wire::Ping& ping : source->remote_memory->take_updates())
      link->say(ping, {monotonic_now() + timing.copies.pull, &ending_});
    if (!whole) end = Pulls::End::kRdmaFailed;
  } else if (!whole) {
    // Try another network path only after a network fault. If the source node itself hangs, every
    // path would time out.
    const bool path_failed =
        link ? link->has_stalled() : pull.asked_at - began < timing.copies.pull;
    end = path_failed ? Pulls::End::kPathFailed : Pulls::End::kSourceFailed;
    sources_.erase(pull.order.epoch);
    if (!ending_.load() &&
        (warned_at_ == 0 || monotonic_now() - warned_at_ >= timing.member.warn_again)) {
      warned_at_ = monotonic_now();
      agent_.options.log("warning", "copy failed",
                         {{"source", shown(pull.order.source)}, {"why", error}});
    }
  }
  agent_.pulls.end(std::move(pull), end, pulled, monotonic_now());
}

bool Puller::receive(Source& source, std::optional<size_t> path, const wire::Pulled& pulled,
                     Pulls::Pull& pull) {
  std::deque<Extent> extents(pulled.extents.begin(), pulled.extents.end());
  const auto fill = [&](std::span<iovec> pieces) {
    const Nanos began = monotonic_now();
    if (!path || pulled.extents.empty())
      return source.link->receive_payload(pieces, {began + timing.copies.pull, &ending_});
    const std::vector<RemoteMemory::Piece> reads = take_reads(pieces, &extents);
    const Io io =
        source.remote_memory->read(*path, reads, {began + timing.copies.pull_stall, &ending_});
    uint64_t bytes = 0;
    for (const RemoteMemory::Piece& read : reads) bytes += read.source.bytes;
    if (io == Io::kDone)
      source.remote_memory->paths().moved(*path, Flow::kIn, bytes, monotonic_now() - began);
    if (io == Io::kLost || io == Io::kTimedOut)
      source.remote_memory->paths().fail(*path, "a copy has stalled");
    return io;
  };
  PayloadReceiver receiver(fill, pulled.blocks);
  std::vector<Pulls::Slot> slots(pulled.blocks.size());
  for (size_t i = 0; i < slots.size(); ++i) {
    const wire::CopiedBlock& block = pulled.blocks[i];
    while ((slots[i] = agent_.pulls.take_slot(pull, block, monotonic_now())).later)
      std::this_thread::sleep_for(std::chrono::milliseconds(1));
    const std::optional<Pool::Taken>& taken = slots[i].taken;
    if (!taken) {
      receiver.skip(block.length);
      continue;
    }
    for_each_piece(agent_.node.segment().data(), taken->extents, 0, block.length, block.part_bytes,
                   [&](uint64_t part, std::span<uint8_t> memory, bool ends_part) {
                     receiver.add(i, memory, ends_part ? std::optional(part) : std::nullopt);
                   });
  }
  const bool whole = receiver.flush();
  for (size_t i = 0; i < slots.size(); ++i) {
    if (const std::optional<Pool::Taken>& taken = slots[i].taken)
      agent_.pulls.commit(pull, pulled.blocks[i], taken->slot, whole && receiver.intact(i),
                          monotonic_now());
  }
  return whole;
}

}  // namespace kvstore
