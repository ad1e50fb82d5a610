// The TCP data path sends bytes directly between the node's slots and the caller's memory.
//
// A put is split into chunks. For each chunk, the client reserves slots, sends the blocks, and
// commits them. Where possible, it saves round trips by not waiting for replies between steps.
//
// A get is one request and its reply for each slice (transfer/slices.h). A large transfer has one
// lane for each connection, and the lanes take the node's network paths in turn.
#include <algorithm>
#include <memory>
#include <numeric>
#include <thread>

#include "memory/host_limits.h"
#include "node_client/node_client.h"
#include "transfer/copy_blocks.h"
#include "transfer/gpu_staging.h"
#include "values/copy_loop.h"
#include "values/crc32c.h"
#include "values/timing.h"

namespace kvstore {
namespace {

// kSliceBytes is the number of bytes sent or received per system call.
constexpr uint64_t kSliceBytes = uint64_t{1} << 20;
// One stream carries about 3 GB/s, so a NIC of 400 Gbit/s needs 16 connections. Nodes before wire
// version 6 accept only 1,024 connections by default, so a client opens fewer to them.
constexpr size_t kConnectionsByDefault = 16, kConnectionsToOldNodes = 4;
// A transfer is split over several paths only if each gets at least this many bytes.
constexpr uint64_t kPathBytesMin = uint64_t{512} << 10;
constexpr uint64_t kPutChunkBytesMin = uint64_t{2} << 20;
constexpr uint64_t kPutChunkBytesMax = uint64_t{64} << 20;
// A zero-copy send costs an extra acknowledgement message, so it is used only for replies of at
// least this many bytes.
constexpr uint64_t kZeroCopyBytesMin = uint64_t{2} << 20;
// A small put can send its blocks before it reads the reply to its Reserve request. That reply must
// fit into the socket's buffer, so such a put is limited to this many blocks.
constexpr size_t kUnaskedBlocksMax = 512;

// This class splits a transfer into small slices, so that each slice can be checksummed while it is
// still in the CPU cache.
class Payload {
 public:
  // This struct describes the bytes [first, end) of one block. In the caller's `memory`, those
  // bytes start at `offset`.
  struct Block {
    const BlockMemory* memory;
    uint64_t first;
    uint64_t end;
    uint64_t part_bytes;
    uint64_t offset = 0;
  };
  Payload(Flow flow, std::vector<Block> blocks) : flow_(flow), blocks_(std::move(blocks)) {}

