// These functions copy GPU blocks through page-locked host buffers. Such staging is needed for TCP,
// and for node memory that is not page-locked. A load has one buffer for each slice in flight
// (slices.h). A save has two, so that the CPU works on one while the GPU fills the other.
//
// A block may have one layout on the GPU and another in the store. A gather/scatter kernel converts
// between the two as it copies. If the GPU cannot run that kernel, the CPU does the conversion.
//
// Threads: any thread may call these functions.
// REQUIRES: the blocks are in GPU memory. Only wipe() also accepts host memory.
#pragma once

#include <functional>
#include <vector>

#include "transfer/transport.h"

namespace kvstore {

// With two lanes, the CPU fills one slice's buffer while the GPU empties another's.
inline constexpr size_t kStagedLanes = 2;

// Fetches one slice into a host buffer, and then copies it to the GPU. A failed fetch leaves its GPU
// block untouched.
//
// `at` is the starting offset in each GPU block. It must be 0 if the GPU cannot run kvstore's copy
// kernel.
GetOutcome fill_staged(const Memories& blocks,
                       const std::function<GetOutcome(const Memories& on_host)>& fetch,
                       uint64_t at = 0);

// Puts GPU blocks by calling transport.put() on staging buffers. Blocks that are already stored are
// not copied off the GPU.
PutOutcome put_staged(Transport& transport, const PutRequest& request, const Memories& blocks,
                      const CallLimits& limits);

// A WriteStaged callback receives a batch of blocks that were copied from the GPU to the host.
// `first` is the index of the batch's first block.
using WriteStaged = std::function<Status(size_t first, const Memories& blocks)>;
// Copies GPU blocks to the host in batches, and passes each batch to `write`. Stops at the first
// error. If `at_once` is set, all the blocks form a single batch.
Status write_staged(const Memories& blocks, bool at_once, const CallLimits& limits,
                    const WriteStaged& write);

// Zeroes a block in host or GPU memory.
void wipe(const BlockMemory& block);

}  // namespace kvstore
