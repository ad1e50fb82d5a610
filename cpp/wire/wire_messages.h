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
// For a put up to this size, the client may send the data right after its Reserve request, without
// waiting for the reply.
inline constexpr uint64_t kUnaskedBytesMax = 4 << 20;
// A node registers its memory pool for RDMA on at most kNicsMax NICs, split into at most kPiecesMax
// memory regions.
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
  Id name{};  // The client may choose the ticket's id. If it sends zero, the node chooses one.
  void fields2(auto& c) { c(name); }
};
using List = Bare<Type::kList>;
using Usage = Bare<Type::kUsage>;
using Audit = Bare<Type::kAudit>;
// A `Leave` request releases the session's write reservations and read leases. Leases that back
// zero-copy views stay open.
using Leave = Bare<Type::kLeave>;
using Left = Bare<Type::kLeft>;

struct Match {
  static constexpr Type kType = Type::kMatch;
  std::vector<BlockKey> keys;
  uint32_t skip = 0;
  uint16_t ranks = 1;
  void fields(auto& c) { c.list(keys)(skip)(ranks); }
  // `block_tokens` is the number of tokens per block, for the hit statistics.
  uint32_t block_tokens = 0;
  void fields3(auto& c) { c(block_tokens); }
};
struct Matched {
  static constexpr Type kType = Type::kMatched;
  uint32_t blocks = 0;
  uint32_t namespace_version = 0;
  uint32_t on_disk = 0;  // `on_disk` is the number of matched blocks that are on SSD.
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

// A `Watch` request asks which tier holds each key, and which blocks have changed tier since the
// previous request. It covers only blocks on the client's own host (since wire version 3).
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
  // If true, the list of changes is incomplete, so the client must recheck all its keys.
  bool resync = false;
  uint64_t number = 0;
  void fields(auto& c) { c.list(tiers, kBatchBlocksMax).list(changed)(resync)(number); }
};

// A `Reserve` request allocates space for the blocks of a put. A `Put` request has the same fields,
// and also carries the data. The client chooses the `attempt` id, so that it can abort the put even
// if the reply is lost.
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
  // If true, the client is a prefill engine, and its blocks should be kept until a decode engine
  // reads them.
  bool hands_over = false;
  // If true, this session's blocks are evicted by plain LRU. A model with several KV groups needs
  // all of them for a hit, and the adaptive policy might evict just one group.
  bool by_lru = false;
  void fields3(auto& c) { c(hands_over)(by_lru); }
  // To keep the message small, a put may refer to a previously sent prefix by id. This field is the
  // number of keys in that prefix that are left out, and the next field is the id.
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
  // If true, and the SSD cannot keep up, the node may discard evicted blocks instead of writing
  // them to the SSD.
  bool unwritten = false;
  void fields(auto& c) { c(attempt)(chain)(wait_ns)(unwritten); }
};

struct Slot {
  uint32_t slot = 0;
  uint64_t generation = 0;
  // `extents` says where the reserved space lies in the node's memory pool. It is sent only to
  // clients that use shared memory or UCX.
  Extents extents;
  void fields(auto& c) { c(slot)(generation).list(extents, kExtentsMax); }
};
struct Granted {
  static constexpr Type kType = Type::kGranted;
  Id attempt;
  std::vector<Status> statuses;
  // There is one entry per block, as in `statuses`. The entry is empty if no space was reserved for
  // that block.
  std::vector<Slot> slots;
  bool parent_held = false;
  // If true, more space may become free, and the client can wait for it by sending ReserveMore.
  bool more = false;
  std::string message;
  void fields(auto& c) {
    c(attempt).list(statuses, kBatchBlocksMax).list(slots, kBatchBlocksMax, 16);
    c(parent_held)(more)(message);
  }
};

