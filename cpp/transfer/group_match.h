// What a wire::MatchGroups asks, for whoever answers it: a master from its index, or any transport
// by its calls for single keys. Threads: pure functions, any thread.
#pragma once

#include "transfer/transport.h"

namespace kvstore {

// Whether a server takes it in one message.
bool fits_message(KeySpan chain, std::span<const wire::Group> groups);

// Returns the keys of a group's blocks [first, end) for one shard.
std::vector<BlockKey> keys_of_group(KeySpan chain, const wire::Group& group, Shard shard,
                                    size_t first = 0, size_t end = SIZE_MAX);

// Calls find(group, first, writers) for each group, which fills in the writers of the blocks from
// `first` on that matter. With `is_prefix` it may stop at the first block that has none. But for
// the first group it may also fill them in later.
using FindWriters =
    std::function<void(const wire::Group&, size_t first, std::span<uint16_t>, bool is_prefix)>;
std::vector<wire::Writers> writers_of_groups(size_t chain_blocks,
                                             std::span<const wire::Group> groups, bool counted,
                                             bool gaps, const FindWriters& find);

// Answers the question by the store's calls for single keys, which takes several round trips at a
// remote store. `match_first` replaces the store's match() for the counted keys of the first group.
using MatchFirstGroup = std::function<Matched(KeySpan)>;
wire::GroupsMatched match_groups_by_keys(KeyCalls& store, const wire::MatchGroups& question,
                                         const MatchFirstGroup& match_first = {});

size_t leading_blocks(const wire::Writers& writers, uint16_t size);  // that this size has written

// Whether these are the writers of that question's blocks.
bool answers(std::span<const wire::Writers> writers, const wire::MatchGroups& question);

}  // namespace kvstore
