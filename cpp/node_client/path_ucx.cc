// In the UCX data path, the receiver always reads the bytes from the sender's registered memory.
//
// A put takes these steps:
//   1. The client reserves slots, and copies and checksums the blocks into a staging buffer.
//   2. The node reads the buffer into the slots.
//   3. The client commits, and the node verifies the checksums.
//
// A get takes these steps:
//   1. The client leases the blocks, and reads their slots into a staging buffer.
//   2. It copies the bytes out and verifies their checksums, in case the node has reused a slot.
//   3. It releases the lease.
//
// A transfer is split into chunks, called rounds. The window moves several at once, so that RDMA
// overlaps with memory copies. A failed chunk is retried on another NIC, and finally over TCP.
//
// GPU blocks normally pass through a staging buffer in page-locked host memory.
//
// With GPUDirect, the data bypasses the client's CPU, so only the node computes checksums. We rely
// on the NICs to detect corruption in transit.
#include <algorithm>
#include <atomic>
#include <numeric>
#include <optional>

#include "node_client/node_client.h"
#include "node_client/ucx_buffers.h"
#include "transfer/copy_blocks.h"
#include "transfer/gpu_staging.h"

namespace kvstore {
namespace {

// kRoundBytesMin is the minimum chunk size when a transfer is split over several RDMA paths.
constexpr uint64_t kRoundBytesMin = uint64_t{512} << 10;
// A background load leases this many bytes at a time. Its reads pause between two leases, but a
// lease must not expire on a slow link.
constexpr uint64_t kLeasedBytes = uint64_t{256} << 20;

// This struct describes one chunk of a transfer: the same byte range of blocks [first, end). A
// chunk holds at most kStagingBufferBytes, unless a single checksummed part is larger.
struct Round {
  size_t first, end;
  ByteRange range;
  // If a large block is split, `offset` is where this chunk starts in the caller's buffer.
  uint64_t offset;
  uint64_t bytes;
};

// Splits a transfer into chunks that each fit into a staging buffer. Block i contributes sizes[i]
// bytes, which may be zero.
template <class PartBytes>
std::vector<Round> split_into_rounds(const std::vector<uint64_t>& sizes, ByteRange range,
                                     size_t paths, PartBytes&& part_bytes_of) {
  const uint64_t share = std::reduce(sizes.begin(), sizes.end()) / (2 * std::max<size_t>(paths, 1));
  const uint64_t round_bytes =
      paths < 2 ? kStagingBufferBytes : std::clamp(share, kRoundBytesMin, kStagingBufferBytes);
  std::vector<Round> rounds;
  for (size_t first = 0, end = 0; first < sizes.size(); first = end) {
    end = chunk_end(sizes, first, round_bytes);
    uint64_t bytes = 0;
    for (size_t i = first; i < end; ++i) bytes += sizes[i];
    if (bytes > 0 && bytes <= kStagingBufferBytes) rounds.push_back({first, end, range, 0, bytes});
    if (bytes <= kStagingBufferBytes) continue;
    // This block is larger than the staging buffer, so split it at checksum boundaries.
    const uint64_t part = part_bytes_of(first);
    const uint64_t most = std::max<uint64_t>(1, kStagingBufferBytes / part) * part;
    for (uint64_t at = 0; at < bytes; at += most) {
      const uint64_t some = std::min(most, bytes - at);
      rounds.push_back({first, end, {range.first + at, some}, at, some});
    }
  }
  return rounds;
}

// Returns where a block's bytes are in the staging buffer.
Extents staged_extents(uint64_t offset, ByteRange range, uint64_t bytes) {
  if (range.first == 0) return {{offset, bytes}};
  // A block's extents must start at byte 0, so a dummy extent stands for the bytes before `range`.
  return {{0, range.first}, {offset, bytes}};
}

// Appends the RDMA reads that copy a byte range of a leased block to `target`. Returns the number
// of bytes.
uint64_t add_reads(const Found& block, ByteRange range, uint8_t* target,
                   std::vector<RemoteMemory::Piece>* pieces) {
  const uint64_t end = range.end(block.length);
  uint64_t start = 0;  // `start` is the offset within the block at which `extent` begins.
  for (const Extent& extent : block.extents) {
    const uint64_t from = std::max(range.first, start);
    const uint64_t to = std::min(end, start + extent.bytes);
    if (from < to)
      pieces->push_back({target + (from - range.first), {extent.offset + from - start, to - from}});
    start += extent.bytes;
  }
  return end - range.first;
}

// In a GPUDirect put, the node computes the checksums. This function copies them from the node's
// reply to the blocks in `grants`.
void take_checksums(std::span<const uint32_t> checksums, ByteRange range, uint64_t part_bytes,
                    GrantBatch* grants) {
  auto next = checksums.begin();
  for (size_t i = 0; i < grants->items.size(); ++i) {
    if (grants->statuses[i] != Status::kOk) continue;
    GrantBatch::Item& item = grants->items[i];
    for (uint64_t at = range.first; at < range.end(item.length) && next != checksums.end();
         at += part_bytes)
      item.parts[at / part_bytes] = *next++;
  }
}

// This class chooses the RDMA path for each chunk of one put or get. After two path failures, the
// remaining chunks go over TCP.
// Threads: run() is thread-safe.
class Routing {
 public:
  Routing(NodeSession& session, RemoteMemory& to, Flow flow)
      : remote_memory(to), session_(session), flow_(flow) {}

