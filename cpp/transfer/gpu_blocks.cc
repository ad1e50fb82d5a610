#include "transfer/gpu_blocks.h"

#include <algorithm>
#include <numeric>

#include "gpu/gpu_call.h"
#include "transfer/copy_blocks.h"
#include "transfer/gpu_staging.h"
#include "transfer/slices.h"

namespace kvstore {
namespace {

// One request moves at most this many bytes from the GPU. A request this large does not
// trigger the idle timeout, because each GPU copy within it counts as progress.
constexpr uint64_t kGpuChunkBytes = uint64_t{1} << 30;
// A load copies this much to the GPU at a time. The size is large, because the link to the GPU is
// idle between copies.
constexpr uint64_t kLoadSliceBytes = uint64_t{256} << 20;

using ItemList = std::vector<size_t>;

// Returns true if the GPU can access this stored block directly. The block must be in page-locked
// or GPU memory, and the GPU must have passed its self-test.
bool is_gpu_accessible(GpuSlots slots, std::span<const Extent> extents, const GpuCall& call) {
  const GpuPaths& paths = call.device().paths();
  return paths.direct() && (paths.pins || slots.on_gpu) &&
         std::ranges::all_of(extents, [&](const Extent& one) {
           return one.offset + one.bytes <= slots.reached_bytes;
         });
}

// Plans the GPU copies for a byte range of one block. Copies are split at every 2 MiB boundary,
// because one copy cannot span two areas that were page-locked separately.
void add_spans(GpuSlots slots, std::span<const Extent> extents, uint64_t length, ByteRange range,
               const BlockMemory& block, uint64_t at, std::vector<BlockSpan>* spans) {
  const auto taken_before = [&](uint64_t byte) {
    if (range.stride == 0) return std::clamp(byte, range.first, range.end(length)) - range.first;
    const uint64_t rest = std::clamp(byte % range.stride, range.first, range.first + range.bytes);
    return std::min(range.size(length), byte / range.stride * range.bytes + rest - range.first);
  };
  uint64_t start = 0;  // `start` is the current offset within the block.
  for (const Extent& extent : extents) {
    for (uint64_t offset = extent.offset, end = offset + extent.bytes; offset < end;) {
      const uint64_t bytes = std::min(end - offset, kFrameBytes - offset % kFrameBytes);
      const uint64_t from = taken_before(start), to = taken_before(start + bytes);
      const uintptr_t flat = reinterpret_cast<uintptr_t>(slots.memory) + offset - start;
      if (from < to) spans->push_back({&block, at + from, to - from, flat + range.first - at});
      offset += bytes;
      start += bytes;
    }
  }
}

// Takes a batch of blocks off the front of `items`. The batch's size is about `slice_bytes`.
template <class Size>
std::span<const size_t> take_slice(std::span<const size_t>& items, uint64_t slice_bytes,
                                   Size&& size_of) {
  size_t count = 0;
  for (uint64_t bytes = 0; count < items.size() && bytes < slice_bytes; ++count)
    bytes += size_of(items[count]);
  return std::exchange(items, items.subspan(count)).first(count);
}

Status write_direct(GpuSlots slots, uint64_t part_bytes, GrantBatch& grants,
                    std::span<const size_t> left, const Memories& blocks, ByteRange range,
                    const CallLimits& limits, uint64_t at) {
  GpuCall& call = *gpu_of(blocks);
  CallStream stream(call);
  Status status = Status::kOk;
  std::span<const size_t> landed;
  do {
    if (!left.empty()) {
      limits.yield_to_loads();
      status = early_end(limits);
    }
    if (status != Status::kOk) left = {};
    const auto moving = take_slice(left, call.save_slice_bytes(),
                                   [&](size_t i) { return range.size(grants.items[i].length); });
    std::vector<BlockSpan> spans;
    for (const size_t i : moving) {
      const GrantBatch::Item& item = grants.items[i];
      add_spans(slots, item.taken.extents, item.length, range, blocks[i], at, &spans);
    }
    if (!stream.move(spans, {}, GpuFlow::kFromGpu)) return Status::kUnavailable;
    if (!slots.on_gpu)
      checksum_slots(slots.memory, call.device().checkers(), part_bytes, grants, landed, range);
    if (!stream.wait()) return Status::kUnavailable;
    landed = moving;
    if (!landed.empty()) limits.note_progress();
  } while (!landed.empty());
  return status;
}

void read_direct(GpuSlots slots, std::span<const std::optional<Found>> items,
                 std::span<const size_t> left, const Memories& blocks, ByteRange range,
                 const CallLimits& limits, uint64_t at, GetOutcome* outcome) {
  GpuCall& call = *gpu_of(blocks);
  CallStream stream(call);
  const FlatStride flat{range.stride == 0 ? 0 : range.bytes, range.stride};
  const bool checks = !slots.on_gpu && (!slots.is_pool || call.device().paths().checks_local_loads);
  while (!left.empty()) {
    const auto moving =
        take_slice(left, kLoadSliceBytes, [&](size_t i) { return outcome->bytes[i]; });
    Status status = early_end(limits);
    if (status == Status::kOk) {
      std::vector<BlockSpan> spans;
      for (const size_t i : moving)
        add_spans(slots, items[i]->extents, items[i]->length, range, blocks[i], at, &spans);
      if (stream.move(spans, flat, GpuFlow::kToGpu) && checks) {
        for (const size_t i :
             find_corrupt(slots.memory, call.device().checkers(), items, moving, range))
          outcome->fail(i, Status::kCorrupt);
      }
      if (!stream.wait()) status = Status::kUnavailable;
      limits.note_progress();
    }
    for (size_t i = 0; status != Status::kOk && i < moving.size(); ++i)
      outcome->fail(moving[i], status);
  }
}

}  // namespace

Status write_from_gpu(GpuSlots slots, Copier& copier, uint64_t part_bytes, GrantBatch& grants,
                      const Memories& blocks, ByteRange range, const CallLimits& limits,
                      uint64_t at) {
  ItemList reached, staged;
  for (size_t i = 0; i < grants.items.size(); ++i) {
    if (grants.statuses[i] != Status::kOk) continue;
    (is_gpu_accessible(slots, grants.items[i].taken.extents, *gpu_of(blocks)) ? reached : staged)
        .push_back(i);
  }
  if (!reached.empty()) {
    const Status status =
        write_direct(slots, part_bytes, grants, reached, blocks, range, limits, at);
    if (status != Status::kOk) return status;
  }
  if (staged.empty()) return Status::kOk;
  return write_staged(
      pick(std::span(blocks), staged), false, limits, [&](size_t first, auto& on_host) {
        const auto items = std::span(staged).subspan(first, on_host.size());
        GrantBatch some;
        some.items = pick<GrantBatch::Item>(grants.items, items);
        some.statuses.assign(items.size(), Status::kOk);
        const Status status =
            write_blocks(slots.memory, copier, part_bytes, some, on_host, range, limits, at);
        for (size_t i = 0; i < items.size(); ++i)
          grants.items[items[i]].parts = std::move(some.items[i].parts);
        return status;
      });
}

GetOutcome read_to_gpu(GpuSlots slots, Copier& copier, const LeaseBatch& leases, size_t first,
                       const Memories& blocks, ByteRange range, const CallLimits& limits,
                       uint64_t at) {
  GetOutcome outcome = GetOutcome::all(blocks.size(), Status::kMiss);
  const auto items = std::span(leases.items).subspan(first, blocks.size());
  ItemList reached, staged;
  for (size_t i = 0; i < items.size(); ++i) {
    if (!items[i]) continue;
    outcome.statuses[i] = Status::kOk;
    outcome.bytes[i] = range.size(items[i]->length);
    if (at + outcome.bytes[i] > blocks[i].bytes() && !outcome.too_small)
      outcome.too_small = {i, at + outcome.bytes[i]};
    (is_gpu_accessible(slots, items[i]->extents, *gpu_of(blocks)) ? reached : staged).push_back(i);
  }
  if (outcome.too_small) return outcome;
  if (!reached.empty()) read_direct(slots, items, reached, blocks, range, limits, at, &outcome);
  for (const size_t i : reached) {
    if (outcome.statuses[i] == Status::kCorrupt) wipe(blocks[i]);
  }
  if (staged.empty()) return outcome;
  const auto fetch = [&](size_t from, const Memories& on_gpu, const CallLimits& own) {
    LeaseBatch some;
    some.items = pick(items, std::span(staged).subspan(from, on_gpu.size()));
    const auto read = [&](size_t i, const Memories& into, ByteRange bytes) {
      return read_blocks(slots.memory, copier, some, i, into, bytes, own, at);
    };
    return fill_staged(
        on_gpu, [&](auto& on_host) { return read_range(some, on_host, range, true, read); }, at);
  };
  const Memories targets = pick(std::span(blocks), staged);
  const GetOutcome rest =
      get_in_slices(copier.window(), even_slices(lengths_of(targets), kStagedLanes, kSliceBytesMax),
                    targets, limits, fetch);
  for (size_t i = 0; i < staged.size(); ++i) outcome.merge(staged[i], rest, i);
  return outcome;
}

// Splits a large put into requests of at most a quarter of the node's memory. The limit is needed
// because each request ties up its memory until it commits.
PutOutcome put_from_gpu(Transport& transport, const PutRequest& request, const Memories& blocks,
                        const CallLimits& limits) {
  const uint64_t most = std::min(kGpuChunkBytes, transport.pool_bytes() / 4);
  const auto end_of = [&](size_t first) { return chunk_end(request.lengths, first, most); };
  const auto put_chunk = [&](const PutRequest& chunk, size_t first, size_t end, CallLimits own) {
    if (gpu_of(blocks)->failed()) return PutOutcome::all(end - first, Status::kUnavailable);
    own.idle_timeout = limits.idle_timeout;
    return transport.put_in_steps(chunk, slice(blocks, first, end), own);
  };
  return put_in_chunks(request, limits, end_of, put_chunk);
}

// Reads blocks into GPU memory. A large get retries its misses, because the node may only have
// lacked the DRAM or the time to load them from SSD.
GetOutcome get_to_gpu(KeySpan keys, const Memories& blocks, const CallLimits& limits,
                      const GetWhole& get) {
  GetOutcome outcome = GetOutcome::all(blocks.size(), Status::kUnavailable);
  ItemList asked(blocks.size());
  std::iota(asked.begin(), asked.end(), 0);
  while (!gpu_of(blocks)->failed()) {
    const std::vector<BlockMemory> targets = pick(std::span(blocks), asked);
    const GetOutcome got = get(pick(keys, asked), targets, limits);
    // Collect the misses for a retry. Before wire version 5, a node with full DRAM reports blocks
    // on SSD as misses.
    ItemList missed;
    for (size_t i = 0; i < asked.size(); ++i) {
      outcome.merge(asked[i], got, i);
      if (got.statuses[i] == Status::kMiss) missed.push_back(asked[i]);
    }
    outcome.left_on_ssd = got.left_on_ssd;  // A retry may have fetched what was left before.
    if (missed.empty() || got.too_small || total_bytes(targets) <= kProgressBytes ||
        std::ranges::count(got.statuses, Status::kOk) == 0)
      break;
    if (early_end(limits) != Status::kOk) break;
    asked = std::move(missed);
  }
  return outcome;
}

}  // namespace kvstore
