// These functions copy blocks between the slots of a mapped segment and the caller's memory. They
// use several threads, and checksum each part of a block in the same pass.
#pragma once

#include <cstdint>
#include <vector>

#include "memory/copier.h"
#include "transfer/transport.h"

namespace kvstore {

// Writes the given byte range of each block into its reserved slot, and records the checksums in
// `grants`. The source bytes start at offset `at` of each block's memory. Returns kOk, kTimedOut or
// kCancelled.
// REQUIRES: the extents of the granted slots are known.
Status write_blocks(uint8_t* segment, Copier& copier, uint64_t part_bytes, GrantBatch& grants,
                    const Memories& blocks, ByteRange range, const CallLimits& limits,
                    uint64_t at = 0);

// Reads the given byte range of leased blocks [first, first + blocks.size()) and verifies the
// checksums. A failed block's memory is zeroed, and a block without a lease gets kMiss. Blocks
// marked in `done` are skipped.
// REQUIRES: the range consists of whole checksummed parts.
// REQUIRES: the leased slots are not reused during the read, or the caller detects that afterwards.
GetOutcome read_blocks(uint8_t* segment, Copier& copier, const LeaseBatch& leases, size_t first,
                       const Memories& blocks, ByteRange range, const CallLimits& limits,
                       uint64_t at = 0, const std::vector<bool>& done = {});

// Computes and records the checksums of blocks that a GPU has written. The `some` argument lists
// the block indices.
void checksum_slots(uint8_t* segment, Copier& copier, uint64_t part_bytes, GrantBatch& grants,
                    std::span<const size_t> some, ByteRange range);
// Returns which of the given blocks fail their checksums. Whole blocks are checked if `range` is
// not aligned to checksum boundaries.
std::vector<size_t> find_corrupt(uint8_t* segment, Copier& copier,
                                 std::span<const std::optional<Found>> items,
                                 std::span<const size_t> some, ByteRange range);

// read_range() reads a byte range of all leased blocks through the `read` callback. Set `strides`
// if the callback supports checksum-aligned strided ranges. Unsupported ranges are handled by
// reading whole blocks into scratch memory.
// REQUIRES: for blocks on a GPU, `read` accepts any strided range.
using ReadLeased = std::function<GetOutcome(size_t first, const Memories& blocks, ByteRange)>;
GetOutcome read_range(const LeaseBatch& leases, const Memories& blocks, ByteRange range,
                      bool strides, const ReadLeased& read);

// Checks that the destinations are large enough for the leased blocks from index `first` on. If one
// is too small, returns its index and the size needed.
std::optional<std::pair<size_t, uint64_t>> find_too_small(const LeaseBatch& leases, size_t first,
                                                          const Memories& blocks, ByteRange range);

}  // namespace kvstore
