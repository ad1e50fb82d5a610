// These functions copy blocks directly between GPU memory and a node's memory, without a CPU copy.
// copy_blocks.h has the equivalent functions for blocks in host memory.
//
// The CPU computes checksums while the GPU copies. A load checksums the batch that is being copied,
// and a save checksums the previous batch.
//
// If the node's memory is not page-locked, the bytes go through staging buffers.
//
// Each function waits for its GPU copies to finish, so the caller may then release its lease.
// Threads: any thread may call these functions.
// REQUIRES (all): the caller's blocks are in GPU memory, so BlockMemory::gpu() is not null.
#pragma once

#include <cstdint>
#include <functional>
#include <vector>

#include "memory/copier.h"
#include "transfer/transport.h"

namespace kvstore {

// GpuSlots describes the store's side of a GPU copy, which is either a node's memory pool or a UCX
// staging buffer.
struct GpuSlots {
  uint8_t* memory;
  // The GPU can directly access only the first `reached_bytes` bytes of `memory`.
  uint64_t reached_bytes;
  // `on_gpu` is true if `memory` is itself on the GPU. The CPU cannot read such memory, so the
  // caller must compute and verify the checksums.
  bool on_gpu = false;
};

// Copies blocks from the GPU into their reserved space, and records their checksums. `at` is the
// starting offset in each GPU block. A nonzero offset requires the gather/scatter kernel.
Status write_from_gpu(GpuSlots slots, Copier& copier, uint64_t part_bytes, GrantBatch& grants,
                      const Memories& blocks, ByteRange range, const CallLimits& limits,
                      uint64_t at = 0);
// Copies leased blocks to the GPU, and verifies their checksums. `at` is the starting offset in
// each GPU block. A nonzero offset requires the gather/scatter kernel.
//
// If `range` has a stride, it need not be aligned to checksum boundaries.
GetOutcome read_to_gpu(GpuSlots slots, Copier& copier, const LeaseBatch& leases, size_t first,
                       const Memories& blocks, ByteRange range, const CallLimits& limits,
                       uint64_t at = 0);

// put_from_gpu() and get_to_gpu() are for transports that can copy GPU blocks directly, such as
// shared memory. They move up to 1 GiB per request, to save messages and driver calls.
PutOutcome put_from_gpu(Transport& transport, const PutRequest& request, const Memories& blocks,
                        const CallLimits& limits);
using GetWhole = std::function<GetOutcome(KeySpan, const Memories&, const CallLimits&)>;
GetOutcome get_to_gpu(KeySpan keys, const Memories& blocks, const CallLimits& limits,
                      const GetWhole& get);

}  // namespace kvstore