  bool finished() const { return at_ == blocks_.size(); }
  size_t block() const { return at_; }  // Returns the index of the first incomplete block.
  // Returns the iovecs for the next system call. They stay valid until next() is called again.
  std::span<iovec> next() {
    slice_.clear();
    pieces_.clear();
    gathered_.clear();
    uint64_t bytes = 0;
    while (bytes < kSliceBytes && !finished()) {
      const Block& block = blocks_[at_];
      if (!cursor_) {
        cursor_.emplace(*block.memory, block.offset);
        position_ = block.first;
      }
      if (block.memory->in_small_pieces()) {
        bytes += add_gathered(block, bytes);
      } else {
        bytes += add(block, cursor_->next(std::min(to_part_end(block), kSliceBytes - bytes)));
      }
      if (position_ < block.end) continue;
      cursor_.reset();
      ++at_;
    }
    given_ = pieces_;
    return given_;
  }
  // Computes checksums over the bytes that next() returned. A block can have several checksums, and
  // `use` is called whenever one is complete.
  template <class Use>
  void check(Use&& use) {
    for (size_t i = 0; i < slice_.size(); ++i) {
      crc_ = crc32c(crc_, pieces_[i].iov_base, pieces_[i].iov_len);
      if (!slice_[i].ends_part) continue;
      use(slice_[i].block, slice_[i].part, crc_);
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
  // The alignment avoids a slow kernel copy on AMD CPUs (see kernel_copies_slowly_to).
  struct alignas(64) Bounce {
    uint8_t bytes[kSliceBytes];
  };
  // A Gathered entry describes bytes that arrive in the bounce buffer and must then be scattered
  // into the caller's memory.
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
    slice_.push_back({at_, position_ / block.part_bytes, ends_part});
    position_ += piece.size();
    return piece.size();
  }
  // Passes a fragmented block through a contiguous bounce buffer, because a system call with
  // thousands of tiny iovecs is slow.
  uint64_t add_gathered(const Block& block, uint64_t used) {
    if (!bounce_) bounce_ = std::make_unique_for_overwrite<Bounce>();
    const uint64_t bytes = std::min(block.end - position_, kSliceBytes - used);
    std::span<uint8_t> ours(&bounce_->bytes[used], bytes);
    MemoryCursor theirs(*block.memory, block.offset + position_ - block.first);
    if (flow_ == Flow::kOut) {
      theirs.gather(ours.data(), bytes);
    } else {
      gathered_.push_back({theirs, ours});
    }
    while (!ours.empty())
      ours = ours.subspan(add(block, ours.first(std::min(ours.size(), to_part_end(block)))));
    return bytes;
  }
  const Flow flow_;
  const std::vector<Block> blocks_;
  size_t at_ = 0;
  std::optional<MemoryCursor> cursor_;
  uint64_t position_ = 0;
  // given_ is a copy of pieces_, because the socket calls modify the iovecs that they get.
  std::vector<iovec> pieces_, given_;
  std::vector<Piece> slice_;
  std::vector<Gathered> gathered_;
  std::unique_ptr<Bounce> bounce_;
  uint32_t crc_ = 0;
};

// Returns whether to ask the node for a zero-copy send.
bool gains_from_zero_copy(std::span<const BlockMemory> targets) {
  uint64_t bytes = 0, slow_bytes = 0;
  for (const BlockMemory& target : targets) {
    bytes += target.bytes();
    const auto first = reinterpret_cast<uintptr_t>(MemoryCursor(target, 0).next(1).data());
    // On some AMD CPUs, a local zero-copy send is slow if the target buffer is misaligned.
    if (!target.in_small_pieces() && kernel_copies_slowly_to(first)) slow_bytes += target.bytes();
  }
  return bytes >= kZeroCopyBytesMin && slow_bytes <= bytes / 8;
}

std::vector<uint32_t> granted_items(const GrantBatch& grants) {
  std::vector<uint32_t> items;
  for (size_t i = 0; i < grants.items.size(); ++i) {
    if (grants.statuses[i] == Status::kOk) items.push_back(static_cast<uint32_t>(i));
  }
  return items;
}

uint64_t bytes_of(const GrantBatch& grants, std::span<const uint32_t> items, ByteRange range) {
  uint64_t bytes = 0;
  for (const uint32_t item : items) bytes += range.size(grants.items[item].length);
  return bytes;
}

// Sends a Write message with the blocks' bytes, and records their checksums. Does not wait for the
// reply.
bool send_blocks(Exchange& exchange, GrantBatch& grants, std::span<const uint32_t> items,
                 const Memories& blocks, ByteRange range, const CallLimits& limits,
                 bool unasked = false) {
  std::vector<Payload::Block> sent;
  sent.reserve(items.size());
  for (const uint32_t item : items)
    sent.push_back(
        {&blocks[item], range.first, range.end(grants.items[item].length), grants.part_bytes});
  exchange.send(
      wire::Write{grants.id, {items.begin(), items.end()}, range.first, range.bytes, unasked},
      bytes_of(grants, items, range));
  for (Payload payload(Flow::kOut, std::move(sent)); exchange.ok() && !payload.finished();) {
    limits.yield_to_loads();
    const std::span<iovec> pieces = payload.next();
    payload.check([&](size_t block, uint64_t part, uint32_t crc) {
      grants.items[items[block]].parts[part] = crc;
    });
    exchange.send_payload(pieces);
  }
  return exchange.ok();
}

// Receives one reply with block data, and verifies the checksums.
// REQUIRES: the caller has initialised the statuses in `outcome` to kOk.
void receive_blocks(Exchange& exchange, std::span<const BlockMemory> blocks, ByteRange range,
                    const CallLimits& limits, const Deadline& copy_wait, GetOutcome* outcome) {
  wire::Blocks answer;
  std::vector<Payload::Block> coming;
  std::vector<size_t> whose;  // coming[n] is a range of the block whose[n].
  uint64_t bytes = 0;
  bool valid = exchange.receive(&answer) && answer.blocks.size() == blocks.size();
  for (size_t i = 0; valid && i < blocks.size(); ++i) {
    const wire::SentBlock& block = answer.blocks[i];
    if (block.status != Status::kOk) outcome->statuses[i] = block.status;
    outcome->revoked |= block.status == Status::kUnavailable;
    if (block.status != Status::kOk || answer.any_too_small) continue;
    valid = block.part_bytes > 0 && range.first < block.length && range.stride <= block.length &&
            range.stride % block.part_bytes == 0 && range.size(block.length) <= blocks[i].bytes();
    if (!valid) break;
    const uint64_t ranges = range.num_ranges(block.length), end = range.end(block.length);
    const uint64_t parts = (end - 1) / block.part_bytes - range.first / block.part_bytes + 1;
    valid = block.parts.size() == ranges * parts;
    for (uint64_t k = 0; valid && k < ranges; ++k) {
      const ByteRange one = range.nth(k);
      coming.push_back(
          {&blocks[i], one.first, one.end(block.length), block.part_bytes, k * range.bytes});
      whose.push_back(i);
    }
    bytes += range.size(block.length);
  }
  if (!valid || exchange.payload_bytes() != bytes) {
    exchange.fail();
    std::ranges::fill(outcome->statuses, status_of(exchange.io()));
    return;
  }
  if (answer.any_too_small && answer.too_small < blocks.size())
    outcome->too_small = {answer.too_small, answer.blocks[answer.too_small].length};
  for (const size_t i : whose) outcome->bytes[i] = range.size(answer.blocks[i].length);
  // Switch to the deadline for receiving the blocks' bytes.
  exchange.wait.deadline = std::max(exchange.wait.deadline, copy_wait.deadline);
  std::vector<size_t> num_checked(blocks.size());
  for (Payload payload(Flow::kIn, std::move(coming)); !payload.finished();) {
    const size_t incomplete = payload.block();
    if (!exchange.receive_payload(payload.next())) {
      const Status failed = status_of(exchange.io());
      for (const size_t i : std::span(whose).subspan(incomplete)) outcome->statuses[i] = failed;
      return;
    }
    // On a slow link, slices that share it may each take longer than the idle timeout.
    if (limits.idle_timeout != 0) {
      limits.note_progress();
      exchange.wait.deadline = limits.for_chunk().deadline;
    }
    payload.check([&](size_t block, uint64_t, uint32_t crc) {
      const size_t i = whose[block];
      if (answer.blocks[i].parts[num_checked[i]++] != crc) outcome->statuses[i] = Status::kCorrupt;
    });
  }
}

class TcpPath final : public DataPath {
 public:
  using DataPath::DataPath;
  const char* name() const override { return "tcp"; }

