// The node's bytes come and go through sockets, straight between slots and the caller's memory.
//
// put: up to 64 KiB one message; above that reserve, then what was granted, with the commit behind
//   it. get: one message and its answer. Large batches take several connections.
#include <algorithm>
#include <memory>
#include <thread>

#include "client/transport_remote.h"
#include "node/copy_blocks.h"
#include "values/crc32c.h"

namespace kvstore {
namespace {

constexpr uint64_t kChunkBytes = uint64_t{1} << 20;  // checked while in the cache, one system call
constexpr uint64_t kLaneBytes = uint64_t{4} << 20;   // less is not worth another connection
constexpr uint64_t kStepBytes = uint64_t{2} << 20;   // of a put, at least
constexpr uint64_t kStepBytesMax = uint64_t{64} << 20;

// The bytes of some blocks in order, cut into chunks, with a checksum a part: what one payload is.
class Stream {
 public:
  // Bytes [first, end) of a block, in memory that starts with `first`.
  struct Block {
    const BlockMemory* memory;
    uint64_t first;
    uint64_t end;
    uint64_t part_bytes;
  };
  enum class Way { kOut, kIn };
  Stream(Way way, std::vector<Block> blocks) : way_(way), blocks_(std::move(blocks)) {}

  bool finished() const { return at_ == blocks_.size(); }
  size_t block() const { return at_; }  // whose bytes come next; those before are complete
  // The pieces of the next chunk; a span into this object.
  std::span<iovec> next() {
    chunk_.clear();
    pieces_.clear();
    gathered_.clear();
    uint64_t bytes = 0;
    while (bytes < kChunkBytes && !finished()) {
      const Block& block = blocks_[at_];
      if (!cursor_) {
        cursor_.emplace(*block.memory, 0);
        position_ = block.first;
      }
      if (block.memory->in_small_pieces()) {
        bytes += add_gathered(block, bytes);
      } else {
        bytes += add(block, cursor_->next(std::min(to_part_end(block), kChunkBytes - bytes)));
      }
      if (position_ < block.end) continue;
      cursor_.reset();
      ++at_;
    }
    given_ = pieces_;
    return given_;
  }
  // The checksums of the chunk `next` gave: use(block, part, checksum) of each part that ends.
  template <class Use>
  void check(Use&& use) {
    for (size_t i = 0; i < chunk_.size(); ++i) {
      crc_ = crc32c(crc_, pieces_[i].iov_base, pieces_[i].iov_len);
      if (!chunk_[i].ends_part) continue;
      use(chunk_[i].block, chunk_[i].part, crc_);
      crc_ = 0;
    }
    for (Gathered& one : gathered_) one.theirs.scatter(one.ours.data(), one.ours.size());
  }

