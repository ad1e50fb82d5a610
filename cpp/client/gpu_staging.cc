#include "client/gpu_staging.h"

#include <algorithm>
#include <optional>
#include <thread>

#include "memory/packing.h"

namespace kvstore {
namespace {

// A staged chunk is so long that starting a copy does not count, and so short that the CPU's cache
// may hold it.
constexpr uint64_t kStagedBytes = uint64_t{8} << 20;
static_assert(2 * kStagedBytes <= Transport::kDirectBytes);
// A call with an idle timeout makes progress each time this much host memory has moved.
constexpr uint64_t kProgressBytes = uint64_t{16} << 20;
// GPUDirect orders a block by one copy a piece, which is too slow for shorter pieces.
constexpr uint64_t kDirectPieceBytesMin = 4096;
// An engine's step takes milliseconds; querying an event costs a few microseconds.
constexpr std::chrono::microseconds kEventPoll{50};

bool may_go_direct(const BlockMemory& block) {
  const auto is_long = [](const StridedRun& run) {
    return run.piece_bytes >= kDirectPieceBytesMin;
  };
  return block.bytes() <= kStagedBytes &&
         (block.runs() == nullptr || std::ranges::all_of(*block.runs(), is_long));
}

// One call's double-buffered staging. After an error nothing moves any more.
class Staging {
 public:
  Staging(Transport& transport, const std::vector<BlockMemory>& blocks, const DeviceUse& gpu,
          bool direct)
      : blocks_(blocks), gpu_(gpu), stream_(gpu.device->take_lane(&error_)) {
    if (direct && std::ranges::all_of(blocks, may_go_direct))
      direct_ = transport.direct(*gpu.device);
  }
  ~Staging() {  // It also waits for copies that were begun in vain.
    if (stream_ != nullptr && wait()) gpu_.device->give_lane(std::move(stream_));
  }
  const std::string& error() const { return error_; }

  // Waits until the GPU has done the work that was submitted before the call.
  Status wait_for_events(const CallLimits& limits) {
    for (const auto& event : gpu_.marks) {
      while (error_.empty() && !event->done(&error_)) {
        if (const Status early = early_end(limits); early != Status::kOk) return early;
        std::this_thread::sleep_for(kEventPoll);
      }
    }
    return error_.empty() ? Status::kOk : Status::kUnavailable;
  }

  // Lays blocks [first, end) out in the half that was not used last; nothing after an error.
  std::optional<Packing> take(size_t first, size_t end) {
    if (!error_.empty()) return std::nullopt;
    half_ = 1 - half_;
    const auto chunk = std::span(blocks_).subspan(first, end - first);
    if (direct_ != nullptr)
      return Packing::in_order(chunk, &direct_->bytes()[half_ * kStagedBytes]);
    uint8_t* const memory =
        stream_->memory(half_, total_bytes(slice(blocks_, first, end)), &error_);
    if (memory == nullptr) return std::nullopt;
    return std::optional<Packing>(std::in_place, chunk, memory);
  }

  // Begins to copy blocks [first, end) from the GPU.
  std::optional<Packing> download(size_t first, size_t end) {
    std::optional<Packing> chunk = take(first, end);
    std::vector<DeviceCopy> copies;
    for (size_t i = first; chunk && i < end; ++i)
      chunk->add_copies(i - first, blocks_[i].bytes(), &copies);
    if (chunk) stream_->to_host(copies, &error_);
    return chunk;
  }

  // Begins to copy the blocks of a chunk that have arrived to the GPU.
  void upload(const Packing& chunk, const GetOutcome& outcome) {
    std::vector<DeviceCopy> copies;
    for (size_t i = 0; i < outcome.statuses.size(); ++i) {
      if (outcome.statuses[i] == Status::kOk) chunk.add_copies(i, outcome.bytes[i], &copies);
    }
    if (!error_.empty() || copies.empty()) return;
    if (direct_ == nullptr || gpu_.device->see_card(&error_)) stream_->to_device(copies, &error_);
  }

  // Waits for the copies that were begun. Returns false after an error.
  bool wait() { return error_.empty() && stream_->wait(&error_); }

