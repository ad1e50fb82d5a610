// Puts and gets of blocks in any memory, as the bindings make them.
//
// Blocks on a GPU go to the transport whole, marked with their GpuCall, and each node's data path
// moves its share in its own way. A save first waits for the engine's streams. A load looks up and
// fetches meanwhile, and waits only before its first copy to the GPU. Blocks in host
// memory go to the transport as they are, in chunks only if the call has an idle timeout.
// Threads: any.
#pragma once

#include <functional>
#include <memory>
#include <vector>

#include "gpu/device.h"
#include "transfer/transport.h"

namespace kvstore {

// The GPU that has a call's blocks, and events for the work on their CUDA streams before the call.
struct DeviceUse {
  const Device* device = nullptr;
  std::vector<std::unique_ptr<DeviceEvent>> marks;
};

// `gpu` is null for host memory. If the GPU fails, the outcome has a `device_error`, and what was
// put before stays.
PutOutcome put_blocks(Transport& transport, const PutRequest& request, const Memories& blocks,
                      const DeviceUse* gpu, const CallLimits& limits);
GetOutcome get_blocks(Transport& transport, KeySpan keys, const Memories& blocks,
                      const DeviceUse* gpu, ByteRange range, const CallLimits& limits);

// As PutCalls::write.
Status write_blocks(Transport& transport, GrantBatch& grants, const Memories& blocks,
                    const DeviceUse* gpu, ByteRange range, const CallLimits& limits,
                    std::string* device_error);

// `fetch` fills the blocks from `first` on, as GetCalls::get or read do.
GetOutcome fill_blocks(Endpoint& transport, const Memories& blocks, const DeviceUse* gpu,
                       const CallLimits& limits, const Fetch& fetch);

}  // namespace kvstore
