// Copies between slots and blocks on a GPU, without a copy by the CPU. It is what copy_blocks.h is
// for host memory.
//
// Load: the GPU reads a slice of the slots while CPU threads check the same bytes. Save: the GPU
//   writes a slice while CPU threads checksum the one before. Slots that are not pinned are staged.
// When a function returns, none of its copies is on its way, so the caller may end its lease.
// Threads: any. REQUIRES (all): the blocks are a GpuCall's.
#pragma once

#include <cstdint>
#include <functional>
#include <vector>

#include "memory/copier.h"
#include "transfer/transport.h"

namespace kvstore {

// Memory that has slots: a pool, or a buffer of the UCX path.
struct GpuSlots {
  uint8_t* memory;
  uint64_t reached_bytes;  // The GPU reaches this much, from the front.
  bool on_gpu = false;     // The CPU cannot read it, so the caller sees to the checksums.
};

// These are as write_blocks and read_blocks, but a strided range may cut parts.
// REQUIRES: with an `at`, the device has the kernel.
Status write_from_gpu(GpuSlots slots, Copier& copier, uint64_t part_bytes, GrantBatch& grants,
                      const Memories& blocks, ByteRange range, const CallLimits& limits,
                      uint64_t at = 0);
GetOutcome read_to_gpu(GpuSlots slots, Copier& copier, const LeaseBatch& leases, size_t first,
                       const Memories& blocks, ByteRange range, const CallLimits& limits,
                       uint64_t at = 0);

// A whole put or get on a path whose write and read take blocks on a GPU. Chunks are long, so that
// there are few messages and few driver calls.
PutOutcome put_from_gpu(Transport& transport, const PutRequest& request, const Memories& blocks,
                        const CallLimits& limits);
using GetWhole = std::function<GetOutcome(KeySpan, const Memories&, const CallLimits&)>;
GetOutcome get_to_gpu(KeySpan keys, const Memories& blocks, const CallLimits& limits,
                      const GetWhole& get);

}  // namespace kvstore