  // ---- put

  PutOutcome put(const PutRequest& request, const Memories& blocks,
                 const CallLimits& limits) override {
    if (!blocks.empty() && total_bytes(blocks) < kPutChunkBytesMin)
      return client_.put_chunk(request, blocks, limits);
    std::vector<uint64_t> to_send(request.lengths.begin(), request.lengths.end());
    bool asked = false;
    const auto end_of = [&](size_t first) {
      return chunk_end(to_send, first, chunk_bytes(limits));
    };
    return put_in_chunks(request, limits, end_of,
                         [&](auto& chunk, size_t first, size_t end, auto& own) {
                           const Nanos began = monotonic_now();
                           const Memories some = slice(blocks, first, end);
                           PutOutcome done = client_.put_chunk(chunk, some, own);
                           if (std::ranges::count(done.statuses, Status::kOk) == std::ssize(some))
                             put_rate_.store(static_cast<double>(total_bytes(some)) /
                                             static_cast<double>(monotonic_now() - began + 1));
                           if (own.passed()) {
                             put_rate_.store(0);
                           } else if (done.statuses.back() == Status::kExists &&
                                      end < blocks.size() && !std::exchange(asked, true)) {
                             skip_stored_blocks(request.keys.subspan(request.skip), to_send, own);
                           }
                           return done;
                         });
  }

