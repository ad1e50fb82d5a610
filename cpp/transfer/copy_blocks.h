// These functions copy blocks between the slots of a mapped segment and the caller's memory. They
// use several threads, and checksum each part of a block in the same pass.
#pragma once

#include <cstdint>
#include <vector>

#include "memory/copier.h"
#include "transfer/transport.h"

namespace kvstore {

// Copies a byte range of each block into the node's memory, and stores the checksums in `grants`.
// `at` is the starting offset in each source buffer. Returns kOk, kTimedOut or kCancelled.
// REQUIRES: `grants` includes the location of each slot in `segment`.
Status write_blocks(uint8_t* segment, Copier& copier, uint64_t part_bytes, GrantBatch& grants,
                    const Memories& blocks, ByteRange range, const CallLimits& limits,
                    uint64_t at = 0);

// Copies a byte range of each leased block to the caller's buffers, and verifies the checksums. It
// starts at leases.items[first]. If a block fails, its buffer is zeroed.
//
// REQUIRES: `range` covers only whole parts. A part is a piece of a block with its own checksum.
//
// This function does not stop the node from reusing a block's memory during the copy. The caller
// must prevent or detect such reuse.
GetOutcome read_blocks(uint8_t* segment, Copier& copier, const LeaseBatch& leases, size_t first,
                       const Memories& blocks, ByteRange range, const CallLimits& limits,
                       uint64_t at = 0, const std::vector<bool>& done = {});

// Computes the checksums of blocks that a GPU has written, and stores them in `grants`. `some`
// holds the indices of those blocks.
void checksum_slots(uint8_t* segment, Copier& copier, uint64_t part_bytes, GrantBatch& grants,
                    std::span<const size_t> some, ByteRange range);
// Verifies a byte range of the given blocks, and returns the indices of the corrupt ones. If the
// range is not aligned to checksum boundaries, the whole block is verified.
std::vector<size_t> find_corrupt(uint8_t* segment, Copier& copier,
                                 std::span<const std::optional<Found>> items,
                                 std::span<const size_t> some, ByteRange range);

// This callback copies a byte range of each leased block to the caller's buffers. For GPU buffers,
// the callback must support all strided ranges.
using ReadLeased = std::function<GetOutcome(size_t first, const Memories& blocks, ByteRange)>;
// Reads a byte range of every leased block through the `read` callback. The range may be strided,
// for example 1 KiB out of every 4 KiB. Set `strides` if the callback supports strided ranges that
// are aligned to checksum boundaries.
GetOutcome read_range(const LeaseBatch& leases, const Memories& blocks, ByteRange range,
                      bool strides, const ReadLeased& read);

// Finds the first destination buffer that is too small, and returns its index and the size needed.
// blocks[i] is the buffer for leases.items[first + i].
std::optional<std::pair<size_t, uint64_t>> find_too_small(const LeaseBatch& leases, size_t first,
                                                          const Memories& blocks, ByteRange range);

}  // namespace kvstore
