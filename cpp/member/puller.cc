#include "member/puller.h"

#include <algorithm>
#include <utility>

#include "values/crc32c.h"
#include "values/timing.h"

namespace kvstore {
namespace {

constexpr size_t kLinksMax = 32;
constexpr uint64_t kReceiveBytes = uint64_t{256} << 10;  // They are checked while in the cache.
constexpr size_t kReceivePieces = 512;

bool is_sound(const wire::Pulled& pulled, std::span<const BlockKey> asked, uint64_t payload_bytes) {
  if (pulled.keys == 0 || pulled.keys > asked.size()) return false;
  auto next = asked.begin();
  const auto end = asked.begin() + pulled.keys;
  uint64_t bytes = 0;
  for (const wire::CopiedBlock& block : pulled.blocks) {
    next = std::find(next, end, block.key);
    if (next == end || block.length == 0 || block.length > kBlockBytesMax ||
        block.part_bytes == 0 || block.parts.size() != (block.length - 1) / block.part_bytes + 1 ||
        block.digest.size() != kKeyBytes || block.replicas == 0)
      return false;
    bytes += block.length;
  }
  for (const Extent& extent : pulled.extents) payload_bytes += extent.bytes;
  return bytes == payload_bytes;
}

// Receives a payload into pieces of memory, many with one system call, and checks their parts.
class PayloadReceiver {
 public:
  using Fill = std::function<Io(std::span<iovec>)>;  // with the payload's next bytes
  PayloadReceiver(Fill fill, const std::vector<wire::CopiedBlock>& blocks)
      : fill_(std::move(fill)), blocks_(blocks), intact_(blocks.size(), true) {}

