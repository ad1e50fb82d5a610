// These functions copy blocks between slots and GPU memory without a CPU copy. They are the GPU
// counterpart of copy_blocks.h.
//
// In a load, the GPU reads a slice of the slots while CPU threads verify the same bytes. In a save,
// the GPU writes a slice while CPU threads checksum the previous one. Slots that are not
// page-locked go through staging buffers.
//
// No copy is in flight when a function returns, so the caller may then release its lease.
// Threads: any thread may call these functions.
// REQUIRES (all): the blocks belong to a GpuCall.
#pragma once

#include <cstdint>
#include <functional>
#include <vector>

#include "memory/copier.h"
#include "transfer/transport.h"

namespace kvstore {

// GpuSlots describes the memory that contains the slots: a pool, or a UCX staging buffer.
struct GpuSlots {
  uint8_t* memory;
  uint64_t reached_bytes;  // The GPU can directly access this many bytes at the start of `memory`.
  // If the slots are in GPU memory, the CPU cannot read them, and the caller must handle checksums.
  bool on_gpu = false;
};

// The next two functions are the GPU versions of write_blocks() and read_blocks(). Here a strided
// range need not be aligned to checksum boundaries.
// REQUIRES: if `at` is not zero, the GPU can run the gather/scatter kernel.
Status write_from_gpu(GpuSlots slots, Copier& copier, uint64_t part_bytes, GrantBatch& grants,
                      const Memories& blocks, ByteRange range, const CallLimits& limits,
                      uint64_t at = 0);
GetOutcome read_to_gpu(GpuSlots slots, Copier& copier, const LeaseBatch& leases, size_t first,
                       const Memories& blocks, ByteRange range, const CallLimits& limits,
                       uint64_t at = 0);

// put_from_gpu() and get_to_gpu() run a whole put or get on a data path that accepts GPU memory.
// They use large chunks to save messages and driver calls.
PutOutcome put_from_gpu(Transport& transport, const PutRequest& request, const Memories& blocks,
                        const CallLimits& limits);
using GetWhole = std::function<GetOutcome(KeySpan, const Memories&, const CallLimits&)>;
GetOutcome get_to_gpu(KeySpan keys, const Memories& blocks, const CallLimits& limits,
                      const GetWhole& get);

}  // namespace kvstore
