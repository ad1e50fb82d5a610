// These functions move GPU blocks through two page-locked staging buffers: while the host works on
// one chunk, the GPU copies the other. TCP always uses staging, and so does any part of a pool that
// is not page-locked.
//
// A buffer holds the blocks in their stored layout, and the gather/scatter kernel reorders them. If
// the GPU cannot run that kernel, the buffer has the GPU's layout and the CPU reorders the bytes.
// Threads: any thread may call these functions.
// REQUIRES (all but wipe): the blocks belong to a GpuCall.
#pragma once

#include <functional>
#include <vector>

#include "transfer/transport.h"

namespace kvstore {

// Fills GPU blocks, starting at offset `at` of each, by calling `fetch` on staging buffers. A block
// that cannot be fetched is left untouched.
// REQUIRES: if `at` is not zero, the GPU can run the gather/scatter kernel.
GetOutcome fill_staged(const Memories& blocks, const CallLimits& limits, const Fetch& fetch,
                       uint64_t at = 0);

// Puts GPU blocks by calling transport.put() on staging buffers. Blocks that are already stored are
// not copied off the GPU.
PutOutcome put_staged(Transport& transport, const PutRequest& request, const Memories& blocks,
                      const CallLimits& limits);

// write_staged() copies GPU blocks to the host in chunks, and calls `write` for each chunk until a
// call fails. `first` is the index of the chunk's first block. With `at_once`, all blocks form one
// chunk.
using WriteStaged = std::function<Status(size_t first, const Memories& blocks)>;
Status write_staged(const Memories& blocks, bool at_once, const CallLimits& limits,
                    const WriteStaged& write);

// Zeroes a block in host or GPU memory.
void wipe(const BlockMemory& block);

}  // namespace kvstore
