// This file defines the state of a put or lookup in progress. Nodes and clients both use it.
//
// Threads: on a node, the session that created a batch guards its mutable fields (node/session.h).
#pragma once

#include <algorithm>
#include <functional>
#include <optional>
#include <span>
#include <string>
#include <vector>

#include "memory/pool.h"
#include "values/chain.h"
#include "values/status.h"

namespace kvstore {

using KeySpan = std::span<const BlockKey>;

// A put lists the keys of all the prompt's blocks, but sends no bytes for the first `skip` blocks.
struct PutRequest {
  KeySpan keys;
  size_t skip = 0;
  std::span<const uint64_t> lengths;   // There is one block length for each of keys[skip..].
  std::span<const std::string> texts;  // `texts` is empty, or has the original string of each key.
  uint32_t version = 0;
  bool chain = true;     // If set, the put stops at the first block that finds no space.
  Id attempt{};          // The session chooses the attempt id if this field is zero.
  std::string node{};    // A cluster client tries the node at this address first.
  uint8_t replicas = 1;  // The cluster should keep this many copies of each block.
  // `omitted` is the number of leading keys left out of `keys`, because the node has cached them
  // (node/registered_prefixes.h). It is always zero on a client.
  size_t omitted = 0;
  // If set, this is the id under which the node has cached the prefix's keys. Zero means that the
  // node holds none of the prefix.
  std::optional<uint64_t> after{};
  // NodeClient calls this callback before sending any block data, and cancels the put if it returns
  // false. Where possible, the call overlaps with the Reserve round trip.
  std::function<bool()> confirm{};

  bool is_confirmed() const { return !confirm || confirm(); }
  bool has_long_prefix() const { return chain && skip > 0 && omitted + skip >= kLongChainBlocks; }
  uint64_t prefix_id() const { return chain_id(keys[skip - 1], omitted + skip - 1); }
  uint64_t end_id() const { return chain_id(keys.back(), omitted + keys.size() - 1); }
};

// A GrantBatch holds the slots reserved for one put. `statuses[i]` is kOk while block i has a slot.
struct GrantBatch {
  struct Item {
    BlockKey key;
    uint64_t length = 0;
    Stamp stamp = 0;
    Pool::Taken taken;
    // A block is checksummed in fixed-size parts. Each entry is set once its part is written.
    SmallVector<std::optional<uint32_t>, 2> parts;
    std::string text;
    Checksums written() const;  // Returns all checksums, or none if a part was not written.
  };
  Id id;
  uint32_t version = 0;
  Nanos deadline = kNever;
  // parent_held is true if the prompt's preceding block is stored, or if the put starts at the
  // beginning of the prompt.
  bool parent_held = false;
  bool chain = true;
  uint64_t part_bytes = 0;
  uint8_t replicas = 1;
  std::vector<Status> statuses;
  std::vector<Item> items;
  // These are the keys of the prefix that the put appends to. They are kept for the eviction
  // policy, and for retries while the put waits for space.
  std::vector<BlockKey> skipped;
  size_t skipped_depth = 0;  // skipped[0] is the block at this position in the prompt.
  // put_at is the time of the put (from BatchClock). It decides whether a removal of the same key
  // came before or after the put. The blocks' last-access times can be earlier.
  uint64_t put_at = 0;
  uint32_t writing = 0;   // `writing` counts the writers that are filling the slots.
  bool given_up = false;  // If set, the put is aborted when its last writer finishes.

  bool lacks_room() const { return std::ranges::count(statuses, Status::kOutOfSpace) > 0; }
  uint64_t num_granted() const {
    return static_cast<uint64_t>(std::ranges::count(statuses, Status::kOk));
  }
  // Returns how many blocks may be committed, given the status of the write. After a timeout, those
  // are the leading blocks that were fully written.
  size_t num_kept(Status written) const;
};

// The Found struct describes a leased block. Its checksums (`parts`) stay valid while the lease is
// open.
struct Found {
  EntryRef entry = kNoEntry;
  SlotId slot = kNoSlot;
  uint64_t generation = 0;
  uint64_t length = 0;
  // Each checksum covers this many bytes; the block's last part may be shorter.
  uint64_t part_bytes = 0;
  std::span<const uint32_t> parts;  // Each part of the block has one CRC32C.
  Extents extents;
  // Returns the block's memory ranges, given the address at which its segment is mapped.
  std::vector<std::span<uint8_t>> pieces(uint8_t* segment) const;
};

enum class LeaseKind : uint8_t { kCopying, kView };
enum class Released : uint8_t { kHeld, kRevoked };

// A LeaseBatch holds the blocks that one lookup has leased. The list of blocks never changes.
struct LeaseBatch {
  uint64_t id = 0;
  Id ticket;  // The ticket lets another process use the lease. It is zero until requested.
  LeaseKind kind = LeaseKind::kCopying;
  Nanos deadline = kNever;
  std::vector<std::optional<Found>> items;
  // `deferred` has the indices of the blocks that are still on SSD. The client must request them
  // again (get_in_steps.h).
  std::vector<uint32_t> deferred;
  uint64_t bytes = 0;
  uint32_t reading = 0;
  // If set, the leased blocks must stay readable in the client's mapping even after the node dies.
  bool needs_pages = false;
  bool release_asked = false;
  bool revoked = false;
  bool ended = false;

  // Returns how much the batch counts against a session's lease limit. An empty batch counts as
  // one, because it also takes memory.
  uint64_t weight() const { return std::max<uint64_t>(1, items.size()); }
};

}  // namespace kvstore