  // Transfers one chunk by calling move() with an RDMA path. After a failure, it tries another
  // path. As a last resort it passes nullopt, which means TCP.
  template <class Move>
  Io run(uint64_t bytes, const Deadline& wait, Move&& move) {
    while (const auto path =
               failures_.load() < 2 ? remote_memory.paths().deal(flow_, bytes) : std::nullopt) {
      const Nanos began = monotonic_now();
      bool on_gpu = false;
      const Io io = move(path, wait, &on_gpu);
      if (io == Io::kDone)
        remote_memory.paths().moved(*path, flow_, bytes, monotonic_now() - began);
      if (io != Io::kLost && io != Io::kTimedOut) return io;
      if (const Io over = check_deadline(wait); over != Io::kDone) return over;
      if (on_gpu) {
        remote_memory.disable_gpudirect();
      } else if (remote_memory.paths().up(*path)) {
        remote_memory.paths().fail(
            *path, io == Io::kLost ? "its connection has failed" : "it has stalled");
        failures_.fetch_add(1);
        session_.wake_maintenance();
      }
    }
    bool on_gpu = false;
    return move(std::nullopt, wait, &on_gpu);
  }

  RemoteMemory& remote_memory;

 private:
  NodeSession& session_;
  const Flow flow_;
  std::atomic<unsigned> failures_{0};
};

class UcxPath final : public DataPath {
 public:
  using DataPath::DataPath;
  const char* name() const override { return "ucx"; }
  std::string reason() const override {
    const auto remote_memory = session_.remote_memory(session_.incarnation());
    if (remote_memory == nullptr) return session_.reason();
    if (remote_memory->awaits_keys())
      return "the node is registering its pool, so blocks go over TCP";
    const std::string lanes = remote_memory->lanes();
    return lanes.empty() ? "no path over UCX is up, so blocks go over TCP"
                         : lanes + remote_memory->gpus();
  }

