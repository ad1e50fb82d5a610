// Copies between slots of a mapped segment and the caller's memory, by several threads, with one
// checksum a part in the same pass.
#pragma once

#include <cstdint>
#include <vector>

#include "memory/copier.h"
#include "transfer/transport.h"

namespace kvstore {

// Writes the range of every granted item of `grants` (extents known) and notes the checksums of the
// parts; kOk, kTimedOut or kCancelled. The range stands `at` bytes into the blocks' memory.
Status write_blocks(uint8_t* segment, Copier& copier, uint64_t part_bytes, GrantBatch& grants,
                    const Memories& blocks, ByteRange range, const CallLimits& limits,
                    uint64_t at = 0);

// Reads the range of items [first, first + blocks.size()) and checks the parts. A failed item's
// memory is zeroed; kMiss where nothing is leased. Blocks marked in `done` are there already.
// REQUIRES: the range is of whole parts.
// REQUIRES: nothing under the lease moves meanwhile, or the caller finds out afterwards.
GetOutcome read_blocks(uint8_t* segment, Copier& copier, const LeaseBatch& leases, size_t first,
                       const Memories& blocks, ByteRange range, const CallLimits& limits,
                       uint64_t at = 0, const std::vector<bool>& done = {});

// These two only read slots, whose bytes a GPU moves. The first notes the checksums of the range of
// some granted items. The second returns those of some leased items whose range does not match its
// checksums; a range that cuts parts has its whole block checked.
void checksum_slots(uint8_t* segment, Copier& copier, uint64_t part_bytes, GrantBatch& grants,
                    std::span<const size_t> some, ByteRange range);
std::vector<size_t> find_corrupt(uint8_t* segment, Copier& copier,
                                 std::span<const std::optional<Found>> items,
                                 std::span<const size_t> some, ByteRange range);

// Reads a range of all leased items by `read`, which fills the items from `first` on. `strides`
// says that `read` takes a strided range of whole parts. For any other strided range, whole blocks
// are read and checked in scratch memory, and the ranges are copied out.
// REQUIRES: for blocks on a GPU, `read` takes any strided range.
using ReadLeased = std::function<GetOutcome(size_t first, const Memories& blocks, ByteRange)>;
GetOutcome read_range(const LeaseBatch& leases, const Memories& blocks, ByteRange range,
                      bool strides, const ReadLeased& read);

// Returns the first of the items from `first` on whose range does not fit its memory, and the size
// of that range.
std::optional<std::pair<size_t, uint64_t>> find_too_small(const LeaseBatch& leases, size_t first,
                                                          const Memories& blocks, ByteRange range);

}  // namespace kvstore