// A `Write` request sends the data of reserved blocks. Its payload concatenates the byte range
// [first, first + bytes) of each block listed in `items`.
struct Write {
  static constexpr Type kType = Type::kWrite;
  Id attempt;
  std::vector<uint32_t> items;
  uint64_t first = 0;
  uint64_t bytes = 0;  // The range is clipped to the end of each block.
  void fields(auto& c) { c(attempt).list(items, kBatchBlocksMax)(first)(bytes); }
  // If true, the client sent the data without waiting for the reply to its Reserve. The node
  // discards any block for which it reserved no space.
  bool unasked = false;
  void fields3(auto& c) { c(unasked); }
};
struct Written {
  static constexpr Type kType = Type::kWritten;
  Status status = Status::kOk;
  void fields(auto& c) { c(status); }
};

// A `Reach` request sets up the UCX transport. The client sends its UCX worker address, and the UCX
// settings on which both sides must agree. The node replies with its own worker address and remote
// key, or with its reason for refusing.
struct Reach {
  static constexpr Type kType = Type::kReach;
  std::string address;
  std::string settings;
  void fields(auto& c) { c(address)(settings); }
  // If true, the client asks for a separate UCX address for each of the node's NICs.
  bool by_nic = false;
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
  // `nics` holds the UCX address and remote key of each NIC. If it is not empty, it overrides the
  // `address` and `key` fields.
  std::vector<Nic> nics{};
  void fields3(auto& c) { c.list(nics, kNicsMax, 12); }
  // Since wire version 4, the pool is registered for RDMA as several memory regions of
  // `piece_bytes` each.
  uint64_t piece_bytes = 0;
  // `pieces` holds one RDMA remote key per NIC and memory region, and replaces the `key` fields. An
  // empty list means that the node is still registering its memory, so the client must retry.
  std::vector<PieceKeys> pieces{};
  void fields4(auto& c) { c(piece_bytes).list(pieces, kNicsMax, 4); }
};
// A `Fetch` request asks the node to read a put's data from the client's memory over UCX. A request
// with no blocks only tests the connection (since wire version 3).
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
// The `Fetched` reply carries the checksums of the data that the node read. The node computes them
// because the client cannot checksum data in GPU memory.
struct Fetched {
  static constexpr Type kType = Type::kFetched;
  Status status = Status::kOk;
  std::vector<uint32_t> checksums;
  void fields(auto& c) { c(status).list(checksums, kBodyBytesMax / sizeof(uint32_t)); }
};