  // Sends the blocks without waiting to hear whether the node needs them, which saves a round trip.
  // Little is wasted, because a cluster client has already checked which blocks are missing.
  std::optional<PutOutcome> put_without_grant(const PutRequest& request, const Memories& blocks,
                                              const CallLimits& limits) override {
    const uint64_t bytes = total_bytes(blocks);
    if (!session_.options().member || session_.wire_version() < 3 ||
        bytes > wire::kEagerWriteBytesMax || blocks.size() > kUnaskedBlocksMax ||
        limits.deadline == kNever || limits.must_yield() || session_.tcp_paths() != nullptr)
      return std::nullopt;
    if (!request.is_confirmed()) return PutOutcome::all(blocks.size(), Status::kCancelled);
    const auto [grants, reserve] = client_.begin_put(request, limits);
    std::vector<uint32_t> items(blocks.size());
    std::iota(items.begin(), items.end(), 0);
    wire::Granted granted;
    Exchange exchange(session_, client_.copy_wait(limits));
    grants->incarnation = exchange.incarnation();
    exchange.send(reserve);
    send_blocks(exchange, *grants, items, blocks, {}, limits, true);
    exchange.receive(&granted);
    if (!client_.take_granted(*grants, exchange.io(), std::move(granted))) {
      exchange.fail();
      exchange.finish();
      return client_.finish_put(*grants, 0, Io::kDone, {});
    }
    if (limits.waits && grants->lacks_room()) {
      // The node had room for only some of the blocks. Reserve room for the rest before committing,
      // so that the blocks of this put cannot evict each other.
      wire::Written written;
      exchange.receive(&written);
      exchange.finish();
      client_.reserve_more(*grants, request.chain, limits.for_chunk());
      PutOutcome outcome = write_and_commit(*grants, blocks, limits.for_copy());
      if (limits.stopped()) outcome.cancel_rest();
      return outcome;
    }
    wire::PutDone done;
    commit_pipelined(exchange, *grants, bytes, limits, &done);
    return end_put(exchange, *grants, true, std::move(done), limits);
  }

  // On a single connection, the commit is sent right after the blocks, which saves a round trip.
  PutOutcome write_and_commit(RemoteGrants& grants, const Memories& blocks,
                              const CallLimits& limits) override {
    const std::vector<uint32_t> items = granted_items(grants);
    const uint64_t bytes = bytes_of(grants, items, {});
    if (items.empty() || early_end(limits) != Status::kOk ||
        slices_of_write(grants, items, {}).lanes > 1)
      return DataPath::write_and_commit(grants, blocks, limits);
    wire::PutDone done;
    Exchange exchange(session_, client_.copy_wait(limits));
    const Nanos deadline = exchange.wait.deadline;
    bool committing = false;
    do {
      exchange.wait.deadline = deadline;
      committing = send_blocks(exchange, grants, items, blocks, {}, limits);
      commit_pipelined(exchange, grants, bytes, limits, &done);
    } while (exchange.fail_over() && !(committing && exchange.was_served(&done, false)));
    return end_put(exchange, grants, committing, std::move(done), limits);
  }

