#include "transfer/gpu_staging.h"

#include <algorithm>
#include <optional>

#include "gpu/gpu_call.h"
#include "gpu/packing.h"

namespace kvstore {
namespace {

// A save with a short idle timeout uses chunks of this size, so that each finishes in time.
constexpr uint64_t kStagedBytesMin = uint64_t{8} << 20;
// Large chunks need fewer GPU copies, and keep all of a client's connections busy.
constexpr uint64_t kStagedBytesMax = uint64_t{32} << 20;
constexpr Nanos kLongIdleTimeout = 4'000 * kMillisecond;

// A StagedChunk is a batch of blocks that is copied between the GPU and a host buffer. It holds
// each block's address on both sides.
struct StagedChunk {
  std::span<const BlockMemory> on_gpu;
  std::vector<BlockMemory> on_host;
  // `packing` describes the layout of the blocks in the host buffer. It is set only for plain DMA
  // copies, which are the fallback when the GPU cannot run kvstore's copy kernel.
  std::optional<Packing> packing;
};

// The Staging class double-buffers the copies between host and GPU for one thread.
class Staging {
 public:
  Staging(const Memories& blocks, GpuFlow flow, const CallLimits& limits)
      : blocks_(blocks),
        lengths_(lengths_of(blocks)),
        chunk_bytes_(limits.idle_timeout != 0 && limits.idle_timeout < kLongIdleTimeout
                         ? kStagedBytesMin
                         : std::clamp(total_bytes(blocks) / 4, kStagedBytesMin, kStagedBytesMax)),
        stream_(*gpu_of(blocks), flow == GpuFlow::kFromGpu) {}

  size_t end_of(size_t first) const { return chunk_end(lengths_, first, chunk_bytes_); }

  // Switches to the other of the two staging buffers, and assigns space there to blocks
  // [first, end). Returns nullopt on error.
  std::optional<StagedChunk> take(size_t first, size_t end) {
    buffer_index_ = 1 - buffer_index_;
    StagedChunk chunk{std::span(blocks_).subspan(first, end - first), {}, {}};
    uint64_t bytes = 0;
    for (const BlockMemory& block : chunk.on_gpu) bytes += block.bytes();
    uint8_t* next = stream_.memory(buffer_index_, bytes);
    if (next == nullptr) return std::nullopt;
    if (!gpu_of(blocks_)->device().paths().direct()) {
      chunk.on_host = chunk.packing.emplace(chunk.on_gpu, next).on_host();
      return chunk;
    }
    for (const BlockMemory& block : chunk.on_gpu) {
      chunk.on_host.emplace_back(reinterpret_cast<uintptr_t>(next), block.bytes());
      next += block.bytes();
    }
    return chunk;
  }

  // Waits for the previous copy, and then starts copying `chunk`. `bytes` holds the length to copy
  // for each block, and `at` is the starting offset in each GPU block.
  bool begin(const StagedChunk& chunk, std::span<const uint64_t> bytes, GpuFlow flow,
             uint64_t at = 0) {
    std::vector<DeviceCopy> copies;
    std::vector<BlockSpan> spans;
    for (size_t i = 0; i < bytes.size(); ++i) {
      if (bytes[i] == 0) continue;
      if (chunk.packing) {
        chunk.packing->add_copies(i, bytes[i], &copies);
      } else {
        spans.push_back({&chunk.on_gpu[i], at, bytes[i], chunk.on_host[i].origin()});
      }
    }
    return wait() && (chunk.packing ? stream_.copy(copies, flow) : stream_.move(spans, {}, flow));
  }

  // Copies blocks [first, end) from the GPU to the host, and returns them. It also starts copying
  // the next chunk, [end, next_end), in the background.
  std::optional<StagedChunk> download(size_t first, size_t end, size_t next_end) {
    std::optional<StagedChunk> here = ahead_ ? std::exchange(ahead_, {}) : request(first, end);
    if (!wait()) return std::nullopt;
    if (next_end > end) ahead_ = request(end, next_end);
    return here;
  }

  bool wait() { return stream_.wait(); }

 private:
  std::optional<StagedChunk> request(size_t first, size_t end) {
    std::optional<StagedChunk> chunk = take(first, end);
    if (chunk) begin(*chunk, std::span(lengths_).subspan(first, end - first), GpuFlow::kFromGpu);
    return chunk;
  }

