// The UCX path: whoever receives bytes reads them from the other side's registered memory.
//
// put: reserve → copy with checksum into a staging buffer → the node reads that into the granted
//   slots and checks → commit.
// get: lookup → read the slots into a staging buffer → copy and check → release. A slot that was
//   reused meanwhile has other bytes, which the checksums show.
// With GPUDirect the node reads blocks from GPU memory and takes the checksums; in a get the NIC
// writes them there while the node checks the leased blocks. The client never sees those bytes, so
// only the NICs' own checksums guard them in transit.
#include <algorithm>

#include "client/node_client.h"
#include "node/copy_blocks.h"

namespace kvstore {
namespace {

// What passes through the staging buffer at once: the range of items [first, end), or some whole
// parts of one item that is longer than the buffer.
struct Round {
  size_t first, end;
  ByteRange range;
  uint64_t offset;  // in the caller's memory
  uint64_t bytes;
};

// `sizes` has the size of each item's range, or zero for an item that does not move.
template <class PartBytes>
std::vector<Round> plan_rounds(const std::vector<uint64_t>& sizes, ByteRange range,
                               PartBytes&& part_bytes_of) {
  std::vector<Round> rounds;
  for (size_t first = 0, end = 0; first < sizes.size(); first = end) {
    end = chunk_end(sizes, first, kPassageBytes);
    uint64_t bytes = 0;
    for (size_t i = first; i < end; ++i) bytes += sizes[i];
    if (bytes > 0 && bytes <= kPassageBytes) rounds.push_back({first, end, range, 0, bytes});
    if (bytes <= kPassageBytes) continue;
    const uint64_t part = part_bytes_of(first);
    const uint64_t most = std::max<uint64_t>(1, kPassageBytes / part) * part;
    for (uint64_t at = 0; at < bytes; at += most) {
      const uint64_t some = std::min(most, bytes - at);
      rounds.push_back({first, end, {range.first + at, some}, at, some});
    }
  }
  return rounds;
}

// Returns the extents of a block whose range is at `offset` of the staging buffer. The bytes before
// the range are never touched.
Extents staged_extents(uint64_t offset, ByteRange range, uint64_t bytes) {
  if (range.first == 0) return {{offset, bytes}};
  return {{0, range.first}, {offset, bytes}};
}

// Adds the reads that bring a leased block's range to `target`, and returns its size.
uint64_t add_reads(const Found& block, ByteRange range, uint8_t* target,
                   std::vector<Window::Piece>* pieces) {
  const uint64_t end = range.end(block.length);
  uint64_t start = 0;  // of the extent, in the block
  for (const Extent& extent : block.extents) {
    const uint64_t from = std::max(range.first, start);
    const uint64_t to = std::min(end, start + extent.bytes);
    if (from < to)
      pieces->push_back({target + (from - range.first), {extent.offset + from - start, to - from}});
    start += extent.bytes;
  }
  return end - range.first;
}

// GPU memory of ours that NICs can reach (GPUDirect).
struct DirectMemory {
  std::unique_ptr<DeviceMemory> memory;
  std::unique_ptr<Fabric::Region> region;  // It is deregistered before the memory is freed.
  bool used = false;
};

class UcxPath final : public DataPath {
 public:
  using DataPath::DataPath;
  const char* name() const override { return "ucx"; }
  std::string reason() const override {
    const auto window = session_.window(session_.incarnation());
    return session_.reason() + (window == nullptr ? "" : window->gpus());
  }
  bool inlines(const Memories& blocks) const override {
    return DataPath::inlines(blocks) && direct_at(blocks) == nullptr;
  }

  Status write(RemoteGrants& grants, const Memories& blocks, ByteRange range,
               const CallLimits& limits) override {
    const auto window = session_.window(grants.incarnation);
    if (window == nullptr) return Status::kUnavailable;  // The node that granted them is gone.
    if (const DirectMemory* const memory = direct_at(blocks))
      return write_direct(*window, *memory, grants, blocks, limits);
    std::vector<uint64_t> sizes(blocks.size());
    for (size_t i = 0; i < sizes.size(); ++i)
      sizes[i] = grants.statuses[i] == Status::kOk ? range.size(grants.items[i].length) : 0;
    for (const Round& round :
         plan_rounds(sizes, range, [&](size_t) { return grants.part_bytes; })) {
      const Status status = write_staged(*window, grants, round, blocks, limits);
      if (status != Status::kOk) return status;
    }
    return Status::kOk;
  }