  Status write(RemoteGrants& grants, const Memories& blocks, ByteRange range,
               const CallLimits& limits) override {
    if (const Status early = early_end(limits); early != Status::kOk) return early;
    const std::vector<uint32_t> items = granted_items(grants);
    const Deadline wait = client_.copy_wait(limits);
    std::atomic<Io> failed{Io::kDone};
    const uint64_t bytes = bytes_of(grants, items, range);
    limits.yield_to_loads();
    CallLimits own = limits;
    const Slicing slicing = slices_of_write(grants, items, range);
    // A save normally pauses while loads are running. A save in several lanes must not pause,
    // because it occupies workers that the loads need.
    if (slicing.lanes > 1) own.yield_until = 0;
    const auto send = [&](std::span<const uint32_t> some, std::optional<size_t> path) {
      wire::Written written;
      Exchange exchange(session_, wait, true, path);
      do {
        send_blocks(exchange, grants, some, blocks, range, own);
        if (exchange.receive(&written) && written.status != Status::kOk) exchange.fail();
      } while (exchange.fail_over());
      exchange.moved(Flow::kOut, bytes_of(grants, some, range));
      if (!exchange.ok()) failed.store(exchange.finish());
    };
    if (slicing.next) {
      client_.copier().window().run({slicing.lanes, bytes, true}, [&](size_t lane) -> uint64_t {
        const Slice next = failed.load() == Io::kDone ? slicing.next(lane) : Slice{};
        const auto some = std::span(items).subspan(next.first, next.count);
        if (some.empty()) return 0;
        send(some, next.path);
        return std::max<uint64_t>(1, bytes_of(grants, some, range));
      });
    } else if (!items.empty()) {
      send(items, std::nullopt);
    }
    if (failed.load() == Io::kDone) return Status::kOk;
    // The transfer failed, and the client cannot tell which bytes arrived. Clear all the checksums,
    // which marks the blocks as unwritten.
    for (const uint32_t item : items) std::ranges::fill(grants.items[item].parts, std::nullopt);
    return status_of(failed.load());
  }

  // ---- get

  Slicing slices(const Memories& blocks, bool staged, const CallLimits& limits) override {
    const size_t least = staged && session_.options().connections != 1 ? kStagedLanes : 1;
    return slices_of(Flow::kIn, lengths_of(blocks), std::max(least, num_connections()),
                     staged ? kSliceBytesMax : slice_bytes_max(blocks, limits));
  }

  GetOutcome get(std::span<const BlockKey> keys, const Memories& blocks, ByteRange range,
                 const CallLimits& limits) override {
    if (range.stride != 0) return DataPath::get(keys, blocks, range, limits);
    GetOutcome outcome = fetch(blocks, {}, limits,
                               wire::Get{{keys.begin(), keys.end()},
                                         lengths_of(blocks),
                                         ssd_wait(client_.reply_wait(limits)),
                                         session_.options().reader,
                                         session_.hands_over.load(),
                                         false,
                                         limits.ssd_bytes_max});
    for (size_t i = 0; i < keys.size(); ++i) {
      if (outcome.statuses[i] != Status::kCorrupt) continue;
      // Lease the corrupt block, because we need a lease id to report it to the node.
      Io io = Io::kDone;
      const auto leases = client_.lease(keys.subspan(i, 1), 0, false, session_.default_wait(), &io);
      if (leases->id == 0) continue;
      client_.complain(*leases, 0);
      session_.send_release(leases->id, leases->incarnation);
    }
    return outcome;
  }