  // Returns whether the caller may pass blocks in GPU memory.
  bool takes_gpu(const Device& device, ByteRange range) override {
    // Strided reads cannot go straight to the GPU, because the CPU must pick out the wanted bytes.
    if (device.paths().direct()) return range.stride == 0;
    const auto remote_memory = session_.remote_memory(session_.incarnation());
    if (remote_memory != nullptr && remote_memory->uses_gpudirect())
      remote_memory->disable_gpudirect("the GPU takes the staged path");
    return false;
  }
  std::string gpu_path(const Device& device) const override {
    const auto remote_memory = session_.remote_memory(session_.incarnation());
    if (remote_memory != nullptr && remote_memory->uses_gpudirect())
      return device.describe("by GPUDirect, reordered on the GPU");
    return DataPath::gpu_path(device) +
           (remote_memory == nullptr ? "" : remote_memory->why_no_gpudirect());
  }

  Status write(RemoteGrants& grants, const Memories& blocks, ByteRange range,
               const CallLimits& limits) override {
    const auto remote_memory = session_.remote_memory(grants.incarnation);
    // The session has ended, so the reserved slots are no longer valid.
    if (remote_memory == nullptr) return Status::kUnavailable;
    const size_t paths = remote_memory->paths().for_slices(Flow::kOut).size();
    if (paths == 0 && gpu_of(blocks) == nullptr) return tcp_->write(grants, blocks, range, limits);
    Routing routing(session_, *remote_memory, Flow::kOut);
    std::vector<uint64_t> sizes(blocks.size());
    for (size_t i = 0; i < sizes.size(); ++i)
      sizes[i] = grants.statuses[i] == Status::kOk ? range.size(grants.items[i].length) : 0;
    // A save normally pauses while loads are running. This save must not pause in the middle of a
    // chunk, because it occupies a thread that the loads need.
    CallLimits own = limits;
    own.yield_until = 0;
    std::atomic<Status> failed{Status::kOk};
    run_in_parallel(
        split_into_rounds(sizes, range, paths, [&](size_t) { return grants.part_bytes; }), blocks,
        Flow::kOut, limits, [&](std::span<const Round> rounds) {
          for (size_t i = 0; i < rounds.size() && failed.load() == Status::kOk; ++i) {
            const Status status = write_round(routing, grants, rounds[i], blocks, own);
            if (status != Status::kOk) failed.store(status);
          }
        });
    return failed.load();
  }

  Slicing slices(const Memories& blocks, bool staged, const CallLimits& limits) override {
    const auto remote_memory = session_.remote_memory(session_.incarnation());
    const bool by_tcp = remote_memory != nullptr && (staged || gpu_of(blocks) == nullptr) &&
                        remote_memory->paths().for_slices(Flow::kIn).empty();
    if (by_tcp) return tcp_->slices(blocks, staged, limits);
    if (staged) return DataPath::slices(blocks, staged, limits);
    return even_slices(lengths_of(blocks), 1,
                       std::max(kLeasedBytes, slice_bytes_max(blocks, limits)));
  }

  GetOutcome read(const RemoteLeases& leases, size_t first, const Memories& blocks, ByteRange range,
                  const CallLimits& limits) override {
    GetOutcome outcome = GetOutcome::all(blocks.size(), Status::kMiss);
    outcome.too_small = find_too_small(leases, first, blocks, range);
    if (outcome.too_small) return outcome;
    const auto items = std::span(leases.items).subspan(first, blocks.size());
    const auto remote_memory = leases.ended ? nullptr : session_.remote_memory(leases.incarnation);
    const size_t paths =
        remote_memory == nullptr ? 0 : remote_memory->paths().for_slices(Flow::kIn).size();
    if (remote_memory != nullptr && paths == 0 && gpu_of(blocks) == nullptr)
      return tcp_->read(leases, first, blocks, range, limits);
    for (size_t i = 0; i < items.size(); ++i) {
      if (!items[i]) continue;
      outcome.statuses[i] = remote_memory == nullptr ? Status::kUnavailable : Status::kOk;
      if (remote_memory != nullptr) outcome.bytes[i] = range.size(items[i]->length);
    }
    outcome.revoked = remote_memory == nullptr && !blocks.empty();
    if (remote_memory == nullptr) return outcome;
    Routing routing(session_, *remote_memory, Flow::kIn);
    std::atomic<Io> failed{Io::kDone};  // After one chunk has failed, the others are not tried.
    std::atomic<bool> revoked{false};
    run_in_parallel(
        split_into_rounds(outcome.bytes, range, paths,
                          [&](size_t i) { return items[i]->part_bytes; }),
        blocks, Flow::kIn, limits, [&](std::span<const Round> rounds) {
          bool unseen = false;
          for (const Round& round : rounds) {
            if (round.offset == 0 || outcome.statuses[round.first] == Status::kOk)
              unseen |=
                  read_round(routing, leases, first, round, blocks, limits, &failed, &outcome);
          }
          if (!verify_at_node(leases, first, rounds[0], unseen, blocks, limits, &outcome))
            revoked.store(true);
        });
    outcome.revoked = revoked.load();
    return outcome;
  }

