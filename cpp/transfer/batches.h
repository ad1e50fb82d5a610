// A put and a lookup that are under way, as both a node and its clients see them.
//
// Threads: at a node, the session that made a batch guards its mutable fields (node/session.h).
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

// A put names its whole chain, but does not send the first `skip` blocks.
struct PutRequest {
  KeySpan keys;
  size_t skip = 0;
  std::span<const uint64_t> lengths;   // of keys[skip..]
  std::span<const std::string> texts;  // empty, or one for each key
  uint32_t version = 0;
  bool chain = true;     // The put stops at the first block that finds no room.
  Id attempt{};          // If it is zero, the session chooses one.
  std::string node{};    // the address of the node that a cluster tries first
  uint8_t replicas = 1;  // that the cluster is to keep of each block
  // Of a long head (node/registered_prefixes.h). The node has been told its part already if `after` is set.
  size_t omitted = 0;               // keys before `keys`; only a node's side leaves any out
  std::optional<uint64_t> after{};  // the id of that part, or zero if it has none
  // A node's client calls this before it sends any bytes, if possible while it awaits its slots. If
  // the result is false, the put is cancelled.
  std::function<bool()> confirm{};

  bool is_confirmed() const { return !confirm || confirm(); }
  bool has_long_prefix() const { return chain && skip > 0 && omitted + skip >= kLongChainBlocks; }
  uint64_t prefix_id() const { return chain_id(keys[skip - 1], omitted + skip - 1); }
  uint64_t end_id() const { return chain_id(keys.back(), omitted + keys.size() - 1); }
};

// The slots of a put. `statuses[i]` is kOk while item i is granted.
struct GrantBatch {
  struct Item {
    BlockKey key;
    uint64_t length = 0;
    Stamp stamp = 0;
    Pool::Taken taken;
    SmallVector<std::optional<uint32_t>, 2> parts;  // A part has a checksum once it is written.
    std::string text;
    Checksums written() const;  // Returns all checksums, or none if a part was not written.
  };
  Id id;
  uint32_t version = 0;
  Nanos deadline = kNever;
  bool parent_held = false;  // The last skipped block is stored, or none was skipped.
  bool chain = true;
  uint64_t part_bytes = 0;
  uint8_t replicas = 1;
  std::vector<Status> statuses;
  std::vector<Item> items;
  std::vector<BlockKey> skipped;  // They are kept while items lack room, or for the policy.
  size_t skipped_depth = 0;       // of the first of them
  uint64_t put_at = 0;            // The stamps of a long chain's items are older than this batch.
  uint32_t writing = 0;           // writers that are filling its slots
  bool given_up = false;          // The put is aborted when its last writer ends.

  bool lacks_room() const { return std::ranges::count(statuses, Status::kOutOfSpace) > 0; }
  uint64_t num_granted() const {
    return static_cast<uint64_t>(std::ranges::count(statuses, Status::kOk));
  }
  // Returns how many items may be committed after a write with this result. A put that timed out
  // keeps its leading run.
  size_t num_kept(Status written) const;
};

// A block under a lease. `parts` stays valid while the lease is open.
struct Found {
  EntryRef entry = kNoEntry;
  SlotId slot = kNoSlot;
  uint64_t generation = 0;
  uint64_t length = 0;
  uint64_t part_bytes = 0;          // The last part may be shorter.
  std::span<const uint32_t> parts;  // CRC32C per part
  Extents extents;
  // Returns where its bytes are in a mapping of the segment.
  std::vector<std::span<uint8_t>> pieces(uint8_t* segment) const;
};

enum class LeaseKind : uint8_t { kCopying, kView };
enum class Released : uint8_t { kHeld, kRevoked };

// The blocks of a lookup. The items are constant.
struct LeaseBatch {
  uint64_t id = 0;
  Id ticket;  // It is zero until somebody asks for it.
  LeaseKind kind = LeaseKind::kCopying;
  Nanos deadline = kNever;
  std::vector<std::optional<Found>> items;
  std::vector<uint32_t> deferred;  // These items are held on SSD, and not leased (get_in_steps.h).
  uint64_t bytes = 0;
  uint32_t reading = 0;
  bool needs_pages = false;  // It is a hit, which stays readable in a mapping when the node dies.
  bool release_asked = false;
  bool revoked = false;
  bool ended = false;

  // Returns what it counts against a session's bound. An empty batch takes memory, too.
  uint64_t weight() const { return std::max<uint64_t>(1, items.size()); }
};

}  // namespace kvstore