  GetOutcome read(const RemoteLeases& leases, size_t first, const Memories& blocks, ByteRange range,
                  const CallLimits& limits) override {
    if (leases.ended || leases.incarnation != session_.incarnation())
      return GetOutcome::all(blocks.size(), Status::kUnavailable, !blocks.empty());
    GetOutcome outcome = GetOutcome::all(blocks.size(), Status::kMiss);
    outcome.too_small = find_too_small(leases, first, blocks, range);
    if (outcome.too_small) return outcome;
    outcome = fetch(blocks, range, limits,
                    wire::Read{leases.id, static_cast<uint32_t>(first), lengths_of(blocks),
                               range.first, range.bytes, false, range.stride});
    for (size_t i = 0; i < blocks.size(); ++i) {
      if (outcome.statuses[i] == Status::kCorrupt) client_.complain(leases, first + i);
    }
    return outcome;
  }

  // A strided read fetches evenly spaced byte ranges, such as one TP rank's attention heads. From a
  // node before wire version 6, the client reads the whole blocks instead.
  bool reads_strides(const RemoteLeases& leases, ByteRange range) const override {
    const auto has_range = [&](const auto& item) { return !item || item->length >= range.stride; };
    return session_.wire_version() >= 6 && std::ranges::all_of(leases.items, has_range);
  }

 private:
  // Sends the commit without waiting for the reply to the preceding Write, then reads both replies.
  static void commit_pipelined(Exchange& exchange, const RemoteGrants& grants, uint64_t bytes,
                               const CallLimits& limits, wire::PutDone* done) {
    wire::Written written;
    const size_t end = limits.is_cancelled() ? 0 : grants.items.size();
    exchange.send(commit_message(grants, end, Status::kCancelled));
    exchange.wait.deadline += timing.call.late_commit;
    exchange.receive(&written);
    exchange.moved(Flow::kOut, bytes);
    exchange.receive(done);
  }

  PutOutcome end_put(Exchange& exchange, RemoteGrants& grants, bool committing, wire::PutDone done,
                     const CallLimits& limits) {
    const Io io = exchange.finish();
    // The commit timed out, so the blocks may or may not be stored. Try to abort the put over
    // another connection. If the abort succeeds, nothing was stored. Otherwise the outcome stays
    // unknown.
    if (io == Io::kTimedOut && committing) {
      const Deadline brief{monotonic_now() + timing.call.late_commit, limits.cancelled};
      wire::Commit abort;
      abort.attempt = grants.id;
      committing = session_.ask(abort, &done, brief, false) != Io::kDone || !done.known;
    }
    return client_.finish_put(grants, committing ? grants.items.size() : 0, io, std::move(done));
  }

  // A large put is committed in chunks, so that a timeout does not lose all of it. Each chunk
  // should take about an eighth of the remaining time.
  uint64_t chunk_bytes(const CallLimits& limits) const {
    const double bytes =
        static_cast<double>(limits.deadline - monotonic_now()) / 8 * put_rate_.load();
    return static_cast<uint64_t>(std::clamp<double>(bytes, kPutChunkBytesMin, kPutChunkBytesMax));
  }

  // Sets to_send[i] to zero if the node already holds block i. Errors are ignored, because the put
  // itself will report them.
  void skip_stored_blocks(std::span<const BlockKey> keys, std::span<uint64_t> to_send,
                          const CallLimits& limits) {
    wire::Held answer;
    session_.ask(wire::Exists{{keys.begin(), keys.end()}}, &answer, client_.reply_wait(limits),
                 true);
    for (size_t i = 0; answer.held.size() == to_send.size() && i < to_send.size(); ++i) {
      if (answer.held[i] != 0) to_send[i] = 0;
    }
  }

  // Returns how many connections one transfer may use.
  size_t num_connections() const {
    static const size_t cores = std::max(1U, std::thread::hardware_concurrency() / 2);
    // Threads beyond the cgroup's CPU quota would get the engine throttled.
    static const size_t by_default =
        std::clamp<size_t>(HostLimits().cpu_quota(), kConnectionsToOldNodes, kConnectionsByDefault);
    size_t wanted = session_.options().connections;
    if (wanted == 0) wanted = session_.wire_version() >= 6 ? by_default : kConnectionsToOldNodes;
    return std::min(cores, wanted);
  }