 private:
  // Moves a transfer's chunks through the window. A lane copies what it moves, so there are as many
  // lanes as copy threads. All chunks of one block go to the same lane.
  void run_in_parallel(const std::vector<Round>& rounds, const Memories& blocks, Flow flow,
                       const CallLimits& limits,
                       const std::function<void(std::span<const Round>)>& work) {
    std::vector<std::span<const Round>> runs;
    for (const Round& round : rounds) {
      if (round.offset == 0) runs.emplace_back(&round, 0);
      runs.back() = {runs.back().data(), runs.back().size() + 1};
    }
    std::atomic<size_t> next{0};
    const auto step = [&](size_t) -> uint64_t {
      // If loads are waiting, a save gives up its lanes. The loop below resumes the save later.
      if (limits.must_yield() && !limits.stopped()) return 0;
      const size_t i = next.fetch_add(1);
      if (i >= runs.size()) return 0;
      std::optional<Device::Current> context;
      if (const GpuCall* const call = gpu_of(blocks)) context.emplace(call->device());
      work(runs[i]);
      return runs[i].back().offset + runs[i].back().bytes;
    };
    const size_t lanes = std::min<size_t>(runs.size(), client_.copier().threads());
    while (next.load() < runs.size()) {
      limits.yield_to_loads();
      client_.copier().window().run({lanes, total_bytes(blocks), flow == Flow::kOut}, step);
    }
  }

  Status write_round(Routing& routing, GrantBatch& grants, const Round& round,
                     const Memories& blocks, const CallLimits& limits) {
    Status status = Status::kOk;
    const Io io = routing.run(
        round.bytes, client_.copy_wait(limits), [&](auto path, const Deadline& wait, bool* on_gpu) {
          const auto buffer =
              buffers_.take(routing.remote_memory, path, round.bytes, gpu_of(blocks), wait);
          *on_gpu = buffer.slots.on_gpu;
          if (!buffer) return Io::kLost;
          Io moved = Io::kRefused;
          status = write_from(buffer, routing.remote_memory, path, grants, round, blocks, limits,
                              &moved);
          return moved;
        });
    return status != Status::kOk ? status : status_of(io);
  }

