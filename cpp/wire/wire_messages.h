// A client and a node exchange these messages after the handshake (docs/wire.md). Puts come first
// (reserve → write → commit), then gets (lookup → read → release), then the other requests.
#pragma once

#include <cstdint>
#include <string>
#include <vector>

#include "values/status.h"
#include "values/types.h"
#include "wire/wire.h"

namespace kvstore::wire {

inline constexpr uint32_t kPartsMax = 1 << 22;  // A block has at most this many checksummed parts.
inline constexpr uint32_t kExtentsMax = 1 << 20;  // A block has at most this many extents.
inline constexpr uint32_t kCountsMax = 256;       // A usage report has at most this many counters.
// A put up to this size is sent as a single message.
inline constexpr uint64_t kInlineBytesMax = 64 << 10;
// A put up to this size may send its bytes without waiting for the reply to Reserve.
inline constexpr uint64_t kUnaskedBytesMax = 4 << 20;
// A pool is registered with UCX on at most kNicsMax NICs, in at most kPiecesMax pieces.
inline constexpr uint32_t kNicsMax = 64, kPiecesMax = 4096;
inline constexpr uint8_t kNoNic = UINT8_MAX;  // This value leaves the choice of NIC to UCX.

// ---- puts and gets ------------------------------------------------------------------------------

// Bare is a message without fields.
template <Type kRequest>
struct Bare {
  static constexpr Type kType = kRequest;
  void fields(auto&) {}
};
template <Type kRequest>
struct OfLease {
  static constexpr Type kType = kRequest;
  uint64_t lease = 0;
  void fields(auto& c) { c(lease); }
};
using MakeView = OfLease<Type::kMakeView>;
struct Ticket : OfLease<Type::kTicket> {
  Id name{};  // If the ticket's name is zero, the node chooses one.
  void fields2(auto& c) { c(name); }
};
using List = Bare<Type::kList>;
using Usage = Bare<Type::kUsage>;
using Audit = Bare<Type::kAudit>;
// Leave ends the session's grants, and all its leases except those of zero-copy views.
using Leave = Bare<Type::kLeave>;
using Left = Bare<Type::kLeft>;

struct Match {
  static constexpr Type kType = Type::kMatch;
  std::vector<BlockKey> keys;
  uint32_t skip = 0;
  uint16_t ranks = 1;
  void fields(auto& c) { c.list(keys)(skip)(ranks); }
  uint32_t block_tokens = 0;  // The hit statistics count this many tokens per key.
  void fields3(auto& c) { c(block_tokens); }
};
struct Matched {
  static constexpr Type kType = Type::kMatched;
  uint32_t blocks = 0;
  uint32_t namespace_version = 0;
  uint32_t on_disk = 0;  // This many of the matched blocks are on the SSD tier.
  void fields(auto& c) { c(blocks)(namespace_version)(on_disk); }
};

struct Exists {
  static constexpr Type kType = Type::kExists;
  std::vector<BlockKey> keys;
  void fields(auto& c) { c.list(keys); }
};
struct Held {
  static constexpr Type kType = Type::kHeld;
  std::vector<uint8_t> held;  // Each entry is 1 if the node holds that key's block, or else 0.
  void fields(auto& c) { c.list(held, kBatchBlocksMax); }
};

// Watch asks for the tiers of `keys`, and for the namespace's keys whose tier has changed since the
// session's last Watch (wire version 3). A node on a different host than the client reports no
// blocks.
struct Watch {
  static constexpr Type kType = Type::kWatch;
  std::vector<BlockKey> keys;
  uint64_t host = 0;
  uint64_t seen = 0;  // The client echoes the `number` of the last Watched reply it received.
  void fields(auto& c) { c.list(keys)(host)(seen); }
};
struct Watched {
  static constexpr Type kType = Type::kWatched;
  std::vector<uint8_t> tiers;  // Each entry is the TierKind of one requested key.
  std::vector<BlockKey> changed;
  bool resync = false;  // Some changes were lost, so any key may have changed.
  uint64_t number = 0;
  void fields(auto& c) { c.list(tiers, kBatchBlocksMax).list(changed)(resync)(number); }
};

// Reserve asks for the slots of a put. Put has the same fields, and also carries the blocks' bytes.
// The client chooses the attempt id, so that it can abort a put whose reply was lost.
struct Reserve {
  static constexpr Type kType = Type::kReserve;
  Id attempt;
  std::vector<BlockKey> keys;
  uint32_t skip = 0;
  std::vector<uint64_t> lengths;
  std::vector<std::string> texts;
  uint32_t version = 0;
  bool chain = true;
  int64_t wait_ns = 0;           // The node may wait this long for free space.
  std::vector<Checksums> parts;  // Only a Put carries checksums, with one list per block.
  void fields(auto& c) {
    c(attempt).list(keys)(skip).list(lengths, kBatchBlocksMax);
    c.list(texts, kBatchBlocksMax, 4, kTextKeyBytesMax);
    c(version)(chain)(wait_ns);
    c.list(parts, kBatchBlocksMax, 4, kPartsMax);
  }
  uint8_t replicas = 1;  // The cluster should keep this many replicas of each block.
  void fields2(auto& c) { c(replicas); }
  // The session belongs to a prefill engine, whose blocks a decode engine is about to read.
  bool hands_over = false;
  // The session's hash chains are only useful together, so they must be evicted by plain LRU.
  bool by_lru = false;
  void fields3(auto& c) { c(hands_over)(by_lru); }
  // The first `omitted` keys of the chain are not sent, because they belong to a registered prefix.
  // `after` is the id of that prefix, as in Chain.
  uint32_t omitted = 0;
  uint64_t after = 0;
  void fields4(auto& c) { c(omitted)(after); }
};
struct Put : Reserve {
  static constexpr Type kType = Type::kPut;
};
struct ReserveMore {
  static constexpr Type kType = Type::kReserveMore;
  Id attempt;
  bool chain = true;
  int64_t wait_ns = 0;
  // The node may evict blocks without demoting them if the SSD cannot keep up.
  bool unwritten = false;
  void fields(auto& c) { c(attempt)(chain)(wait_ns)(unwritten); }
};

struct Slot {
  uint32_t slot = 0;
  uint64_t generation = 0;
  Extents extents;  // Extents are sent only to a client that accesses the pool directly.
  void fields(auto& c) { c(slot)(generation).list(extents, kExtentsMax); }
};
struct Granted {
  static constexpr Type kType = Type::kGranted;
  Id attempt;
  std::vector<Status> statuses;
  std::vector<Slot> slots;  // There is one slot per status, which is empty unless it was granted.
  bool parent_held = false;
  bool more = false;  // More slots may become free if the client waits with ReserveMore.
  std::string message;
  void fields(auto& c) {
    c(attempt).list(statuses, kBatchBlocksMax).list(slots, kBatchBlocksMax, 16);
    c(parent_held)(more)(message);
  }
};

// Write fills reserved slots. Its payload is the byte range [first, first + bytes) of each item,
// concatenated.
struct Write {
  static constexpr Type kType = Type::kWrite;
  Id attempt;
  std::vector<uint32_t> items;
  uint64_t first = 0;
  uint64_t bytes = 0;  // The range is clipped to the end of each block.
  void fields(auto& c) { c(attempt).list(items, kBatchBlocksMax)(first)(bytes); }
  // The client sent this Write before it got the reply to its Reserve. The node discards the bytes
  // of blocks that it has not granted.
  bool unasked = false;
  void fields3(auto& c) { c(unasked); }
};
struct Written {
  static constexpr Type kType = Type::kWritten;
  Status status = Status::kOk;
  void fields(auto& c) { c(status); }
};

// Reach sets up the UCX transport. The client sends its worker address and the UCX settings that
// both sides must share. The node replies in Reached with its own address and remote key, or with
// the reason for a refusal in `why`.
struct Reach {
  static constexpr Type kType = Type::kReach;
  std::string address;
  std::string settings;
  void fields(auto& c) { c(address)(settings); }
  bool by_nic = false;  // The client has one UCX worker per NIC, and asks for the node's NICs.
  void fields3(auto& c) { c(by_nic); }
};
struct Nic {
  std::string name;
  std::string address;
  std::string key;
  void fields(auto& c) { c(name, 64)(address)(key); }
};
struct PieceKeys {
  // The list of remote keys is empty if the pool could not be registered with this NIC.
  std::vector<std::string> keys;
  void fields(auto& c) { c.list(keys, kPiecesMax, 4); }
};
struct Reached {
  static constexpr Type kType = Type::kReached;
  std::string address;
  uint64_t blocks = 0;  // The pool starts at this address in the node's memory.
  std::string key;
  std::string why;
  void fields(auto& c) { c(address)(blocks)(key)(why); }
  std::vector<Nic> nics{};  // If NICs are listed, they replace `address` and `key`.
  void fields3(auto& c) { c.list(nics, kNicsMax, 12); }
  // Since wire version 4, the pool has one remote key per `piece_bytes`, which replace the keys
  // above. `pieces` has an entry per NIC, or a single one for `address`. It is empty while the node
  // is still registering its pool, and the client then retries.
  uint64_t piece_bytes = 0;
  std::vector<PieceKeys> pieces{};
  void fields4(auto& c) { c(piece_bytes).list(pieces, kNicsMax, 4); }
};
// Fetch is a Write without a payload: the node reads the bytes over UCX from the client's address
// `source`. Since wire version 3, a Fetch without items is a probe, for which the node reads and
// discards a few bytes.
struct Fetch : Write {
  static constexpr Type kType = Type::kFetch;
  uint64_t source = 0;
  std::string key;
  Nanos wait_ns = 0;
  void fields(auto& c) {
    Write::fields(c);
    c(source)(key)(wait_ns);
  }
  uint8_t nic = kNoNic;   // The node reads through the NIC with this index in Reached::nics.
  std::string address{};  // The node reads from the client's UCX worker at this address.
  void fields3(auto& c) { c(nic)(address); }
};
// Fetched returns the checksum of every part that the node read. A client cannot compute them
// itself if the NIC read the blocks directly from GPU memory.
struct Fetched {
  static constexpr Type kType = Type::kFetched;
  Status status = Status::kOk;
  std::vector<uint32_t> checksums;
  void fields(auto& c) { c(status).list(checksums, kBodyBytesMax / sizeof(uint32_t)); }
};

// Commit makes the granted blocks before `end` readable, and aborts the rest with the status
// `otherwise`. `parts` has the writer's checksums for each block, or an empty list if the block was
// not granted.
struct Commit {
  static constexpr Type kType = Type::kCommit;
  Id attempt;
  uint32_t end = 0;
  Status otherwise = Status::kCancelled;
  std::vector<Checksums> parts;
  void fields(auto& c) { c(attempt)(end)(otherwise).list(parts, kBatchBlocksMax, 4, kPartsMax); }
};
struct PutDone {
  static constexpr Type kType = Type::kPutDone;
  bool known = true;  // `known` is false if the node has no put with this attempt id.
  std::vector<Status> statuses;
  bool parent_held = false;
  bool stale = false;
  bool visible = true;  // A prefix match from any client now finds the stored blocks.
  uint32_t namespace_version = 0;
  std::string message;
  void fields(auto& c) {
    c(known).list(statuses, kBatchBlocksMax);
    c(parent_held)(stale)(visible)(namespace_version)(message);
  }
  NodeLoad load{};
  void fields2(auto& c) { c(load); }
  void fields3(auto& c) { c(load.spare_bytes); }
};

struct Lookup {
  static constexpr Type kType = Type::kLookup;
  std::vector<BlockKey> keys;
  uint32_t skip = 0;
  bool run = true;
  bool view = false;  // The client asks for zero-copy view leases right away, if possible.
  Nanos wait_ns = 0;  // The node may wait this long to promote blocks from the SSD.
  void fields(auto& c) { c.list(keys)(skip)(run)(view)(wait_ns); }
  uint64_t reader = 0;  // A cluster client sends its host_id(), so the node can detect hot blocks.
  void fields2(auto& c) { c(reader); }
  bool hands_over = false;  // The session belongs to a prefill engine (see Reserve).
  void fields3(auto& c) { c(hands_over); }
  // If the blocks on SSD exceed this size, the node defers them instead of promoting them. Zero
  // means no limit, and prefix lookups (`run`) have none.
  uint64_t ssd_bytes_max = 0;
  void fields5(auto& c) { c(ssd_bytes_max); }
};
struct Redeem {
  static constexpr Type kType = Type::kRedeem;
  Id ticket;
  void fields(auto& c) { c(ticket); }
};
struct LeasedBlock {
  bool held = false;
  uint64_t length = 0;
  uint64_t part_bytes = 0;
  Slot slot;
  Checksums parts;
  void fields(auto& c) {
    c(held);
    if (!held) return;
    c(length)(part_bytes);
    slot.fields(c);
    c(parts, kPartsMax);
  }
};
struct Leased {
  static constexpr Type kType = Type::kLeased;
  uint64_t lease = 0;  // The lease id is zero if no block was leased.
  uint32_t namespace_version = 0;
  bool view = false;
  std::vector<LeasedBlock> blocks;
  void fields(auto& c) { c(lease)(namespace_version)(view).list(blocks, kBatchBlocksMax, 1); }
  // The node holds these items on SSD but has not promoted them, so the client asks for them again.
  std::vector<uint32_t> deferred{};
  void fields5(auto& c) { c.list(deferred, kBatchBlocksMax); }
};

// Get combines lookup, read and release in one message. `room` is the size of the caller's buffer
// for each block.
struct Get {
  static constexpr Type kType = Type::kGet;
  std::vector<BlockKey> keys;
  std::vector<uint64_t> room;
  Nanos wait_ns = 0;  // The node may wait this long to promote blocks from the SSD.
  void fields(auto& c) { c.list(keys).list(room, kBatchBlocksMax)(wait_ns); }
  uint64_t reader = 0;  // A cluster client sends its host_id(), as in Lookup.
  void fields2(auto& c) { c(reader); }
  bool hands_over = false;  // The session belongs to a prefill engine (see Reserve).
  // The client will send a Ping once it has the payload. The node can then send without copying,
  // and keep the slots leased until that Ping.
  bool confirms = false;
  void fields3(auto& c) { c(hands_over)(confirms); }
  uint64_t ssd_bytes_max = 0;  // Blocks on SSD are deferred if they exceed this size, as in Lookup.
  void fields5(auto& c) { c(ssd_bytes_max); }
};
struct Read {
  static constexpr Type kType = Type::kRead;
  uint64_t lease = 0;
  uint32_t first_item = 0;
  std::vector<uint64_t> room;
  uint64_t first = 0;
  uint64_t bytes = 0;
  void fields(auto& c) { c(lease)(first_item).list(room, kBatchBlocksMax)(first)(bytes); }
  bool confirms = false;  // The client will acknowledge the payload with a Ping, as in Get.
  void fields3(auto& c) { c(confirms); }
};
struct SentBlock {
  Status status = Status::kMiss;
  uint64_t length = 0;  // This is the whole block's length, even if only a range is sent.
  uint64_t part_bytes = 0;
  Checksums parts;  // The checksums cover only the parts that are sent.
  void fields(auto& c) {
    c(status);
    if (status != Status::kOk) return;
    c(length)(part_bytes);
    c(parts, kPartsMax);
  }
};
// Blocks is the reply to Get and Read. Its payload concatenates the requested bytes of the blocks
// whose status is kOk. If a block exceeds the caller's buffer, there is no payload, and `too_small`
// is the index of the entry that has the block's length.
struct Blocks {
  static constexpr Type kType = Type::kBlocks;
  std::vector<SentBlock> blocks;
  bool any_too_small = false;
  uint32_t too_small = 0;
  void fields(auto& c) { c.list(blocks, kBatchBlocksMax, 1)(any_too_small)(too_small); }
};

struct Release {
  static constexpr Type kType = Type::kRelease;
  uint64_t lease = 0;
  bool quiet = false;  // The node sends no reply to a quiet Release.
  void fields(auto& c) { c(lease)(quiet); }
};
struct Released {
  static constexpr Type kType = Type::kReleased;
  bool held = true;  // The lease was still valid when it was released.
  void fields(auto& c) { c(held); }
};
struct ViewMade {
  static constexpr Type kType = Type::kViewMade;
  bool made = false;
  void fields(auto& c) { c(made); }
};
struct TicketIs {
  static constexpr Type kType = Type::kTicketIs;
  Id ticket;
  void fields(auto& c) { c(ticket); }
};
// Verify asks the node to check the leased blocks [first, end) against their checksums.
struct Verify {
  static constexpr Type kType = Type::kVerify;
  uint64_t lease = 0;
  uint32_t first = 0;
  uint32_t end = kBatchBlocksMax;
  void fields(auto& c) { c(lease)(first)(end); }
};
struct Verified {
  static constexpr Type kType = Type::kVerified;
  std::vector<Status> statuses;
  void fields(auto& c) { c.list(statuses, kBatchBlocksMax); }
};
// Complain reports a checksum mismatch to the node, which then verifies the block itself.
struct Complain {
  static constexpr Type kType = Type::kComplain;
  uint64_t lease = 0;
  uint32_t item = 0;
  void fields(auto& c) { c(lease)(item); }
};

// ---- other requests -----------------------------------------------------------------------------

struct Apply {
  static constexpr Type kType = Type::kApply;
  uint8_t operation = 0;  // The value is a KeyOperation.
  std::vector<BlockKey> keys;
  void fields(auto& c) { c(operation).list(keys); }
  uint8_t replicas = 1;  // A touch raises the blocks' replication factor to this value.
  void fields2(auto& c) { c(replicas); }
  bool hands_over = false;  // The session belongs to a prefill engine (see Reserve).
  void fields3(auto& c) { c(hands_over); }
  // A pin or prefetch may wait this long for the SSD, but at least timing.server.ssd_promote.
  Nanos wait_ns = 0;
  void fields4(auto& c) { c(wait_ns); }
  Nanos ttl_ns = 0;  // `ttl_ns` and `soft` describe a pin with a time limit (node/timed_pins.h).
  bool soft = false;
  uint64_t owner = 0;  // The owner id identifies a client's timed pins across all its sessions.
  void fields5(auto& c) { c(ttl_ns)(soft)(owner); }
};
struct Applied {
  static constexpr Type kType = Type::kApplied;
  uint32_t count = 0;
  // `lasts` is false if the SSD journal could not be written, so a restart may undo the operation.
  bool lasts = true;
  void fields(auto& c) { c(count)(lasts); }
  // `results` has these bits for each key of a removal, an unpin or (since wire version 5) a
  // session's pin. kWasKept means that the block had a persistent pin.
  static constexpr uint8_t kDone = 1, kWasKept = 2;
  std::vector<uint8_t> results{};
  uint64_t member_records = 0;  // The node last received this membership digest from its master.
  void fields4(auto& c) { c.list(results, kBatchBlocksMax)(member_records); }
};
// Clear drops a namespace's blocks by raising its version. A node goes to the next version if `to`
// is zero, and otherwise to `to` if that is newer. A master treats `to` as a lower bound.
struct Clear {
  static constexpr Type kType = Type::kClear;
  uint32_t to = 0;
  void fields(auto& c) { c(to); }
  // The node raises the namespace's upsert counter instead of its version
  // (values/upsert_counter.h).
  bool of_counter = false;
  void fields3(auto& c) { c(of_counter); }
};
struct Cleared {
  static constexpr Type kType = Type::kCleared;
  uint32_t namespace_version = 0;
  bool lasts = true;  // `lasts` is false if a restart may undo the clear.
  void fields(auto& c) { c(namespace_version)(lasts); }
};
struct ListedBlock {
  BlockKey key;
  uint64_t length = 0;
  std::string text;
  bool pinned = false;
  bool kept = false;
  void fields(auto& c) { c(key)(length)(text, kTextKeyBytesMax)(pinned)(kept); }
};
struct Listed {
  static constexpr Type kType = Type::kListed;
  std::vector<ListedBlock> blocks;
  bool all = true;  // `all` is false if the list was truncated to fit in one message.
  void fields(auto& c) { c.list(blocks, 1 << 24, 46)(all); }
};
struct Count {
  std::string name;
  uint64_t value = 0;
  void fields(auto& c) { c(name, 64)(value); }
};
struct UsageIs {
  static constexpr Type kType = Type::kUsageIs;
  std::vector<Count> counts;
  std::string pages;
  void fields(auto& c) { c.list(counts, kCountsMax, 12)(pages); }
};
struct AuditIs {
  static constexpr Type kType = Type::kAuditIs;
  std::string problem;
  void fields(auto& c) { c(problem); }
};
struct Settle {
  static constexpr Type kType = Type::kSettle;
  int64_t wait_ns = 0;
  void fields(auto& c) { c(wait_ns); }
};
struct Settled {
  static constexpr Type kType = Type::kSettled;
  bool settled = false;
  void fields(auto& c) { c(settled); }
};

}  // namespace kvstore::wire