  Slicing slices_of(Flow flow, std::span<const uint64_t> lengths, size_t lanes,
                    uint64_t bytes_max) const {
    // The blocks of all slices in flight must fit into the node's DRAM, also if they come from SSD.
    if (lanes > 1) {
      const uint64_t room = session_.pool_bytes() / 2;
      lanes = std::clamp<uint64_t>(room / kSliceBytesMin, 1, lanes);
      bytes_max = std::min(bytes_max, std::max(kSliceBytesMin, room / lanes));
    }
    Slicing even = even_slices(lengths, lanes, bytes_max);
    const uint64_t bytes = std::reduce(lengths.begin(), lengths.end());
    const size_t paths_max = std::min<size_t>(bytes / kPathBytesMin, lengths.size());
    const auto paths = paths_max > 1 ? session_.tcp_paths() : nullptr;
    const std::vector<size_t> near = paths ? paths->for_slices(flow) : std::vector<size_t>();
    if (near.size() < 2) return even;
    std::vector<size_t> of_lane(std::max(even.lanes, std::min(paths_max, near.size())));
    for (size_t lane = 0; lane < of_lane.size(); ++lane) of_lane[lane] = near[lane % near.size()];
    const auto slicer =
        std::make_shared<Slicer>(paths, flow, of_lane, lengths.size(), bytes, bytes_max);
    return {of_lane.size(), [slicer](size_t lane) { return slicer->next(lane); }};
  }

  Slicing slices_of_write(const GrantBatch& grants, std::span<const uint32_t> items,
                          ByteRange range) const {
    std::vector<uint64_t> lengths;
    lengths.reserve(items.size());
    for (const uint32_t item : items) lengths.push_back(range.size(grants.items[item].length));
    return slices_of(Flow::kOut, lengths, num_connections(), UINT64_MAX);
  }

  // Sends a Get or a Read, and receives its blocks.
  template <class Message>
  GetOutcome fetch(const Memories& blocks, ByteRange range, const CallLimits& limits,
                   Message message) {
    GetOutcome outcome;
    if (blocks.empty()) return outcome;
    std::optional<Exchange> borrowed;
    do {
      borrowed.emplace(session_, client_.reply_wait(limits), true, limits.path);
    } while (client_.waits_again(borrowed->io(), limits));
    Exchange& exchange = *borrowed;
    // The wait for the reply begins only now, so that the queue does not use it up.
    exchange.wait = client_.reply_wait(limits);
    const Deadline copy_wait = client_.copy_wait(limits);
    message.confirms = range.stride == 0 && gains_from_zero_copy(blocks);
    do {
      // A failed attempt may have left half a block in the caller's buffer. Clear the buffer, in
      // case the retry no longer finds the block.
      for (size_t i = 0; i < outcome.bytes.size(); ++i) {
        if (outcome.bytes[i] > 0) zero(blocks[i]);
      }
      outcome = GetOutcome::all(blocks.size(), Status::kOk);
      exchange.send(message);
      receive_blocks(exchange, blocks, range, limits, copy_wait, &outcome);
      if (message.confirms && session_.wire_version() >= 3) exchange.confirm();
    } while (exchange.fail_over());
    exchange.moved(Flow::kIn, std::reduce(outcome.bytes.begin(), outcome.bytes.end()));
    exchange.finish();
    // A failed block may have been partly received. Zero it, so that the caller never sees
    // incomplete or corrupt data.
    for (size_t i = 0; i < blocks.size(); ++i) {
      if (outcome.statuses[i] != Status::kOk && std::exchange(outcome.bytes[i], 0) > 0)
        zero(blocks[i]);
    }
    return outcome;
  }

  std::atomic<double> put_rate_{0};  // The rate is in bytes per nanosecond, or zero if unknown.
};

}  // namespace

std::unique_ptr<DataPath> make_tcp_path(NodeClient& client) {
  return std::make_unique<TcpPath>(client);
}

}  // namespace kvstore