  // Copies one chunk into the staging buffer, and asks the node to read it by RDMA. Without an RDMA
  // path, the chunk is sent over TCP. `*moved` tells the caller whether the chunk arrived.
  Status write_from(const UcxBuffers::Buffer& buffer, RemoteMemory& remote_memory,
                    std::optional<size_t> path, GrantBatch& grants, const Round& round,
                    const Memories& blocks, const CallLimits& limits, Io* moved) {
    wire::Fetch message;
    message.attempt = grants.id;
    message.first = round.range.first;
    message.bytes = round.range.bytes;
    message.source = reinterpret_cast<uintptr_t>(buffer.slots.memory);
    message.key = buffer.key;
    uint64_t at = 0;
    // `staged` lists this chunk's blocks, with their locations in the staging buffer.
    GrantBatch staged;
    staged.items = slice(grants.items, round.first, round.end);
    staged.statuses = slice(grants.statuses, round.first, round.end);
    for (size_t i = round.first; i < round.end; ++i) {
      if (grants.statuses[i] != Status::kOk) continue;
      const uint64_t size = round.range.size(grants.items[i].length);
      staged.items[i - round.first].taken.extents = staged_extents(at, round.range, size);
      message.items.push_back(static_cast<uint32_t>(i));
      at += size;
    }
    const Memories sources = slice(blocks, round.first, round.end);
    const Status copied =
        gpu_of(blocks) != nullptr
            ? write_from_gpu(buffer.slots, client_.copier(), grants.part_bytes, staged, sources,
                             round.range, limits, round.offset)
            : write_blocks(buffer.slots.memory, client_.copier(), grants.part_bytes, staged,
                           sources, round.range, limits, round.offset);
    if (copied != Status::kOk) return copied;
    const Deadline wait = client_.copy_wait(limits);
    wire::Fetched fetched;
    Io io = Io::kDone;
    if (path) {
      remote_memory.address(*path, &message);
      message.wait_ns = RemoteMemory::attempt_deadline(wait).deadline - monotonic_now();
      // After a timeout, we may reuse the buffer while the node is still reading it. That is
      // harmless, because the timed-out blocks are never committed.
      Exchange exchange(session_, wait);
      exchange.send(message);
      exchange.receive(&fetched);
      // If the request's TCP connection has failed over, the node has abandoned the RDMA read.
      if (exchange.fail_over()) fetched.status = Status::kUnavailable;
      io = exchange.finish();
    } else {
      io = send_round(message, {buffer.slots.memory, round.bytes}, wait);
    }
    if (io != Io::kDone) return status_of(io);
    // The node has replied, so it is no longer reading our buffer. A retry is therefore safe.
    *moved = fetched.status == Status::kOk ? Io::kDone : Io::kLost;
    if (*moved != Io::kDone) return Status::kOk;
    if (buffer.slots.on_gpu)
      take_checksums(fetched.checksums, round.range, grants.part_bytes, &staged);
    for (size_t i = round.first; i < round.end; ++i)
      grants.items[i].parts = std::move(staged.items[i - round.first].parts);
    return Status::kOk;
  }

  Io send_round(const wire::Write& message, std::span<const uint8_t> bytes, const Deadline& wait) {
    wire::Written written;
    Exchange exchange(session_, wait);
    if (exchange.call(message, &written, true, bytes) && written.status != Status::kOk)
      exchange.fail();
    exchange.moved(Flow::kOut, bytes.size());
    return exchange.finish();
  }

  // Receives one chunk over TCP instead of RDMA.
  Io receive_round(const wire::Read& message, std::span<uint8_t> bytes, const Deadline& wait) {
    wire::Blocks answer;
    Exchange exchange(session_, wait);
    do {
      iovec piece{bytes.data(), bytes.size()};
      exchange.send(message);
      // Reject a reply of the wrong size. The node sends such a reply if the lease has ended.
      if (exchange.receive(&answer) && exchange.payload_bytes() != bytes.size()) exchange.fail();
      exchange.receive_payload({&piece, 1});
    } while (exchange.fail_over());
    exchange.moved(Flow::kIn, bytes.size());
    return exchange.finish();
  }

