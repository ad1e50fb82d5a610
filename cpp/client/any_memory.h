// The Python bindings call these functions to put and get blocks in host or GPU memory.
//
// GPU copies must wait for the engine's CUDA streams. A save waits before it starts. A load starts
// fetching at once, and waits only before its first copy to the GPU.
// Threads: any thread may call these functions.
#pragma once

#include <functional>
#include <memory>
#include <vector>

#include "gpu/device.h"
#include "transfer/transport.h"

namespace kvstore {

// DeviceUse says which GPU the blocks are on, and which CUDA events to wait for before copying.
struct DeviceUse {
  const Device* device = nullptr;
  std::vector<std::unique_ptr<DeviceEvent>> marks;
};

// `gpu` is null for host memory. If the GPU fails, the outcome has a `device_error`, and blocks
// that were already committed stay stored.
PutOutcome put_blocks(Transport& transport, const PutRequest& request, const Memories& blocks,
                      const DeviceUse* gpu, const CallLimits& limits);
GetOutcome get_blocks(Transport& transport, KeySpan keys, const Memories& blocks,
                      const DeviceUse* gpu, ByteRange range, const CallLimits& limits);

// Works like PutCalls::write(), for blocks in host or GPU memory.
Status write_blocks(Transport& transport, GrantBatch& grants, const Memories& blocks,
                    const DeviceUse* gpu, ByteRange range, const CallLimits& limits,
                    std::string* device_error);

// Fills host or GPU blocks by calling `fetch`, which works like GetCalls::get() or read().
GetOutcome fill_blocks(Endpoint& transport, const Memories& blocks, const DeviceUse* gpu,
                       const CallLimits& limits, const Fetch& fetch);

}  // namespace kvstore