  const Memories& blocks_;
  const std::vector<uint64_t> lengths_;
  const uint64_t chunk_bytes_;
  CallStream stream_;
  size_t buffer_index_ = 1;
  std::optional<StagedChunk> ahead_;
};

// Returns which of a put's blocks are already stored, and marks them as recently used.
std::vector<bool> find_and_touch_stored(Transport& transport, const PutRequest& request) {
  const KeySpan keys = request.keys.subspan(request.skip);
  std::vector<bool> none(keys.size());
  if (request.version != 0 && request.version != transport.version()) return none;
  try {
    std::vector<bool> held = transport.exists(keys);
    std::vector<BlockKey> touched(request.keys.data(), keys.data());
    for (size_t i = 0; i < keys.size(); ++i) {
      if (held[i]) touched.push_back(keys[i]);
    }
    if (touched.size() == request.skip) return none;
    return transport.apply(KeyOperation::kTouch, touched) == touched.size() ? held : none;
  } catch (const std::system_error&) {
    // Ignore the error here, because the put that follows will report it.
    return none;
  }
}

}  // namespace

GetOutcome fill_staged(const Memories& blocks,
                       const std::function<GetOutcome(const Memories&)>& fetch, uint64_t at) {
  Staging staging(blocks, GpuFlow::kToGpu, {});
  const std::optional<StagedChunk> chunk = staging.take(0, blocks.size());
  if (!chunk) return GetOutcome::all(blocks.size(), Status::kUnavailable);
  GetOutcome outcome = fetch(chunk->on_host);
  std::vector<uint64_t> arrived(blocks.size());
  for (size_t i = 0; i < arrived.size() && !outcome.too_small; ++i)
    arrived[i] = outcome.statuses[i] == Status::kOk ? outcome.bytes[i] : 0;
  staging.begin(*chunk, arrived, GpuFlow::kToGpu, at);
  return outcome;
}

PutOutcome put_staged(Transport& transport, const PutRequest& request, const Memories& blocks,
                      const CallLimits& limits) {
  const std::vector<bool> held = find_and_touch_stored(transport, request);
  Staging staging(blocks, GpuFlow::kFromGpu, limits);
  // Keep new blocks and already stored blocks in separate chunks. Only the new ones need to be
  // copied from the GPU.
  const auto end_of = [&](size_t first) {
    const size_t most = held[first] ? held.size() : staging.end_of(first);
    size_t end = first + 1;
    while (end < most && held[end] == held[first]) ++end;
    return end;
  };
  const auto put_chunk = [&](const PutRequest& chunk, size_t first, size_t end,
                             const CallLimits& own) {
    if (held[first]) return PutOutcome::all(end - first, Status::kExists);
    own.yield_to_loads();
    const bool more = end < held.size() && !held[end];
    const std::optional<StagedChunk> here = staging.download(first, end, more ? end_of(end) : end);
    if (!here) return PutOutcome::all(end - first, Status::kUnavailable);
    return transport.put(chunk, here->on_host, own);
  };
  return put_in_chunks(request, limits, end_of, put_chunk);
}

Status write_staged(const Memories& blocks, bool at_once, const CallLimits& limits,
                    const WriteStaged& write) {
  Staging staging(blocks, GpuFlow::kFromGpu, limits);
  const auto end_of = [&](size_t first) {
    return at_once || first == blocks.size() ? blocks.size() : staging.end_of(first);
  };
  for (size_t first = 0, end = 0; first < blocks.size(); first = end) {
    end = end_of(first);
    const std::optional<StagedChunk> here = staging.download(first, end, end_of(end));
    const Status status = here ? write(first, here->on_host) : Status::kUnavailable;
    if (status != Status::kOk) return status;
    limits.note_progress();
  }
  return Status::kOk;
}

void wipe(const BlockMemory& block) {
  if (block.gpu() == nullptr) return zero(block);
  fill_staged({block}, [](const Memories& on_host) {
    zero(on_host[0]);
    return GetOutcome{{Status::kOk}, {on_host[0].bytes()}, {}};
  });
}

}  // namespace kvstore
