// A hybrid model has several KV cache groups, each with its own blocks. These functions find which
// blocks of a prompt are stored in each group. A master answers from its index, and a client uses
// ordinary key lookups.
// Threads: the functions have no state, so any thread may call them.
#pragma once

#include "transfer/transport.h"

namespace kvstore {

// Returns whether the groups are valid and small enough for one request.
bool fits_message(KeySpan chain, std::span<const wire::Group> groups);

// Returns the keys of a KV group's blocks [first, end) for one tensor-parallel rank.
std::vector<BlockKey> keys_of_group(KeySpan chain, const wire::Group& group, Shard shard,
                                    size_t first = 0, size_t end = SIZE_MAX);

// This callback looks up one KV group's blocks, starting at index `first`. It outputs the TP size
// that each block was written with, or 0 for a miss. If `is_prefix` is set, it may stop at the
// first miss.
using FindWriters =
    std::function<void(const wire::Group&, size_t first, std::span<uint16_t>, bool is_prefix)>;
// Calls `find` once per KV group. `find` must answer at once for the first group, because the later
// lookups depend on that answer. It may batch the later lookups and answer them afterwards.
std::vector<wire::Writers> writers_of_groups(size_t chain_blocks,
                                             std::span<const wire::Group> groups, bool counted,
                                             bool gaps, const FindWriters& find);

// This optional callback finds the stored prefix of the first KV group. The default is
// store.match().
using MatchFirstGroup = std::function<Matched(KeySpan)>;
// Finds a prompt's stored blocks in every KV group, using only ordinary key lookups. On a remote
// store, this takes several round trips.
wire::GroupsMatched match_groups_by_keys(KeyCalls& store, const wire::MatchGroups& question,
                                         const MatchFirstGroup& match_first = {});

// Returns how many leading blocks were written with tensor-parallel size `size`.
size_t leading_blocks(const wire::Writers& writers, uint16_t size);

// Returns whether a reply has one entry for each block of each group in the request.
bool answers(std::span<const wire::Writers> writers, const wire::MatchGroups& question);

}  // namespace kvstore