  GetOutcome read(const RemoteLeases& leases, size_t first, const Memories& blocks, ByteRange range,
                  const CallLimits& limits) override {
    GetOutcome outcome = GetOutcome::all(blocks.size(), Status::kMiss);
    outcome.too_small = find_too_small(leases, first, blocks, range);
    if (outcome.too_small) return outcome;
    const auto items = std::span(leases.items).subspan(first, blocks.size());
    const auto window = leases.ended ? nullptr : session_.window(leases.incarnation);
    std::vector<uint64_t> sizes(items.size());
    for (size_t i = 0; i < items.size(); ++i) {
      if (!items[i]) continue;
      sizes[i] = outcome.bytes[i] = range.size(items[i]->length);
      outcome.statuses[i] = Status::kOk;
    }
    const bool direct = direct_at(blocks) != nullptr;
    if (window == nullptr || direct) {
      outcome.revoked = window == nullptr && !blocks.empty();
      const Status status =
          window ? read_direct(*window, items, blocks, range, limits) : Status::kUnavailable;
      for (size_t i = 0; i < items.size(); ++i) {
        if (items[i] && status != Status::kOk) outcome.fail(i, status);
      }
    } else {
      for (const Round& round :
           plan_rounds(sizes, range, [&](size_t i) { return items[i]->part_bytes; })) {
        if (round.offset == 0 || outcome.statuses[round.first] == Status::kOk)
          read_staged(*window, items, round, blocks, limits, &outcome);
      }
    }
    verify_at_node(leases, first, direct ? Status::kOk : Status::kCorrupt, limits, &outcome);
    return outcome;
  }

  std::shared_ptr<const DeviceMemory> direct(const Device& device) override {
    const auto window = session_.window(session_.incarnation());
    if (window == nullptr || !window->reaches_gpus()) return nullptr;
    std::unique_lock lock(mutex_);
    const auto idle = std::ranges::find_if(
        directs_, [&](const auto& one) { return !one->used && &one->memory->device() == &device; });
    DirectMemory* one = idle == directs_.end() ? nullptr : idle->get();
    if (one == nullptr) {
      lock.unlock();
      auto made = make_direct(device, *window);
      if (made == nullptr) return nullptr;
      lock.lock();
      one = directs_.emplace_back(std::move(made)).get();
    }
    one->used = true;
    return {one->memory.get(), [this, one](const DeviceMemory*) {
              const std::lock_guard again(mutex_);
              one->used = false;
            }};
  }

 private:
  using Items = std::span<const std::optional<Found>>;

  // ---- through a staging buffer

  Status write_staged(Window& window, GrantBatch& grants, const Round& round,
                      const Memories& blocks, const CallLimits& limits) {
    const Window::StagingBuffer buffer(window, round.bytes);
    if (!buffer) return Status::kUnavailable;
    wire::Fetch message;
    message.attempt = grants.id;
    message.first = round.range.first;
    message.bytes = round.range.bytes;
    message.source = reinterpret_cast<uintptr_t>(buffer.memory());
    message.key = buffer.key();
    uint64_t at = 0;
    GrantBatch staged;  // It has the same items, with slots in the buffer.
    staged.items = slice(grants.items, round.first, round.end);
    staged.statuses = slice(grants.statuses, round.first, round.end);
    for (size_t i = round.first; i < round.end; ++i) {
      if (grants.statuses[i] != Status::kOk) continue;
      const uint64_t size = round.range.size(grants.items[i].length);
      staged.items[i - round.first].taken.extents = staged_extents(at, round.range, size);
      message.items.push_back(static_cast<uint32_t>(i));
      at += size;
    }
    Status status =
        write_blocks(buffer.memory(), client_.copier(), grants.part_bytes, staged,
                     slice(blocks, round.first, round.end), round.range, limits, round.offset);
    // Without a reply the node may still read the buffer when another put has it. That is harmless,
    // because these items are then never committed.
    wire::Fetched fetched;
    if (status == Status::kOk) status = let_node_read(message, &fetched, limits);
    for (size_t i = round.first; status == Status::kOk && i < round.end; ++i)
      grants.items[i].parts = std::move(staged.items[i - round.first].parts);
    return status;
  }

  Status let_node_read(wire::Fetch& message, wire::Fetched* fetched, const CallLimits& limits) {
    const Patience wait = client_.copy_wait(limits);
    message.wait_ns = wait.deadline - monotonic_now();
    const Io io = session_.ask(message, fetched, wait, false);
    if (io != Io::kDone) return status_of(io);
    // The node gives up at the same deadline, and its answer may overtake our own timeout.
    const bool late = fetched->status == Status::kUnavailable && monotonic_now() >= wait.deadline;
    return late ? Status::kTimedOut : fetched->status;
  }

  void read_staged(Window& window, Items items, const Round& round, const Memories& blocks,
                   const CallLimits& limits, GetOutcome* outcome) {
    const Window::StagingBuffer buffer(window, round.bytes);
    LeaseBatch staged;  // It has the same items, with slots in the buffer.
    staged.items.assign(&items[round.first], &items[round.first] + (round.end - round.first));
    std::vector<Window::Piece> pieces;
    uint64_t at = 0;
    for (auto& item : staged.items) {
      if (!item || !buffer) continue;
      const uint64_t size = add_reads(*item, round.range, buffer.memory() + at, &pieces);
      item->extents = staged_extents(at, round.range, size);
      at += size;
    }
    const Io io = buffer ? window.read(pieces, client_.copy_wait(limits)) : Io::kLost;
    const GetOutcome some = io != Io::kDone ? GetOutcome::all(staged.items.size(), status_of(io))
                                            : read_blocks(buffer.memory(), client_.copier(), staged,
                                                          0, slice(blocks, round.first, round.end),
                                                          round.range, limits, round.offset);
    for (size_t i = round.first; i < round.end; ++i) {
      if (!items[i] || some.statuses[i - round.first] == Status::kOk) continue;
      outcome->fail(i, some.statuses[i - round.first]);
      if (round.offset > 0) zero(blocks[i]);  // Earlier rounds have filled some of it.
    }
  }

