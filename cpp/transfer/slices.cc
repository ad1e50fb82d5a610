#include "transfer/slices.h"

#include <numeric>

#include "gpu/gpu_call.h"

namespace kvstore {
namespace {

// One request moves at most this many bytes directly to the GPU. A request this large does not
// trigger the idle timeout, because each GPU copy within it counts as progress.
constexpr uint64_t kDirectGpuBytesMax = uint64_t{1} << 30;

// Returns the index at which each slice ends.
std::vector<size_t> ends_of_slices(std::span<const uint64_t> lengths, uint64_t total, size_t lanes,
                                   uint64_t bytes_max) {
  std::vector<size_t> ends;
  if (lanes == 1) {
    for (size_t end = 0; end < lengths.size();)
      ends.push_back(end = chunk_end(lengths, end, bytes_max));
    return ends;
  }
  // Every lane gets the same number of slices. A slice ends with the block that completes its share
  // of the bytes, so the shares leave room for one more block.
  const uint64_t share_max = bytes_max - std::min(bytes_max / 2, std::ranges::max(lengths));
  const uint64_t count = ((total - 1) / (lanes * share_max) + 1) * lanes;
  const uint64_t share = std::max<uint64_t>(1, total / count);
  uint64_t bytes = 0;
  for (size_t i = 0, first = 0; i < lengths.size(); ++i) {
    const uint64_t before = std::exchange(bytes, bytes + lengths[i]);
    if (i + 1 < lengths.size() && bytes / share == before / share) continue;
    while (first <= i) ends.push_back(first = chunk_end(lengths.first(i + 1), first, bytes_max));
  }
  return ends;
}

}  // namespace

Slicing even_slices(std::span<const uint64_t> lengths, size_t lanes, uint64_t bytes_max) {
  const uint64_t total = std::reduce(lengths.begin(), lengths.end());
  lanes = std::max<size_t>(1, std::min<size_t>({lanes, total / kSliceBytesMin, lengths.size()}));
  if (lanes > 1) bytes_max = std::min(bytes_max, kSliceBytesMax);
  if (lanes == 1 && (total <= bytes_max || lengths.size() == 1)) return {};
  return {lanes,
          [ends = ends_of_slices(lengths, total, lanes, bytes_max),
           taken = std::make_shared<std::atomic<size_t>>()](size_t) -> Slice {
            const size_t number = taken->fetch_add(1);
            if (number >= ends.size()) return {};
            const size_t first = number == 0 ? 0 : ends[number - 1];
            return {first, ends[number] - first};
          }};
}

uint64_t slice_bytes_max(const Memories& blocks, const CallLimits& limits) {
  if (gpu_of(blocks) != nullptr) return kDirectGpuBytesMax;
  return limits.idle_timeout == 0 ? UINT64_MAX : kProgressBytes;
}

GetOutcome get_in_slices(Window& window, const Slicing& slicing, const Memories& blocks,
                         const CallLimits& limits, const Fetch& fetch) {
  const auto note_answer = [&](const GetOutcome& part) {
    if (!part.statuses.empty() && part.statuses.back() <= Status::kMiss) limits.note_progress();
  };
  if (!slicing.next) {
    GetOutcome whole = fetch(0, blocks, limits);
    note_answer(whole);
    return whole;
  }
  std::mutex mutex;  // This mutex guards the next three variables.
  GetOutcome all = GetOutcome::all(blocks.size(), Status::kUnavailable);
  size_t num_begun = 0;
  Status end = Status::kOk;
  window.run({slicing.lanes, total_bytes(blocks)}, [&](size_t lane) -> uint64_t {
    const Status early = early_end(limits);
    std::unique_lock lock(mutex);
    if (end == Status::kOk && num_begun > 0) end = early;
    const Slice next = end == Status::kOk && !all.too_small ? slicing.next(lane) : Slice{};
    if (next.count == 0) return 0;
    num_begun = next.first + next.count;
    lock.unlock();
    CallLimits own = limits;
    own.path = next.path;
    // The slices share the get's allowance for blocks from SSD (get_in_steps.h).
    if (own.ssd_bytes_max != 0 && own.ssd_bytes_max != UINT64_MAX)
      own.ssd_bytes_max = std::max<uint64_t>(1, own.ssd_bytes_max * next.count / blocks.size());
    const Memories some = slice(blocks, next.first, next.first + next.count);
    const GetOutcome part = fetch(next.first, some, own);
    note_answer(part);
    lock.lock();
    all.merge(next.first, part);
    if (const Status last = part.statuses.back();
        last == Status::kTimedOut || last == Status::kCancelled)
      end = last;
    return std::max<uint64_t>(1, total_bytes(some));
  });
  if (end != Status::kOk) all.merge(num_begun, GetOutcome::all(blocks.size() - num_begun, end));
  return all;
}

}  // namespace kvstore
