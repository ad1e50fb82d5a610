#include "transfer/any_memory.h"

#include <thread>

#include "gpu/gpu_call.h"
#include "transfer/get_in_steps.h"

namespace kvstore {
namespace {

// Polling is cheap: an engine step takes milliseconds, and querying a CUDA event takes
// microseconds.
constexpr std::chrono::microseconds kEventPoll{50};

// Waits until the GPU has done the work that was submitted before the call.
Status wait_for_streams(const DeviceUse& gpu, const CallLimits& limits, bool* waited,
                        std::string* error) {
  for (const auto& event : gpu.marks) {
    while (!event->done(error)) {
      if (!error->empty()) return Status::kUnavailable;
      if (const Status early = early_end(limits); early != Status::kOk) return early;
      *waited = true;
      std::this_thread::sleep_for(kEventPoll);
    }
  }
  return Status::kOk;
}

// Sets up a GPU transfer and runs the `move` callback. Returns kOk, or the reason why nothing was
// moved.
Status call_on_gpu(Endpoint& transport, std::vector<BlockMemory> blocks, const DeviceUse& gpu,
                   GpuFlow flow, const CallLimits& limits, std::string* error,
                   const std::function<void(const Memories&)>& move) {
  const Device::Current current(*gpu.device);
  if (!current.entered(error) || !gpu.device->prepare(error)) return Status::kUnavailable;
  transport.use_gpu(*gpu.device);
  GpuCall call(*gpu.device, total_bytes(blocks));
  call.set_engine_wait(
      [&](bool* waited, std::string* why) { return wait_for_streams(gpu, limits, waited, why); });
  for (BlockMemory& block : blocks) block.set_gpu(&call);
  // A save waits for the engine's CUDA streams before it reserves pool memory, so that the memory
  // does not sit idle.
  if (flow == GpuFlow::kToGpu || call.await_engine()) move(blocks);
  *error = call.error();
  return call.gave_up();
}

}  // namespace

PutOutcome put_blocks(Transport& transport, const PutRequest& request, const Memories& blocks,
                      const DeviceUse* gpu, const CallLimits& limits) {
  if (request.keys.size() > kBatchBlocksMax) {
    const size_t count = kBatchBlocksMax - std::min(kBatchBlocksMax, request.skip);
    PutOutcome outcome = count == 0 ? PutOutcome{{}, request.skip == kBatchBlocksMax, false, {}}
                                    : put_blocks(transport, slice(request, 0, count),
                                                 slice(blocks, 0, count), gpu, limits);
    outcome.statuses.resize(blocks.size(), Status::kOutOfSpace);
    if (outcome.message.empty())
      outcome.message =
          "a chain is stored up to its 65,536th block; use larger blocks for more tokens";
    return outcome;
  }
  limits.yield_to_loads();
  if (gpu != nullptr) {
    PutOutcome outcome;
    std::string error;
    const Status ready =
        call_on_gpu(transport, blocks, *gpu, GpuFlow::kFromGpu, limits, &error,
                    [&](auto& marked) { outcome = transport.put(request, marked, limits); });
    if (ready != Status::kOk) outcome = PutOutcome::all(blocks.size(), ready);
    outcome.device_error = std::move(error);
    return outcome;
  }
  if (limits.idle_timeout == 0) return transport.put(request, blocks, limits);
  const auto end_of = [&](size_t first) {
    return chunk_end(request.lengths, first, kProgressBytes);
  };
  return put_in_chunks(request, limits, end_of,
                       [&](auto& chunk, size_t first, size_t end, auto& own) {
                         return transport.put(chunk, slice(blocks, first, end), own);
                       });
}

Status write_blocks(Transport& transport, GrantBatch& grants, const Memories& blocks,
                    const DeviceUse* gpu, ByteRange range, const CallLimits& limits,
                    std::string* device_error) {
  if (gpu == nullptr) return transport.write(grants, blocks, range, limits);
  Status written = Status::kOk;
  const Status ready =
      call_on_gpu(transport, blocks, *gpu, GpuFlow::kFromGpu, limits, device_error,
                  [&](auto& marked) { written = transport.write(grants, marked, range, limits); });
  return ready == Status::kOk ? written : ready;
}

GetOutcome get_blocks(Transport& transport, KeySpan keys, const Memories& blocks,
                      const DeviceUse* gpu, ByteRange range, const CallLimits& limits) {
  const auto fetch = [&](size_t first, auto& some, auto& own) {
    return transport.get(keys.subspan(first, some.size()), some, range, own);
  };
  WholeGet whole(keys);
  CallLimits of_whole = limits;
  of_whole.whole_get = &whole;
  GetOutcome outcome = fill_blocks(transport, blocks, gpu, of_whole, fetch);
  whole.end(limits);
  if (!outcome.too_small) transport.read_counts.read(keys, outcome.statuses);
  return outcome;
}

GetOutcome fill_blocks(Endpoint& transport, const Memories& blocks, const DeviceUse* gpu,
                       const CallLimits& limits, const Fetch& fetch) {
  if (gpu != nullptr) {
    GetOutcome outcome;
    std::string error;
    const Status ready = call_on_gpu(transport, blocks, *gpu, GpuFlow::kToGpu, limits, &error,
                                     [&](auto& marked) { outcome = fetch(0, marked, limits); });
    if (ready != Status::kOk) outcome = GetOutcome::all(blocks.size(), ready);
    outcome.device_error = std::move(error);
    return outcome;
  }
  return fetch(0, blocks, limits);
}

}  // namespace kvstore