 private:
  struct Piece {
    size_t block;
    uint64_t part;
    bool ends_part;
  };
  // Came in one stretch, and goes to where its small pieces belong.
  struct Gathered {
    MemoryCursor theirs;
    std::span<const uint8_t> ours;
  };
  uint64_t to_part_end(const Block& block) const {
    return std::min(block.end - position_, block.part_bytes - position_ % block.part_bytes);
  }
  uint64_t add(const Block& block, std::span<uint8_t> piece) {
    const bool ends_part = piece.size() == to_part_end(block);
    pieces_.push_back({piece.data(), piece.size()});
    chunk_.push_back({at_, position_ / block.part_bytes, ends_part});
    position_ += piece.size();
    return piece.size();
  }
  // A system call with thousands of tiny pieces is slow: they travel by way of a buffer.
  uint64_t add_gathered(const Block& block, uint64_t used) {
    if (!between_) between_ = std::make_unique_for_overwrite<uint8_t[]>(kChunkBytes);
    const uint64_t bytes = std::min(block.end - position_, kChunkBytes - used);
    std::span<uint8_t> ours(&between_[used], bytes);
    MemoryCursor theirs(*block.memory, position_ - block.first);
    if (way_ == Way::kOut) {
      theirs.gather(ours.data(), bytes);
    } else {
      gathered_.push_back({theirs, ours});
    }
    while (!ours.empty())
      ours = ours.subspan(add(block, ours.first(std::min(ours.size(), to_part_end(block)))));
    return bytes;
  }
  const Way way_;
  const std::vector<Block> blocks_;
  size_t at_ = 0;
  std::optional<MemoryCursor> cursor_;
  uint64_t position_ = 0;
  std::vector<iovec> pieces_, given_;  // sending uses them up
  std::vector<Piece> chunk_;
  std::vector<Gathered> gathered_;
  std::unique_ptr<uint8_t[]> between_;
  uint32_t crc_ = 0;
};

std::vector<uint32_t> granted_items(const GrantBatch& grants) {
  std::vector<uint32_t> items;
  for (size_t i = 0; i < grants.items.size(); ++i) {
    if (grants.statuses[i] == Status::kOk) items.push_back(static_cast<uint32_t>(i));
  }
  return items;
}

uint64_t bytes_of(const GrantBatch& grants, std::span<const uint32_t> items, ByteRange range) {
  uint64_t bytes = 0;
  for (const uint32_t item : items) bytes += range.end(grants.items[item].length) - range.first;
  return bytes;
}

uint64_t rate_of(uint64_t bytes, Nanos took) {  // a second
  return static_cast<uint64_t>(1e9 * static_cast<double>(bytes) /
                               static_cast<double>(std::max<Nanos>(1, took)));
}

// By any of the lanes that fill one outcome.
void mark_revoked(GetOutcome* outcome) { std::atomic_ref(outcome->revoked).store(true); }

}  // namespace

size_t RemoteTransport::num_lanes(uint64_t bytes, size_t items) const {
  const size_t cores = std::max(1U, std::thread::hardware_concurrency() / 2);
  const size_t most = std::min<size_t>(cores, remote_->options().connections);
  return std::clamp<size_t>(std::min<size_t>(bytes / kLaneBytes, items), 1, most);
}

// ---- put ---------------------------------------------------------------------------------------

// An eighth of the time that is left, at the speed the last puts had.
uint64_t RemoteTransport::put_step(const CallLimits& limits) const {
  const uint64_t rate = put_rate_.load();
  if (rate == 0) return kStepBytes;
  if (limits.deadline == kNever) return kStepBytesMax;
  const double left_s = static_cast<double>(limits.deadline - monotonic_now()) / 1e9;
  const double bytes = std::max(0.0, left_s) / 8 * static_cast<double>(rate);
  return static_cast<uint64_t>(std::clamp<double>(bytes, kStepBytes, kStepBytesMax));
}

// Blocks that the node holds take no time: any number of them fit into one step. Without an answer
// the steps stay small, and the next one says what is wrong.
void RemoteTransport::zero_held(std::span<const BlockKey> keys, std::span<uint64_t> to_send,
                                const CallLimits& limits) {
  wire::Held answer;
  const Io io = remote_->ask(wire::Exists{{keys.begin(), keys.end()}}, &answer,
                             patience_to_ask(limits), true);
  if (io != Io::kDone || answer.held.size() != to_send.size()) return;
  for (size_t i = 0; i < to_send.size(); ++i) {
    if (answer.held[i] != 0) to_send[i] = 0;
  }
}

// A large put goes in steps, each a put of its own behind the ones before: what the deadline cuts
// off is only the last.
PutOutcome RemoteTransport::put(const PutRequest& request, const std::vector<BlockMemory>& blocks,
                                const CallLimits& limits) {
  if (shares() || reads_memory()) return put_at_once(request, blocks, limits);
  PutOutcome all;
  CallLimits left = limits;
  std::vector<uint64_t> to_send(request.lengths.begin(), request.lengths.end());
  bool asked = false;
  for (size_t at = 0; at < blocks.size();) {
    const uint64_t step = put_step(left);
    size_t end = at;
    uint64_t bytes = 0;
    do {
      bytes += to_send[end++];
    } while (end < blocks.size() && bytes + to_send[end] <= step);
    if (end - at == blocks.size() && bytes < kStepBytes)
      return put_at_once(request, blocks, limits);
    PutRequest part = request;
    part.keys = request.keys.first(request.skip + end);
    part.skip = request.skip + at;
    part.lengths = request.lengths.subspan(at, end - at);
    if (!request.texts.empty()) part.texts = request.texts.first(part.keys.size());
    const Nanos began = monotonic_now();
    PutOutcome done = put_at_once(part, {&blocks[at], &blocks[at] + (end - at)}, left);
    if (std::ranges::count(done.statuses, Status::kOk) == std::ssize(done.statuses))
      put_rate_.store(rate_of(bytes, monotonic_now() - began));
    if (left.passed()) put_rate_.store(0);
    Status last = done.statuses.back();
    // What was put before has gone again: the pool does not hold the whole chain.
    if (request.chain && at > 0 && !done.parent_held && last <= Status::kExists)
      last = Status::kOutOfSpace;
    if (at == 0) all.parent_held = done.parent_held;
    all.stale = all.stale || done.stale;
    all.visible = all.visible && done.visible;
    if (all.message.empty()) all.message = std::move(done.message);
    all.statuses.insert(all.statuses.end(), done.statuses.begin(), done.statuses.end());
    at = end;
    if (last == Status::kOutOfSpace && !request.chain) {
      left = limits.for_copy();  // others may fit, but nothing waits any more
      left.waits = false;
    } else if (last <= Status::kExists || last == Status::kCorrupt) {
      last = early_end(left);
    } else if (last == Status::kOutcomeUnknown) {
      last = left.passed() ? Status::kTimedOut : Status::kUnavailable;  // was never sent
    }
    if (last != Status::kOk && (last != Status::kOutOfSpace || request.chain)) {
      if (last == Status::kTimedOut && at < blocks.size()) all.message = kLateWords;
      all.statuses.resize(blocks.size(), last);
      break;
    }
    if (done.statuses.back() == Status::kExists && at < blocks.size() &&
        !std::exchange(asked, true))
      zero_held(request.keys.subspan(request.skip), to_send, left);
  }
  return all;
}

// One message, blocks and all. It is never sent twice: what became of a lost one, nobody knows.
PutOutcome RemoteTransport::put_inline(const PutRequest& request,
                                       const std::vector<BlockMemory>& blocks,
                                       const CallLimits& limits) {
  static_assert(wire::kInlineBytesMax <= kChunkBytes);
  const Patience patience = patience_to_ask(limits);
  wire::Put message{reserve_message(request)};
  message.parts.resize(blocks.size());
  std::vector<Stream::Block> sent;
  sent.reserve(blocks.size());
  for (const BlockMemory& block : blocks)
    sent.push_back({&block, 0, block.bytes(), remote_->options().part_bytes});
  Stream stream(Stream::Way::kOut, std::move(sent));
  const std::span<iovec> pieces = stream.next();
  stream.check([&](size_t block, uint64_t, uint32_t crc) { message.parts[block].push_back(crc); });
  uint64_t bytes = 0;
  for (const iovec& piece : pieces) bytes += piece.iov_len;
  wire::PutDone done;
  Io io = Io::kDone;
  Remote::Line line = remote_->take(patience, &io);
  if (line) io = line.link->say(message, patience, bytes);
  if (io == Io::kDone) io = line.link->send_payload(pieces, patience);
  const bool whole = io == Io::kDone;  // the node commits nothing it has not got all of
  if (whole) io = line.link->hear(&done, patience);
  const uint64_t incarnation = line.incarnation;
  const bool answered = io == Io::kDone && done.statuses.size() == blocks.size();
  remote_->give(std::move(line), answered);
  if (answered) return outcome_of(std::move(done), incarnation);
  const Status failed = whole && io != Io::kRefused ? Status::kOutcomeUnknown : status_of(io);
  PutOutcome outcome;
  outcome.statuses.assign(blocks.size(), failed);
  if (failed == Status::kUnavailable) outcome.message = remote_->last_error();
  return outcome;
}

// A write and its payload, without waiting for the answer.
Io RemoteTransport::send_items(Link& link, GrantBatch& grants, std::span<const uint32_t> items,
                               const std::vector<BlockMemory>& blocks, ByteRange range,
                               const Patience& patience) {
  wire::Write message{grants.id, {items.begin(), items.end()}, range.first, range.bytes};
  std::vector<Stream::Block> sent;
  sent.reserve(blocks.size());
  for (const uint32_t item : items)
    sent.push_back(
        {&blocks[item], range.first, range.end(grants.items[item].length), grants.part_bytes});
  Io io = link.say(message, patience, bytes_of(grants, items, range));
  for (Stream stream(Stream::Way::kOut, std::move(sent)); io == Io::kDone && !stream.finished();) {
    const std::span<iovec> chunk = stream.next();
    stream.check([&](size_t block, uint64_t part, uint32_t crc) {
      grants.items[items[block]].parts[part] = crc;
    });
    io = link.send_payload(chunk, patience);
  }
  return io;
}

Status RemoteTransport::send(GrantBatch& grants, const std::vector<BlockMemory>& blocks,
                             ByteRange range, const CallLimits& limits) {
  if (const Status early = early_end(limits); early != Status::kOk) return early;
  const std::vector<uint32_t> items = granted_items(grants);
  if (items.empty()) return Status::kOk;
  const Patience patience = patience_of(limits);
  const size_t lanes = num_lanes(bytes_of(grants, items, range), items.size());
  std::atomic<Io> ended{Io::kDone};
  copier_.run(lanes, lanes == 1, [&](size_t lane) {
    const size_t from = items.size() * lane / lanes, to = items.size() * (lane + 1) / lanes;
    const auto own = std::span(items).subspan(from, to - from);
    wire::Written written;
    Io io = Io::kDone;
    Remote::Line line = remote_->take(patience, &io);
    if (line) io = send_items(*line.link, grants, own, blocks, range, patience);
    if (io == Io::kDone) io = line.link->hear(&written, patience);
    if (io == Io::kDone && written.status != Status::kOk) io = Io::kLost;
    remote_->give(std::move(line), io == Io::kDone);
    if (io != Io::kDone) ended.store(io);
  });
  for (const uint32_t item : items) {  // what was sent has not come, as far as anybody knows
    auto& parts = grants.items[item].parts;
    if (ended.load() != Io::kDone) parts.assign(parts.size(), std::nullopt);
  }
  return status_of(ended.load());
}

// On one connection the commit follows the bytes at once.
PutOutcome RemoteTransport::write_and_commit(GrantBatch& grants,
                                             const std::vector<BlockMemory>& blocks,
                                             const CallLimits& limits) {
  const std::vector<uint32_t> items = granted_items(grants);
  if (shares() || reads_memory() || items.empty() || early_end(limits) != Status::kOk ||
      num_lanes(bytes_of(grants, items, {}), items.size()) > 1) {
    const Status written = write(grants, blocks, {}, limits);
    const size_t kept = grants.num_kept(written);
    if (kept == 0 && written == Status::kTimedOut) return finish_put(grants, 0, Io::kTimedOut, {});
    return commit_by(limits.deadline, grants, kept, written);
  }
  const Patience patience = patience_of(limits);
  const Patience late{patience.deadline + CallLimits::kLate, limits.cancelled};
  wire::Written written;
  wire::PutDone done;
  Io io = Io::kDone;
  Remote::Line line = remote_->take(patience, &io);
  if (line) io = send_items(*line.link, grants, items, blocks, {}, patience);
  bool committing = io == Io::kDone;
  if (committing)
    io = line.link->say(commit_message(grants, blocks.size(), Status::kCancelled), patience);
  if (io == Io::kDone) io = line.link->hear(&written, late);
  if (io == Io::kDone) io = line.link->hear(&done, late);
  remote_->give(std::move(line), io == Io::kDone);
  if (io == Io::kTimedOut && committing) {  // nothing may come of it any more, if that is in time
    wire::Commit abort;
    abort.attempt = grants.id;
    const Patience little{monotonic_now() + CallLimits::kLate, limits.cancelled};
    committing = remote_->ask(abort, &done, little, false) != Io::kDone || !done.known;
  }
  return finish_put(grants, committing ? blocks.size() : 0, io, std::move(done));
}

// ---- get ---------------------------------------------------------------------------------------

template <class Message>
void RemoteTransport::fetch(const Message& message, size_t first, size_t count,
                            const std::vector<BlockMemory>& blocks, ByteRange range,
                            const CallLimits& limits, const Patience& patience, GetOutcome* outcome,
                            TooSmall* too_small) {
  const std::span<Status> statuses = std::span(outcome->statuses).subspan(first, count);
  Io io = Io::kDone;
  wire::Blocks answer;
  Patience to_ask = patience;  // its time starts here: the lane may have waited for a thread
  to_ask.deadline = std::min(patience.deadline, patience_to_ask(limits).deadline);
  Remote::Line line = remote_->take(to_ask, &io);
  if (line) io = line.link->ask(message, &answer, to_ask);
  std::vector<Stream::Block> coming;
  std::vector<size_t> whose;
  uint64_t bytes = 0;
  bool sound = io == Io::kDone && answer.blocks.size() == count;
  for (size_t i = 0; sound && i < count; ++i) {
    const wire::SentBlock& block = answer.blocks[i];
    statuses[i] = block.status;
    if (block.status == Status::kUnavailable) mark_revoked(outcome);
    if (block.status != Status::kOk || answer.any_too_small) continue;
    sound = block.part_bytes > 0 && range.first < block.length;
    if (!sound) break;
    const uint64_t end = range.end(block.length);
    const uint64_t parts = (end - 1) / block.part_bytes - range.first / block.part_bytes + 1;
    sound = end - range.first <= blocks[first + i].bytes() && block.parts.size() == parts;
    coming.push_back({&blocks[first + i], range.first, end, block.part_bytes});
    whose.push_back(i);
    bytes += end - range.first;
  }
  if (!sound || line.link->payload_bytes() != bytes) {
    remote_->give(std::move(line), false);
    std::ranges::fill(statuses, io == Io::kDone ? Status::kUnavailable : status_of(io));
    return;
  }
  if (answer.any_too_small && answer.too_small < count)
    *too_small = {first + answer.too_small, answer.blocks[answer.too_small].length};
  Stream stream(Stream::Way::kIn, std::move(coming));
  while (io == Io::kDone && !stream.finished()) {
    const size_t incomplete = stream.block();
    io = line.link->receive_payload(stream.next(), patience);
    if (io == Io::kDone) {
      stream.check([&](size_t block, uint64_t part, uint32_t crc) {
        const wire::SentBlock& sent = answer.blocks[whose[block]];
        if (sent.parts[part - range.first / sent.part_bytes] != crc)
          statuses[whose[block]] = Status::kCorrupt;
      });
    } else {
      for (size_t i = incomplete; i < whose.size(); ++i) statuses[whose[i]] = status_of(io);
    }
  }
  remote_->give(std::move(line), io == Io::kDone);
  for (const size_t i : whose) {
    if (statuses[i] == Status::kOk) {
      outcome->bytes[first + i] = range.end(answer.blocks[i].length) - range.first;
    } else {
      zero(blocks[first + i]);  // what is not whole is not handed out
    }
  }
}

// Cuts the blocks into lanes: work(first, count, outcome, too_small) of each, side by side.
template <class Work>
GetOutcome RemoteTransport::in_lanes(const std::vector<BlockMemory>& blocks, Work&& work) {
  GetOutcome outcome = GetOutcome::all(blocks.size(), Status::kUnavailable);
  uint64_t bytes = 0;
  for (const BlockMemory& block : blocks) bytes += block.bytes();
  const size_t lanes = num_lanes(bytes, blocks.size());
  std::vector<TooSmall> too_small(lanes);
  copier_.run(lanes, lanes == 1, [&](size_t lane) {
    const size_t from = blocks.size() * lane / lanes, to = blocks.size() * (lane + 1) / lanes;
    if (from < to) work(from, to - from, &outcome, &too_small[lane]);
  });
  for (const TooSmall& found : too_small) {
    if (found && !outcome.too_small) outcome.too_small = found;
  }
  return outcome;
}

GetOutcome RemoteTransport::fetch_keys(std::span<const BlockKey> keys,
                                       const std::vector<BlockMemory>& blocks,
                                       const CallLimits& limits) {
  const Patience patience = patience_of(limits);
  GetOutcome outcome = in_lanes(blocks, [&](size_t first, size_t count, auto* out, auto* small) {
    wire::Get message;
    const auto asked_for = keys.subspan(first, count);
    message.keys.assign(asked_for.begin(), asked_for.end());
    for (size_t i = 0; i < count; ++i) message.room.push_back(blocks[first + i].bytes());
    message.wait_ns = for_disk(patience_to_ask(limits));
    fetch(message, first, count, blocks, {}, limits, patience, out, small);
  });
  // The owner looks for itself whether it was the wire or the block.
  for (size_t i = 0; i < keys.size(); ++i) {
    if (outcome.statuses[i] != Status::kCorrupt) continue;
    Io io = Io::kDone;
    const auto leases = lease(keys.subspan(i, 1), 0, false, remote_->patience(), &io);
    if (leases->id == 0) continue;
    complain(*leases, 0);
    remote_->tell_release(leases->id, leases->incarnation);
  }
  return outcome;
}

GetOutcome RemoteTransport::fetch_leased(const RemoteLeases& leases, size_t first,
                                         const std::vector<BlockMemory>& blocks, ByteRange range,
                                         const CallLimits& limits) {
  const Patience patience = patience_of(limits);
  GetOutcome outcome = in_lanes(blocks, [&](size_t from, size_t count, auto* out, auto* small) {
    if (leases.ended || leases.incarnation != remote_->incarnation()) {
      mark_revoked(out);
      return;
    }
    wire::Read message{
        leases.id, static_cast<uint32_t>(first + from), {}, range.first, range.bytes};
    for (size_t i = 0; i < count; ++i) message.room.push_back(blocks[from + i].bytes());
    fetch(message, from, count, blocks, range, limits, patience, out, small);
  });
  for (size_t i = 0; i < blocks.size(); ++i) {
    if (outcome.statuses[i] == Status::kCorrupt) complain(leases, first + i);
  }
  return outcome;
}

}  // namespace kvstore
