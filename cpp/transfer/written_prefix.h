// A reader can load blocks that engines of other TP sizes have written, and those have other keys than
// its own. The hit statistics therefore count a match by the keys under which its blocks are stored.
// Threads: the function is pure.
#pragma once

#include "transfer/group_match.h"

namespace kvstore {

struct WrittenPrefix {
  // There is one key for each block of the KV group. A missing block has the reader's own key.
  std::vector<BlockKey> keys;
  size_t blocks = 0;  // This many leading blocks are stored, at any TP size.
};

// `own_keys` are the reader's keys of the first KV group, and `writers` is the match's result for it.
inline WrittenPrefix written_prefix(std::vector<BlockKey> own_keys, const wire::Writers& writers,
                                    uint16_t own_size) {
  WrittenPrefix prefix{std::move(own_keys)};
  for (const uint16_t size : writers.sizes) {
    if (size == 0) break;
    BlockKey& key = prefix.keys[prefix.blocks++];
    if (size != own_size) key = with_shard(key, {0, size});
  }
  return prefix;
}

}  // namespace kvstore
