// These functions copy blocks directly between GPU memory and a node's memory, without a CPU copy.
// copy_blocks.h has the equivalent functions for blocks in host memory.
//
// The CPU computes checksums while the GPU copies. During a load, both work on the same batch of
// blocks. During a save, the CPU is one batch behind.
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
  // If true, `memory` is GPU memory, which the CPU cannot read. The functions in this file then
  // leave all checksum work to the caller.
  bool on_gpu = false;
  bool is_pool = false;  // If true, `memory` is the pool of a node on this host.
};

// Copies blocks from the GPU into the store, and saves their checksums. `at` is the starting offset
// in each GPU block. It must be 0 if the GPU cannot run kvstore's copy kernel.
Status write_from_gpu(GpuSlots slots, Copier& copier, uint64_t part_bytes, GrantBatch& grants,
                      const Memories& blocks, ByteRange range, const CallLimits& limits,
                      uint64_t at = 0);
// Copies leased blocks to the GPU, and verifies their checksums. `at` is the starting offset in
// each GPU block. It must be 0 if the GPU cannot run kvstore's copy kernel.
//
// A block is checksummed in parts. A strided `range` may start or end in the middle of a part.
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
