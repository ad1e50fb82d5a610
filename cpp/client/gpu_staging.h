// Puts and gets of blocks in any memory. This is the only place that asks where the memory is.
//
// Blocks in GPU memory pass through a page-locked staging buffer, one chunk after the other: while
// the transport moves one chunk, the next is copied to or from the GPU. With GPUDirect the staging
// buffer is on the GPU. Blocks in host memory go to the transport as they are, in chunks only if
// the call has an idle timeout.
// Threads: any.
#pragma once

#include <functional>
#include <memory>
#include <vector>

#include "memory/device.h"
#include "node/transport.h"

namespace kvstore {

// The GPU that has a call's blocks, and events for the work on their CUDA streams before the call.
struct DeviceUse {
  const Device* device = nullptr;
  std::vector<std::unique_ptr<DeviceMark>> marks;
};

// `gpu` is null for host memory. If the GPU fails, the outcome has a `device_error`, and what was
// put before stays.
PutOutcome put_blocks(Transport& transport, const PutRequest& request,
                      const std::vector<BlockMemory>& blocks, const DeviceUse* gpu,
                      const CallLimits& limits);
GetOutcome get_blocks(Transport& transport, std::span<const BlockKey> keys,
                      const std::vector<BlockMemory>& blocks, const DeviceUse* gpu, ByteRange range,
                      const CallLimits& limits);

// Transport::write. A part of all blocks is staged at once: it is one layer of one step.
Status write_blocks(Transport& transport, GrantBatch& grants,
                    const std::vector<BlockMemory>& blocks, const DeviceUse* gpu, ByteRange range,
                    const CallLimits& limits, std::string* device_error);

// `fetch` fills the blocks from `first` on, as Transport::get or read do, with `range` of each. The
// GPU memory of a block that does not arrive is untouched.
using Fetch = std::function<GetOutcome(size_t first, const std::vector<BlockMemory>& blocks,
                                       const CallLimits&)>;
GetOutcome fill_blocks(Transport& transport, const std::vector<BlockMemory>& blocks,
                       const DeviceUse* gpu, ByteRange range, const CallLimits& limits,
                       const Fetch& fetch);

}  // namespace kvstore
