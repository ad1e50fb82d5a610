// These functions copy blocks between the slots of a mapped segment and the caller's memory. They
// use several threads, and checksum each part of a block in the same pass.
#pragma once

#include <cstdint>
#include <vector>

#include "memory/copier.h"
#include "transfer/transport.h"

namespace kvstore {

// Writes `range` of every granted item into its slot, and records the part checksums in `grants`.
// The source bytes start at offset `at` of each block's memory. Returns kOk, kTimedOut or
// kCancelled.
// REQUIRES: the extents of the granted slots are known.
Status write_blocks(uint8_t* segment, Copier& copier, uint64_t part_bytes, GrantBatch& grants,
                    const Memories& blocks, ByteRange range, const CallLimits& limits,
                    uint64_t at = 0);

// Reads `range` of items [first, first + blocks.size()) and verifies the checksums. A failed item's
// memory is zeroed, and an item without a lease gets kMiss. Blocks marked in `done` are skipped.
// REQUIRES: the range consists of whole parts.
// REQUIRES: the leased slots are not reused during the read, or the caller detects that afterwards.
GetOutcome read_blocks(uint8_t* segment, Copier& copier, const LeaseBatch& leases, size_t first,
                       const Memories& blocks, ByteRange range, const CallLimits& limits,
                       uint64_t at = 0, const std::vector<bool>& done = {});

// The next two functions checksum slots whose bytes a GPU copies. checksum_slots() records the
// checksums of `range` for the items in `some`. find_corrupt() returns the items in `some` that
// fail verification; it checks the whole block if the range splits a part.
void checksum_slots(uint8_t* segment, Copier& copier, uint64_t part_bytes, GrantBatch& grants,
                    std::span<const size_t> some, ByteRange range);
std::vector<size_t> find_corrupt(uint8_t* segment, Copier& copier,
                                 std::span<const std::optional<Found>> items,
                                 std::span<const size_t> some, ByteRange range);

// read_range() reads `range` of all leased items by calling `read`, which fills the items from
// `first` on. Set `strides` if `read` accepts strided ranges of whole parts. For any other strided
// range, whole blocks are read and verified in scratch memory, and the ranges are copied from
// there.
// REQUIRES: for blocks on a GPU, `read` accepts any strided range.
using ReadLeased = std::function<GetOutcome(size_t first, const Memories& blocks, ByteRange)>;
GetOutcome read_range(const LeaseBatch& leases, const Memories& blocks, ByteRange range,
                      bool strides, const ReadLeased& read);

// Finds the first of `blocks` that is too small for its item's range, and returns its index and the
// size needed. blocks[0] belongs to leased item `first`.
std::optional<std::pair<size_t, uint64_t>> find_too_small(const LeaseBatch& leases, size_t first,
                                                          const Memories& blocks, ByteRange range);

}  // namespace kvstore