  // `part` is set on the piece that ends one.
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
  bool flush() {  // Returns whether everything so far has come.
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

// Takes the reads that fill these pieces off the front of the extents, which are long enough.
std::vector<Window::Piece> take_reads(std::span<iovec> pieces, std::deque<Extent>* extents) {
  std::vector<Window::Piece> reads;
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

}  // namespace

Puller::Puller(std::shared_ptr<Node> node, Options options, Warn warn)
    : node_(std::move(node)),
      options_(std::move(options)),
      warn_(std::move(warn)),
      thread_([this] { run(); }) {}

Puller::~Puller() {
  {
    const std::lock_guard lock(mutex_);
    ending_.store(true);
  }
  changed_.notify_all();
  thread_.join();
}

// Somebody waits for a hot block or a request, so these go before repairs and drains.
void Puller::add(std::vector<wire::Order> orders) {
  if (orders.empty()) return;
  const auto can_wait = [](const Work& work) {
    return work.order.reason <= wire::CopyReason::kDrain;
  };
  const std::lock_guard lock(mutex_);
  for (wire::Order& order : orders) {
    const uint64_t id = order.id;
    Work work{std::move(order), {id}};
    const auto at = can_wait(work) ? queue_.end() : std::ranges::find_if(queue_, can_wait);
    queue_.insert(at, std::move(work));
  }
  changed_.notify_all();
}

void Puller::forget() {
  const std::lock_guard lock(mutex_);
  queue_.clear();
  done_.clear();
  ++generation_;
}

std::vector<wire::OrderDone> Puller::take_done() {
  const std::lock_guard lock(mutex_);
  return std::exchange(done_, {});
}

uint64_t Puller::hot_room_bytes() const {
  const auto share =
      static_cast<uint64_t>(options_.hot_fraction * static_cast<double>(node_->segment().bytes()));
  return share - std::min(share, node_->blocks().table.hot_bytes());
}

void Puller::finish(const Work& work) {
  if (work.order.id != 0) done_.push_back(work.done);  // Else no master waits for it.
  node_->report_rounds().wake();
}

void Puller::run() {
  std::unique_lock lock(mutex_);
  while (!ending_.load()) {
    if (!changed_.wait_for(lock, std::chrono::nanoseconds(timing.pull_idle),
                           [this] { return ending_.load() || !queue_.empty(); }))
      sources_.clear();
    if (queue_.empty()) continue;
    Work work = std::move(queue_.front());
    queue_.pop_front();
    const uint64_t generation = generation_;
    lock.unlock();
    const std::optional<Nanos> pause = step(work);
    lock.lock();
    if (generation != generation_) continue;
    if (!pause) {  // The other orders from this source would each wait for it in vain.
      const uint64_t source = work.order.epoch;
      queue_.push_front(std::move(work));
      const auto failed = std::ranges::stable_partition(
          queue_, [&](const Work& other) { return other.order.epoch != source; });
      for (Work& other : failed) {
        other.done.failed = true;
        finish(other);
      }
      queue_.erase(failed.begin(), failed.end());
      continue;
    }
    if (work.order.keys.empty()) {
      finish(work);
    } else {
      queue_.push_front(std::move(work));
    }
    changed_.wait_for(lock, std::chrono::nanoseconds(*pause), [this] { return ending_.load(); });
  }
}

Puller::Source* Puller::source_of(const wire::Order& order, std::string* error) {
  if (const auto at = sources_.find(order.epoch);
      at != sources_.end() && at->second.link->idle_and_alive())
    return &at->second;
  if (sources_.size() >= kLinksMax) sources_.clear();
  const bool several = order.paths.size() > 1;
  const auto address =
      Address::parse(several ? order.paths[turn_ % order.paths.size()] : order.source, error);
  if (!address || (several && address->local())) return nullptr;
  Link::Wanted wanted = Link::without_namespace(*address, options_.token);
  wanted.hello.version_min = 2;
  wanted.only_epoch = order.epoch;
  wanted.stall = several ? timing.pull_stall : 0;
  Io failed = Io::kDone;
  const Patience wait{monotonic_now() + timing.pull, &ending_};
  Source source{Link::open(wanted, wait, &failed, error), nullptr};
  if (source.link == nullptr) return nullptr;
  if (!options_.nics.empty() && source.link->version() >= 3) {
    std::string why;  // A source without --ucx or a NIC sends its blocks over TCP.
    source.window = Window::open(*source.link, {order.source, options_.nics, {}, timing.pull, true},
                                 wait, &failed, &why);
  }
  return &(sources_[order.epoch] = std::move(source));
}

std::optional<Nanos> Puller::step(Work& work) {
  std::vector<BlockKey>& keys = work.order.keys;
  Blocks& blocks = node_->blocks();
  const Nanos began = monotonic_now();
  if (std::erase_if(keys,
                    [&](const BlockKey& key) { return blocks.replicas.refuses(key, began); }) > 0)
    work.done.failed = true;  // It is copied once the tombstones are gone.
  std::erase_if(keys, [&](const BlockKey& key) { return blocks.replicas.holds_in_memory(key); });
  if (node_->replication().draining()) keys.clear();
  if (keys.empty()) return 0;
  std::string error = "the connection was lost, or made no progress";
  Source* const source = source_of(work.order, &error);
  Link* const link = source == nullptr ? nullptr : source->link.get();
  const Nanos asked_at = monotonic_now();
  const uint64_t bytes_max =
      std::min(node_->replication().pull_bytes(), node_->segment().bytes() / 16);
  const bool had_failed = work.done.failed;
  std::optional<size_t> rail;
  if (link != nullptr && source->window != nullptr) {
    source->window->probe(std::nullopt);
    rail = source->window->rails().deal(Flow::kIn, bytes_max);
  }
  wire::Pulled pulled;
  const bool answered = link != nullptr &&
                        link->ask(wire::Pull{keys, bytes_max, true, rail.has_value()}, &pulled,
                                  {asked_at + timing.pull, &ending_}) == Io::kDone &&
                        is_sound(pulled, keys, link->payload_bytes()) &&
                        (pulled.extents.empty() || (rail && link->payload_bytes() == 0));
  const bool whole = answered && receive(*source, rail, pulled, asked_at, work);
  if (answered && link->version() >= 3) link->ping();
  if (answered && !pulled.extents.empty()) {
    for (const wire::Ping& news : source->window->take_news())  // The next pull shows a failure.
      link->say(news, {monotonic_now() + timing.pull, &ending_});
  }
  // An RDMA read has failed. The next step takes another NIC, or TCP.
  if (answered && !whole && !pulled.extents.empty()) {
    work.done.failed = had_failed;
    return 0;
  }
  if (!whole) {
    // A source that is merely silent would be so on every path.
    const bool path_failed = link ? link->has_stalled() : asked_at - began < timing.pull;
    sources_.erase(work.order.epoch);
    if (!ending_.load()) warn_(shown(work.order.source), error);
    if (!path_failed || work.order.paths.size() < 2 || work.failovers++ == work.order.paths.size())
      return std::nullopt;
    ++turn_;
    work.done.failed = had_failed;
    return 0;
  }
  work.failovers = 0;
  keys.erase(keys.begin(), keys.begin() + pulled.keys);
  const Nanos now = monotonic_now();
  const Nanos of_source =
      std::clamp<Nanos>(pulled.pause, 0, timing.pull_pause_max) - (now - asked_at);
  uint64_t bytes = 0;
  for (const wire::CopiedBlock& block : pulled.blocks) bytes += block.length;
  return std::max(node_->replication().pace(bytes, now), of_source);
}

// It waits only for what ends by itself: memory still to be populated, and an SSD that is behind.
// The order has failed only if that wait runs out; a full node may refuse a block for its age.
std::optional<Pool::Taken> Puller::take_slot(const wire::CopiedBlock& block, Nanos asked_at,
                                             Work& work) {
  if (shape_bytes(shape_of(block.length)) > node_->segment().bytes()) return std::nullopt;
  const auto room_comes = [&] {
    return node_->populating() || node_->blocks().tier_index.behind();
  };
  while (true) {
    const bool later = room_comes();
    auto slot = node_->blocks().replicas.reserve(block, asked_at);
    if (slot || !(later || room_comes())) return slot;  // Its evictions may put the SSD behind.
    if (ending_.load() || monotonic_now() > asked_at + timing.pull_room) {
      work.done.failed = true;
      return std::nullopt;
    }
    std::this_thread::sleep_for(std::chrono::milliseconds(1));
  }
}

bool Puller::receive(Source& source, std::optional<size_t> rail, const wire::Pulled& pulled,
                     Nanos asked_at, Work& work) {
  const RoomChange change(*node_);
  const bool hot = work.order.reason == wire::CopyReason::kHot;
  uint64_t room = hot ? hot_room_bytes() : UINT64_MAX;
  std::vector<std::optional<Pool::Taken>> slots;
  std::deque<Extent> extents(pulled.extents.begin(), pulled.extents.end());
  const auto fill = [&](std::span<iovec> pieces) {
    const Nanos began = monotonic_now();
    if (!rail || pulled.extents.empty())
      return source.link->receive_payload(pieces, {began + timing.pull, &ending_});
    const std::vector<Window::Piece> reads = take_reads(pieces, &extents);
    const Io io = source.window->read(*rail, reads, {began + timing.pull_stall, &ending_});
    uint64_t bytes = 0;
    for (const Window::Piece& read : reads) bytes += read.source.bytes;
    if (io == Io::kDone)
      source.window->rails().moved(*rail, Flow::kIn, bytes, monotonic_now() - began);
    if (io == Io::kLost || io == Io::kTimedOut)
      source.window->rails().fail(*rail, "a copy has stalled");
    return io;
  };
  PayloadReceiver receiver(fill, pulled.blocks);
  for (const wire::CopiedBlock& block : pulled.blocks) {
    const size_t item = slots.size();
    const auto& slot =
        slots.emplace_back(block.length > room ? std::nullopt : take_slot(block, asked_at, work));
    if (!slot) {
      receiver.skip(block.length);
      continue;
    }
    room -= block.length;
    for_each_piece(node_->segment().data(), slot->extents, 0, block.length, block.part_bytes,
                   [&](uint64_t part, std::span<uint8_t> memory, bool ends_part) {
                     receiver.add(item, memory, ends_part ? std::optional(part) : std::nullopt);
                   });
  }
  const bool whole = receiver.flush();
  for (size_t i = 0; i < slots.size(); ++i) {
    const std::optional<Pool::Taken>& slot = slots[i];
    const wire::CopiedBlock& block = pulled.blocks[i];
    if (!slot) continue;
    if (!whole || !receiver.intact(i) || monotonic_now() - asked_at > timing.copy_life) {
      node_->blocks().replicas.abort(slot->slot);
      work.done.failed = true;
    } else {
      const Status status = node_->blocks().replicas.commit(block, slot->slot, hot, asked_at);
      work.done.failed |= status == Status::kMiss;
      work.done.copied += status == Status::kOk ? 1 : 0;
      if (status == Status::kOk) node_->replication().count_copied(work.order.reason, block.length);
    }
    if (i + 1 == slots.size() || block.length != pulled.blocks[i + 1].length)
      node_->room_used(block.length);
  }
  node_->room_freed();
  return whole;
}

}  // namespace kvstore