  // The node checks the blocks whose status is `unsure`. Those may be damaged, their lease may have
  // been revoked, or the client has not seen their bytes.
  void verify_at_node(const RemoteLeases& leases, size_t first, Status unsure,
                      const CallLimits& limits, GetOutcome* outcome) {
    if (std::ranges::count(outcome->statuses, unsure) == 0) return;
    const size_t end = first + outcome->statuses.size();
    const wire::Verify message{leases.id, static_cast<uint32_t>(first), static_cast<uint32_t>(end)};
    wire::Verified seen;
    const Io io = session_.ask(message, &seen, client_.copy_wait(limits), true);
    seen.statuses.resize(leases.items.size(), Status::kUnavailable);
    for (size_t i = first; i < end; ++i) {
      if (outcome->statuses[i - first] != unsure || seen.statuses[i] == Status::kOk) continue;
      outcome->fail(i - first, seen.statuses[i]);
      outcome->revoked |= seen.statuses[i] == Status::kUnavailable && io == Io::kDone;
    }
  }

  // ---- GPUDirect. The node may have restarted without it, so each call checks reaches_gpus().

  // The node reads each run of granted blocks where it is, with one request.
  Status write_direct(Window& window, const DirectMemory& memory, GrantBatch& grants,
                      const Memories& blocks, const CallLimits& limits) {
    if (!window.reaches_gpus()) return Status::kUnavailable;
    const auto granted = [&](size_t i) {
      return i < blocks.size() && grants.statuses[i] == Status::kOk;
    };
    for (size_t first = 0; first < blocks.size(); ++first) {
      if (!granted(first)) continue;
      wire::Fetch message;
      message.attempt = grants.id;
      message.bytes = UINT64_MAX;
      message.source = blocks[first].origin();
      message.key = memory.region->key();
      size_t end = first;
      while (granted(end)) message.items.push_back(static_cast<uint32_t>(end++));
      wire::Fetched fetched;
      fetched.status = Status::kOk;  // It changes only if the node replies.
      const Status status = let_node_read(message, &fetched, limits);
      if (fetched.status != Status::kOk && !limits.passed()) window.lose_gpus();
      if (status != Status::kOk) return status;
      auto checksum = fetched.checksums.begin();
      for (; first < end; ++first) {
        for (auto& part : grants.items[first].parts) {
          if (checksum != fetched.checksums.end()) part = *checksum++;
        }
      }
    }
    return Status::kOk;
  }

  Status read_direct(Window& window, Items items, const Memories& blocks, ByteRange range,
                     const CallLimits& limits) {
    if (!window.reaches_gpus()) return Status::kUnavailable;
    std::vector<Window::Piece> pieces;
    for (size_t i = 0; i < items.size(); ++i) {
      if (items[i])
        add_reads(*items[i], range, reinterpret_cast<uint8_t*>(blocks[i].origin()), &pieces);
    }
    const Status status = status_of(window.read(pieces, client_.copy_wait(limits)));
    if (status == Status::kUnavailable) window.lose_gpus();
    return status;
  }

  // Returns null if the GPU is full, or if the NIC cannot reach it.
  std::unique_ptr<DirectMemory> make_direct(const Device& device, Window& window) {
    std::string error;
    auto made = std::make_unique<DirectMemory>();
    made->memory = device.allocate(Transport::kDirectBytes, &error);
    if (made->memory == nullptr) return nullptr;
    made->region = window.lend(made->memory->bytes(), &error);
    const Window::Piece some{made->memory->bytes().data(), {0, 8}};
    if (made->region != nullptr && window.read({&some, 1}, session_.default_wait()) == Io::kDone &&
        device.see_card(&error))
      return made;
    window.lose_gpus();
    return nullptr;
  }

  // Returns the GPU memory that these blocks are in, or null if they are in host memory.
  const DirectMemory* direct_at(const Memories& blocks) const {
    if (blocks.empty() || blocks[0].runs() != nullptr) return nullptr;
    const std::lock_guard lock(mutex_);
    for (const auto& one : directs_) {
      const auto start = reinterpret_cast<uintptr_t>(one->memory->bytes().data());
      if (blocks[0].origin() - start < Transport::kDirectBytes) return one.get();
    }
    return nullptr;
  }

  mutable std::mutex mutex_;
  std::vector<std::unique_ptr<DirectMemory>> directs_;  // guarded by mutex_
};

}  // namespace

std::unique_ptr<DataPath> make_ucx_path(NodeClient& client) {
  return std::make_unique<UcxPath>(client);
}

}  // namespace kvstore