 private:
  const std::vector<BlockMemory>& blocks_;
  const DeviceUse& gpu_;
  std::string error_;
  std::shared_ptr<const DeviceMemory> direct_;  // It is null without GPUDirect.
  std::unique_ptr<DeviceLane> stream_;          // It ends first, because its copies use direct_.
  size_t half_ = 1;
};

// Returns which of a put's blocks are held and need not leave the GPU. The touch marks them as
// used, as the put would, and confirms them: a cluster's index may be late.
std::vector<bool> find_held(Transport& transport, const PutRequest& request) {
  const std::span<const BlockKey> keys = request.keys.subspan(request.skip);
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
  } catch (const std::system_error&) {  // The put itself reports that the node does not answer.
    return none;
  }
}

PutOutcome put_from_gpu(Transport& transport, const PutRequest& request,
                        const std::vector<BlockMemory>& blocks, const DeviceUse& gpu,
                        const CallLimits& limits) {
  const std::vector<bool> held = find_held(transport, request);
  const auto end_of = [&](size_t first) {  // Either all blocks of a chunk are held, or none.
    const size_t most = held[first] ? held.size() : chunk_end(request.lengths, first, kStagedBytes);
    size_t end = first + 1;
    while (end < most && held[end] == held[first]) ++end;
    return end;
  };
  Staging staging(transport, blocks, gpu, true);
  std::optional<Packing> next;  // the chunk that is being downloaded ahead
  const auto put_chunk = [&](const PutRequest& chunk, size_t first, size_t end,
                             const CallLimits& own) {
    if (held[first]) return PutOutcome::all(end - first, Status::kExists);
    own.yield_to_loads();
    const Status ready = staging.wait_for_events(own);
    if (ready != Status::kOk) return PutOutcome::all(end - first, ready);
    const std::optional<Packing> here =
        next ? std::exchange(next, {}) : staging.download(first, end);
    if (!staging.wait()) return PutOutcome::all(end - first, Status::kUnavailable);
    if (end < held.size() && !held[end]) next = staging.download(end, end_of(end));
    return transport.put(chunk, here->on_host(), own);
  };
  PutOutcome outcome = put_in_chunks(request, limits, end_of, put_chunk);
  outcome.device_error = staging.error();
  return outcome;
}

}  // namespace

PutOutcome put_blocks(Transport& transport, const PutRequest& request,
                      const std::vector<BlockMemory>& blocks, const DeviceUse* gpu,
                      const CallLimits& limits) {
  limits.yield_to_loads();
  if (gpu != nullptr) return put_from_gpu(transport, request, blocks, *gpu, limits);
  if (limits.idle_timeout == 0) return transport.put(request, blocks, limits);
  const auto end_of = [&](size_t first) {
    return chunk_end(request.lengths, first, kProgressBytes);
  };
  return put_in_chunks(request, limits, end_of,
                       [&](auto& chunk, size_t first, size_t end, auto& own) {
                         return transport.put(chunk, slice(blocks, first, end), own);
                       });
}

Status write_blocks(Transport& transport, GrantBatch& grants,
                    const std::vector<BlockMemory>& blocks, const DeviceUse* gpu, ByteRange range,
                    const CallLimits& limits, std::string* device_error) {
  if (gpu == nullptr) return transport.write(grants, blocks, range, limits);
  Staging staging(transport, blocks, *gpu, false);
  Status status = staging.wait_for_events(limits);
  if (status == Status::kOk) {
    const std::optional<Packing> staged = staging.download(0, blocks.size());
    status = staged && staging.wait() ? transport.write(grants, staged->on_host(), range, limits)
                                      : Status::kUnavailable;
  }
  *device_error = staging.error();
  return status;
}

GetOutcome get_blocks(Transport& transport, std::span<const BlockKey> keys,
                      const std::vector<BlockMemory>& blocks, const DeviceUse* gpu, ByteRange range,
                      const CallLimits& limits) {
  return fill_blocks(transport, blocks, gpu, range, limits,
                     [&](size_t first, auto& some, auto& own) {
                       return transport.get(keys.subspan(first, some.size()), some, range, own);
                     });
}

GetOutcome fill_blocks(Transport& transport, const std::vector<BlockMemory>& blocks,
                       const DeviceUse* gpu, ByteRange range, const CallLimits& limits,
                       const Fetch& fetch) {
  if (gpu == nullptr && limits.idle_timeout == 0) return fetch(0, blocks, limits);
  const std::vector<uint64_t> lengths = lengths_of(blocks);
  const auto end_of = [&](size_t first) {
    return chunk_end(lengths, first, gpu == nullptr ? kProgressBytes : kStagedBytes);
  };
  if (gpu == nullptr) {
    return get_in_chunks(blocks.size(), limits, end_of, [&](size_t first, size_t end, auto& own) {
      return fetch(first, slice(blocks, first, end), own);
    });
  }
  Staging staging(transport, blocks, *gpu, range.stride == 0);  // The CPU picks strides out.
  const auto get_chunk = [&](size_t first, size_t end, const CallLimits& own) {
    const std::optional<Packing> chunk = staging.take(first, end);
    if (!chunk) return GetOutcome::all(end - first, Status::kUnavailable);
    GetOutcome part = fetch(first, chunk->on_host(), own);
    if (part.too_small) return part;
    const Status ready = staging.wait_for_events(own);
    for (size_t i = 0; ready != Status::kOk && i < end - first; ++i) {
      if (part.statuses[i] == Status::kOk) part.fail(i, ready);
    }
    staging.wait();  // The other half is filled next.
    staging.upload(*chunk, part);
    return part;
  };
  GetOutcome outcome = get_in_chunks(blocks.size(), limits, end_of, get_chunk);
  staging.wait();
  outcome.device_error = staging.error();
  return outcome;
}

}  // namespace kvstore