  // Reads one chunk, and returns whether it used GPUDirect. If it did, the caller must ask the node
  // to verify the checksums.
  bool read_round(Routing& routing, const RemoteLeases& leases, size_t first, const Round& round,
                  const Memories& blocks, const CallLimits& limits, std::atomic<Io>* failed,
                  GetOutcome* outcome) {
    GpuCall* const gpu = gpu_of(blocks);
    UcxBuffers::Buffer buffer;
    // `staged` lists this chunk's blocks, with their locations in the staging buffer.
    LeaseBatch staged;
    const auto move = [&](std::optional<size_t> path, const Deadline& wait, bool* on_gpu) {
      buffer = {};
      buffer = buffers_.take(routing.remote_memory, path, round.bytes, gpu, wait);
      if (!buffer) return Io::kLost;
      *on_gpu = buffer.slots.on_gpu;
      staged.items = slice(leases.items, first + round.first, first + round.end);
      std::vector<RemoteMemory::Piece> pieces;
      uint64_t at = 0;
      for (auto& item : staged.items) {
        if (!item) continue;
        const uint64_t size = add_reads(*item, round.range, buffer.slots.memory + at, &pieces);
        item->extents = staged_extents(at, round.range, size);
        at += size;
      }
      if (path)
        return routing.remote_memory.read(*path, pieces, RemoteMemory::attempt_deadline(wait));
      return receive_round(
          {leases.id, static_cast<uint32_t>(first + round.first),
           std::vector(staged.items.size(), round.bytes), round.range.first, round.range.bytes},
          {buffer.slots.memory, round.bytes}, wait);
    };
    Io io = failed->load();
    if (io == Io::kDone) io = routing.run(round.bytes, client_.copy_wait(limits), move);
    if (io != Io::kDone) failed->store(io);
    if (std::string error; buffer.slots.on_gpu && !gpu->device().flush_rdma_writes(&error))
      gpu->fail(error);
    const Memories targets = slice(blocks, round.first, round.end);
    GetOutcome some = GetOutcome::all(targets.size(), status_of(io));
    if (io == Io::kDone) {
      limits.note_progress();
      some = gpu != nullptr ? read_to_gpu(buffer.slots, client_.copier(), staged, 0, targets,
                                          round.range, limits, round.offset)
                            : read_blocks(buffer.slots.memory, client_.copier(), staged, 0, targets,
                                          round.range, limits, round.offset);
    }
    for (size_t i = round.first; i < round.end; ++i) {
      if (!leases.items[first + i] || some.statuses[i - round.first] == Status::kOk) continue;
      outcome->fail(i, some.statuses[i - round.first]);
      // This block has failed, so erase the bytes that earlier chunks wrote to its buffer.
      if (round.offset > 0) wipe(blocks[i]);
    }
    return buffer.slots.on_gpu;
  }

  // If any block of the chunk may be corrupt, asks the node to verify the checksums. Returns false
  // if the node has revoked the lease.
  bool verify_at_node(const RemoteLeases& leases, size_t first, const Round& round, bool unseen,
                      const Memories& blocks, const CallLimits& limits, GetOutcome* outcome) {
    // `unseen` means that GPUDirect bypassed the client's checksum test. In that case, even a block
    // with status kOk may be corrupt.
    const auto unsure = [&](Status status) {
      return status == Status::kCorrupt || (unseen && status == Status::kOk);
    };
    const auto statuses = std::span(outcome->statuses).first(round.end).subspan(round.first);
    if (std::ranges::none_of(statuses, unsure)) return true;
    const wire::Verify message{leases.id, static_cast<uint32_t>(first + round.first),
                               static_cast<uint32_t>(first + round.end)};
    wire::Verified seen;
    const Io io = session_.ask(message, &seen, client_.copy_wait(limits), true);
    seen.statuses.resize(leases.items.size(), Status::kUnavailable);
    bool held = true;
    for (size_t i = round.first; i < round.end; ++i) {
      const Status there = seen.statuses[first + i];
      if (!unsure(outcome->statuses[i]) || there == Status::kOk) continue;
      if (outcome->statuses[i] == Status::kOk) wipe(blocks[i]);
      outcome->fail(i, there);
      held &= there != Status::kUnavailable || io != Io::kDone;
    }
    return held;
  }

  UcxBuffers buffers_;
  const std::unique_ptr<DataPath> tcp_ = make_tcp_path(client_);
};

}  // namespace

std::unique_ptr<DataPath> make_ucx_path(NodeClient& client) {
  return std::make_unique<UcxPath>(client);
}

}  // namespace kvstore