// A `Commit` request ends a put. Blocks with an index below `end` become readable, and the rest are
// aborted.
struct Commit {
  static constexpr Type kType = Type::kCommit;
  Id attempt;
  uint32_t end = 0;
  // This is the status to report for the aborted blocks.
  Status otherwise = Status::kCancelled;
  // `parts` holds each block's checksums. An entry is empty if no space was reserved for that
  // block.
  std::vector<Checksums> parts;
  void fields(auto& c) { c(attempt)(end)(otherwise).list(parts, kBatchBlocksMax, 4, kPartsMax); }
};
struct PutDone {
  static constexpr Type kType = Type::kPutDone;
  bool known = true;  // `known` is false if the node has no put with this attempt id.
  std::vector<Status> statuses;
  bool parent_held = false;
  bool stale = false;
  bool visible = true;  // If true, the stored blocks are now visible to all clients.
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
  // If true, the client plans to use zero-copy views of these blocks. Asking now saves a separate
  // MakeView request, but the node may decline.
  bool view = false;
  Nanos wait_ns = 0;  // The node may wait this long to promote blocks from the SSD.
  void fields(auto& c) { c.list(keys)(skip)(run)(view)(wait_ns); }
  uint64_t reader = 0;  // A cluster client sends its host_id(), so the node can detect hot blocks.
  void fields2(auto& c) { c(reader); }
  bool hands_over = false;  // If true, the client is a prefill engine (see Reserve).
  void fields3(auto& c) { c(hands_over); }
  // This field limits the bytes that one request loads from SSD, so the client must split a larger
  // request into batches. Zero means no limit. Prefix lookups ignore this field.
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
  // The requested blocks at these indices are on SSD and were not loaded into DRAM, so the client
  // must ask for them again.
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
  bool hands_over = false;  // If true, the client is a prefill engine (see Reserve).
  // If true, the client will acknowledge the data with a Ping. This allows a zero-copy send,
  // because the Ping tells the node when it may reuse the memory.
  bool confirms = false;
  void fields3(auto& c) { c(hands_over)(confirms); }
  // This field limits how many bytes the node loads from SSD for this request (see
  // Lookup::ssd_bytes_max).
  uint64_t ssd_bytes_max = 0;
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
  bool confirms = false;  // If true, the client will acknowledge the data with a Ping, as in Get.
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
// `Blocks` is the reply to Get and Read. Its payload is the concatenated data of all blocks whose
// status is kOk.
struct Blocks {
  static constexpr Type kType = Type::kBlocks;
  std::vector<SentBlock> blocks;
  // If true, one of the client's buffers is too small, and no data is sent. `too_small` is that
  // buffer's index.
  bool any_too_small = false;
  uint32_t too_small = 0;
  void fields(auto& c) { c.list(blocks, kBatchBlocksMax, 1)(any_too_small)(too_small); }
};

struct Release {
  static constexpr Type kType = Type::kRelease;
  uint64_t lease = 0;
  bool quiet = false;  // If true, the node sends no reply.
  void fields(auto& c) { c(lease)(quiet); }
};
struct Released {
  static constexpr Type kType = Type::kReleased;
  bool held = true;  // If true, the lease was still valid when it was released.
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
// With a `Complain` message, a client reports a checksum mismatch. The node then verifies its own
// copy of the block.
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
  // For a touch operation, this is the minimum number of replicas that each block should have from
  // now on.
  uint8_t replicas = 1;
  void fields2(auto& c) { c(replicas); }
  bool hands_over = false;  // If true, the client is a prefill engine (see Reserve).
  void fields3(auto& c) { c(hands_over); }
  // `wait_ns` is how long a pin or prefetch may wait for blocks to load from SSD. A value below
  // timing.server.ssd_promote is raised to that minimum.
  Nanos wait_ns = 0;
  void fields4(auto& c) { c(wait_ns); }
  Nanos ttl_ns = 0;  // `ttl_ns` and `soft` describe a pin with a time limit (node/timed_pins.h).
  bool soft = false;
  // This id stays the same when a client reconnects, so that the client can still release or
  // replace its time-limited pins.
  uint64_t owner = 0;
  void fields5(auto& c) { c(ttl_ns)(soft)(owner); }
};
struct Applied {
  static constexpr Type kType = Type::kApplied;
  uint32_t count = 0;
  // This flag is false if the SSD journal could not be written, so a restart may undo the
  // operation.
  bool lasts = true;
  void fields(auto& c) { c(count)(lasts); }
  // These are the bit flags in `results`. kDone means that the operation took effect, and kWasKept
  // means that the block had a persistent pin.
  static constexpr uint8_t kDone = 1, kWasKept = 2;
  // `results` has one entry per key for a remove or an unpin. Since wire version 5, the same holds
  // for a pin, unless the pin is persistent.
  std::vector<uint8_t> results{};
  // This is the latest hash of the cluster's membership that the node has received from its master.
  uint64_t member_records = 0;
  void fields4(auto& c) { c.list(results, kBatchBlocksMax)(member_records); }
};
// A `Clear` request invalidates all blocks of a namespace by raising the namespace's version.
struct Clear {
  static constexpr Type kType = Type::kClear;
  // This is the lowest version that the namespace must have afterwards. Zero means the current
  // version plus one.
  uint32_t to = 0;
  void fields(auto& c) { c(to); }
  // If true, nothing is cleared. The request only raises the namespace's overwrite counter, by
  // which a node detects that it has missed an overwrite (values/upsert_counter.h).
  bool of_counter = false;
  void fields3(auto& c) { c(of_counter); }
};
struct Cleared {
  static constexpr Type kType = Type::kCleared;
  uint32_t namespace_version = 0;
  // This flag is false if the clear was not persisted, so a restart may bring the blocks back.
  bool lasts = true;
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
