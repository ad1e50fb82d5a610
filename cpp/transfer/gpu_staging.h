// Blocks on a GPU by way of two pinned staging buffers: while the host works on one chunk, the GPU
// moves the other. TCP always goes this way, and a pool where it is not pinned.
//
// A buffer has the blocks in their stored order, and the kernel reorders them. On a device without
// the kernel it has them in the GPU's order, and the CPU reorders them while it copies.
// Threads: any. REQUIRES (all): the blocks are a GpuCall's.
#pragma once

#include <functional>
#include <vector>

#include "transfer/transport.h"

namespace kvstore {

// Fills the blocks by `fetch`, which is given host memory. A block that does not arrive is untouched.
// The bytes stand `at` into each block's memory. REQUIRES: with an `at`, the device has the kernel.
GetOutcome fill_staged(const Memories& blocks, const CallLimits& limits, const Fetch& fetch,
                       uint64_t at = 0);

// Puts the blocks by transport.put, which is given host memory. Held blocks stay on the GPU.
PutOutcome put_staged(Transport& transport, const PutRequest& request, const Memories& blocks,
                      const CallLimits& limits);

// Calls `write` with the blocks from `first` on in host memory, until it returns anything but kOk.
// With `at_once` there is one chunk.
using WriteStaged = std::function<Status(size_t first, const Memories& blocks)>;
Status write_staged(const Memories& blocks, bool at_once, const CallLimits& limits,
                    const WriteStaged& write);

// Zeroes a block in any memory.
void wipe(const BlockMemory& block);

}  // namespace kvstore
