// This file defines the state of a put or lookup in progress. Nodes and clients both use it.
//
// On a node, each GrantBatch or LeaseBatch belongs to one client session. That session's mutex
// guards the batch's mutable fields (node/session.h).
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

// A PutRequest describes the blocks to store. `keys` may begin with earlier blocks of the prompt,
// for which no data is sent. `skip` is the number of those blocks.
struct PutRequest {
  KeySpan keys;
  size_t skip = 0;
  std::span<const uint64_t> lengths;   // lengths[i] is the size of the block for keys[skip + i].
  std::span<const std::string> texts;  // `texts` is empty, or has the original string of each key.
  uint32_t version = 0;
  bool chain = true;  // If set, the put stops at the first block that does not fit.
  // `attempt` identifies this put in later requests, such as its commit. Leave it zero to get a
  // random id.
  Id attempt{};
  std::string node{};    // A cluster client tries the node at this address first.
  uint8_t replicas = 1;  // `replicas` is the number of copies to keep of each block.
  // A client may omit a prompt's first keys if the node already knows them. The node then sets this
  // field to the number of omitted keys (node/registered_prefixes.h).
  size_t omitted = 0;
  // `after` identifies the stored prefix to which this put appends blocks. Zero means that the node
  // has no such prefix. If it is unset, prefix_id() is used.
  std::optional<uint64_t> after{};
  // This callback checks with the master that the blocks are new. It may run while the node
  // reserves space. If it returns false, the put is cancelled and no data is sent.
  std::function<bool()> confirm{};
  // An upsert removes the other values of its names itself, and takes over their pins. So the
  // masters do not pass such a put on to other nodes (master/name_history.h).
  bool of_upsert = false;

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
    // parts[i] is the checksum of part i of the block. It is unset until that part is written.
    SmallVector<std::optional<uint32_t>, 2> parts;
    std::string text;
    // Returns the block's checksums, or an empty list if the block is not fully written.
    Checksums written() const;
  };
  Id id;
  uint32_t version = 0;
  Nanos deadline = kNever;
  // If a put starts at block 5 of a prompt, `parent_held` says whether block 4 is stored. It is
  // always true for a put that starts at block 0.
  bool parent_held = false;
  bool chain = true;
  bool of_upsert = false;
  uint64_t part_bytes = 0;
  uint8_t replicas = 1;
  std::vector<Status> statuses;
  std::vector<Item> items;
  // `skipped` holds keys of the prompt's earlier blocks, but only if the put lacks space or
  // adaptive eviction is on. Each retry marks those blocks as recently used, so that the put does
  // not evict them. The commit passes the keys to the eviction policy.
  std::vector<BlockKey> skipped;
  // If skipped[0] is block 5 of the prompt, `skipped_depth` is 5.
  size_t skipped_depth = 0;
  // `put_at` is the BatchClock time of the put. It tells the node whether the put is newer than a
  // removal of the same key, so it must never be backdated.
  uint64_t put_at = 0;
  uint32_t writing = 0;   // `writing` counts the writers that are filling the slots.
  bool given_up = false;  // If set, the put is aborted when its last writer finishes.

  bool lacks_room() const { return std::ranges::count(statuses, Status::kOutOfSpace) > 0; }
  uint64_t num_granted() const {
    return static_cast<uint64_t>(std::ranges::count(statuses, Status::kOk));
  }
  // Returns how many blocks to commit. A successful write commits all of them, and a failed write
  // none. The exception is a timeout, which commits the prefix that was fully written.
  size_t num_kept(Status written) const;
};

// The Found struct describes a leased block. Its checksums (`parts`) stay valid while the lease is
// open.
struct Found {
  EntryRef entry = kNoEntry;
  SlotId slot = kNoSlot;
  uint64_t generation = 0;
  uint64_t length = 0;
  // The block has one checksum for every `part_bytes` bytes.
  uint64_t part_bytes = 0;
  std::span<const uint32_t> parts;  // `parts` holds the block's CRC32C checksums, in order.
  Extents extents;
  // Returns the block's memory ranges, given the address at which its segment is mapped.
  std::vector<std::span<uint8_t>> pieces(uint8_t* segment) const;
};

enum class LeaseKind : uint8_t { kCopying, kView };
enum class Released : uint8_t { kHeld, kRevoked };

// A LeaseBatch holds the blocks that one lookup has leased. The list of blocks never changes.
struct LeaseBatch {
  uint64_t id = 0;
  // Another process can use these leases by presenting `ticket`. It is zero until the client asks
  // for a ticket.
  Id ticket;
  LeaseKind kind = LeaseKind::kCopying;
  Nanos deadline = kNever;
  std::vector<std::optional<Found>> items;
  // `deferred` has the indices of the blocks that are still on SSD. The client must request them
  // again (get_in_steps.h).
  std::vector<uint32_t> deferred;
  uint64_t bytes = 0;
  uint32_t reading = 0;
  // If set, the lease keeps the node's shared memory readable even if the node dies.
  bool needs_pages = false;
  bool release_asked = false;
  bool revoked = false;
  bool ended = false;

  // Returns how much the batch counts against a session's lease limit. An empty batch counts as
  // one, because it also takes memory.
  uint64_t weight() const { return std::max<uint64_t>(1, items.size()); }
};

}  // namespace kvstore
