// This header defines the messages that a client and a node exchange after the handshake
// (docs/wire.md). A put has three steps: reserve, write and commit. A get also has three: lookup,
// read and release.
#pragma once

#include <cstdint>
#include <string>
#include <vector>

#include "values/status.h"
#include "values/types.h"
#include "wire/wire.h"
#include "wire/wire_health.h"

namespace kvstore::wire {

// Each part of a block has its own checksum. A block has at most this many parts.
inline constexpr uint32_t kPartsMax = 1 << 22;
// A block may be scattered over at most this many byte ranges of a node's memory.
inline constexpr uint32_t kExtentsMax = 1 << 20;
// A node's reply to a `Usage` request has at most this many counters.
inline constexpr uint32_t kUsageCountersMax = 256;
// A put up to this size is sent as a single message.
inline constexpr uint64_t kInlineBytesMax = 64 << 10;
// For a put up to this size, the client may send the data right after its Reserve request, without
// waiting for the reply.
inline constexpr uint64_t kEagerWriteBytesMax = 4 << 20;
// To offer RDMA, a node registers its memory with its NICs. It uses at most kNicsMax NICs, and
// splits the memory into at most kPiecesMax pieces.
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
// A ticket lets a client share a read lease with another process.
struct Ticket : OfLease<Type::kTicket> {
  // The client may choose the ticket's id, `name`. If the id is zero, the node picks one.
  Id name{};
  void fields2(auto& c) { c(name); }
};
using List = Bare<Type::kList>;
using Usage = Bare<Type::kUsage>;
using Audit = Bare<Type::kAudit>;
// A `Leave` request releases the session's write reservations and read leases. It does not release
// zero-copy views.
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

// A client sends `Watch` requests to track which blocks are in DRAM or on SSD on its own host
// (since wire version 3).
struct Watch {
  static constexpr Type kType = Type::kWatch;
  std::vector<BlockKey> keys;
  uint64_t host = 0;
  // `seen` is the sequence number of the last `Watched` reply that the client received. The node
  // uses it to detect a lost reply.
  uint64_t seen = 0;
  void fields(auto& c) { c.list(keys)(host)(seen); }
};
struct Watched {
  static constexpr Type kType = Type::kWatched;
  // `tiers` says where each requested block is: in DRAM, on SSD or absent (a TierKind).
  std::vector<uint8_t> tiers;
  std::vector<BlockKey> changed;
  // If true, some updates may have been lost, so the client must query all its keys again.
  bool resync = false;
  uint64_t number = 0;
  void fields(auto& c) { c.list(tiers, kBatchBlocksMax).list(changed)(resync)(number); }
};

// A `Reserve` request allocates space for the blocks of a put. A `Put` request does the same, and
// also carries the data.
struct Reserve {
  static constexpr Type kType = Type::kReserve;
  // The client chooses the put's id itself, so that it can abort the put even if the reply is lost.
  Id attempt;
  std::vector<BlockKey> keys;
  uint32_t skip = 0;
  std::vector<uint64_t> lengths;
  std::vector<std::string> texts;
  uint32_t version = 0;
  bool chain = true;
  int64_t wait_ns = 0;  // The node may wait this long for free space.
  // `parts` holds the checksums of each block. It is empty in a `Reserve` request, which carries no
  // data.
  std::vector<Checksums> parts;
  void fields(auto& c) {
    c(attempt).list(keys)(skip).list(lengths, kBatchBlocksMax);
    c.list(texts, kBatchBlocksMax, 4, kTextKeyBytesMax);
    c(version)(chain)(wait_ns);
    c.list(parts, kBatchBlocksMax, 4, kPartsMax);
  }
  uint8_t replicas = 1;  // `replicas` is the number of nodes that should hold each block.
  void fields2(auto& c) { c(replicas); }
  // If true, the client is a prefill engine, and its blocks should be kept until a decode engine
  // reads them.
  bool hands_over = false;
  // If true, the node evicts this session's blocks by plain LRU. A hybrid model needs all its KV
  // cache groups for a hit, and the adaptive policy might keep only some of them.
  bool by_lru = false;
  void fields3(auto& c) { c(hands_over)(by_lru); }
  // The client may leave out the keys of a long prefix that the node already knows. `omitted` is
  // the number of keys left out.
  uint32_t omitted = 0;
  uint64_t after = 0;  // This id tells the node which prefix was left out of `keys`.
  void fields4(auto& c) { c(omitted)(after); }
  bool of_upsert = false;  // See PutRequest::of_upsert.
  void fields6(auto& c) { c(of_upsert); }
};
struct Put : Reserve {
  static constexpr Type kType = Type::kPut;
};
struct ReserveMore {
  static constexpr Type kType = Type::kReserveMore;
  Id attempt;
  bool chain = true;
  int64_t wait_ns = 0;
  // If true, the node may evict blocks without writing them to the SSD when the SSD is too busy.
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
  // `slots` describes the space reserved for each block of the put. A block that got no space has
  // an empty entry.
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

// A `Write` request sends the data of a put, after space has been reserved. It carries the same
// byte range of every block in `items`.
struct Write {
  static constexpr Type kType = Type::kWrite;
  Id attempt;
  std::vector<uint32_t> items;
  uint64_t first = 0;
  // The request carries at most this many bytes of each block, starting at offset `first`.
  uint64_t bytes = 0;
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

// A `Reach` request sets up the UCX transport. The client and the node exchange their UCX worker
// addresses, and the node also sends its remote key.
struct Reach {
  static constexpr Type kType = Type::kReach;
  std::string address;
  std::string settings;  // The client and the node must agree on these UCX settings.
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
  // This list has one RDMA remote key for each memory region. It is empty if the node could not
  // register its memory with this NIC.
  std::vector<std::string> keys;
  void fields(auto& c) { c.list(keys, kPiecesMax, 4); }
};
struct Reached {
  static constexpr Type kType = Type::kReached;
  std::string address;
  uint64_t blocks = 0;  // This field is the base address of the memory that holds the blocks.
  std::string key;
  std::string why;  // If the node refuses to use UCX, `why` gives the reason.
  void fields(auto& c) { c(address)(blocks)(key)(why); }
  // `nics` lists the UCX address and remote key of each of the node's NICs. If the list is empty,
  // the client uses `address` and `key` instead.
  std::vector<Nic> nics{};
  void fields3(auto& c) { c.list(nics, kNicsMax, 12); }
  // The node registers its memory for RDMA in pieces of this size.
  uint64_t piece_bytes = 0;
  // This list holds each NIC's RDMA remote keys, and replaces the older field `key`. An empty list
  // tells the client to retry, because the node is still registering its memory.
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
  // `nic` selects the NIC that the node uses to read the client's data. It is an index into
  // Reached::nics.
  uint8_t nic = kNoNic;
  std::string address{};  // `address` is the client's UCX worker address.
  void fields3(auto& c) { c(nic)(address); }
};
// `Fetched` is the node's reply to `Fetch`. The node returns the checksums of the data, because the
// client cannot compute checksums in GPU memory.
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
  // Any blocks that the client does not commit are aborted with this status.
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
  // If false, other clients may not see the new blocks yet, because the master has not acknowledged
  // them in time.
  bool visible = true;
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
  // If true, the client wants zero-copy views of the blocks. Asking here saves a separate
  // `MakeView` request. The node may decline.
  bool view = false;
  Nanos wait_ns = 0;  // `wait_ns` is how long the node may wait for blocks to load from SSD.
  void fields(auto& c) { c.list(keys)(skip)(run)(view)(wait_ns); }
  // In a cluster, `reader` identifies the client's host (host_id()). The node counts reads per host
  // to find hot blocks that deserve another replica.
  uint64_t reader = 0;
  void fields2(auto& c) { c(reader); }
  // If true, the client is a prefill engine. The node should keep the blocks until a decode engine
  // reads them.
  bool hands_over = false;
  void fields3(auto& c) { c(hands_over); }
  // This field limits how many bytes one request may load from SSD (0 means no limit). The client
  // must split a request that needs more. A single block is always allowed.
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
  // `deferred` lists the indices of the requested blocks that are still on SSD. The client must ask
  // for those blocks again.
  std::vector<uint32_t> deferred{};
  void fields5(auto& c) { c.list(deferred, kBatchBlocksMax); }
};

// A `Get` request looks up, reads and releases blocks in one round trip.
struct Get {
  static constexpr Type kType = Type::kGet;
  std::vector<BlockKey> keys;
  std::vector<uint64_t> room;  // room[i] is the size of the client's buffer for block i.
  Nanos wait_ns = 0;  // `wait_ns` is how long the node may wait for blocks to load from SSD.
  void fields(auto& c) { c.list(keys).list(room, kBatchBlocksMax)(wait_ns); }
  // In a cluster, `reader` identifies the client's host, so that the node can count reads per host.
  uint64_t reader = 0;
  void fields2(auto& c) { c(reader); }
  // If true, the client is a prefill engine. The node should keep the blocks until a decode engine
  // reads them.
  bool hands_over = false;
  // After a zero-copy send, the node cannot reuse the blocks' memory until the client has the data.
  // By setting this flag, the client promises to confirm receipt with a `Ping`.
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
  bool confirms = false;  // If true, the client will send a `Ping` once it has received the data.
  void fields3(auto& c) { c(confirms); }
  uint64_t stride = 0;  // If nonzero, the range repeats at this distance (ByteRange).
  void fields6(auto& c) { c(stride); }
};
struct SentBlock {
  Status status = Status::kMiss;
  // `length` is the size of the whole block, even if the client reads only some of its bytes.
  uint64_t length = 0;
  uint64_t part_bytes = 0;
  // This list has one checksum for each part of the block that is sent.
  Checksums parts;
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
  // If true, the node sent no data, because one of the client's buffers is too small.
  bool any_too_small = false;
  uint32_t too_small = 0;  // This field is the index of the buffer that is too small.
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
// A `Verify` request asks the node to check the leased blocks [first, end) against their checksums.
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
  // `operation` is the KeyOperation to apply to the keys, such as remove or pin.
  uint8_t operation = 0;
  std::vector<BlockKey> keys;
  void fields(auto& c) { c(operation).list(keys); }
  // From now on, each block should have at least this many replicas.
  uint8_t replicas = 1;
  void fields2(auto& c) { c(replicas); }
  // If true, the client is a prefill engine. The node should keep the blocks until a decode engine
  // reads them.
  bool hands_over = false;
  void fields3(auto& c) { c(hands_over); }
  // `wait_ns` is how long the request may wait for the SSD. Pins and prefetches always get at least
  // the node's default timeout. A removal waits at most a third of it for the masters.
  Nanos wait_ns = 0;
  void fields4(auto& c) { c(wait_ns); }
  // `ttl_ns` makes a pin expire after that time. If `soft` is also set, the node may release the
  // pin earlier to free space (eviction/soft_pins.h).
  Nanos ttl_ns = 0;
  bool soft = false;
  // This id stays the same when a client reconnects, so that the client can still release or
  // replace its time-limited pins.
  uint64_t owner = 0;
  void fields5(auto& c) { c(ttl_ns)(soft)(owner); }
  // A session applies a request with a nonzero `number` at most once, so the client can repeat it.
  // The client no longer waits for any number below `first_open`, and the node ignores those.
  uint64_t number = 0, first_open = 0;
  bool quiet = false;  // If true, the node sends no reply. Only a touch may be quiet.
  void fields6(auto& c) { c(number)(first_open)(quiet); }
};
struct Applied {
  static constexpr Type kType = Type::kApplied;
  uint32_t count = 0;
  // If false, a removed block or pin may come back. Either the node could not write its SSD
  // journal, or it is still restoring pins after a restart.
  bool lasts = true;
  void fields(auto& c) { c(count)(lasts); }
  // kDone is set for a block if the operation succeeded. kWasKept is set if the block had a
  // persistent pin (a "kept" block).
  static constexpr uint8_t kDone = 1, kWasKept = 2;
  // `results` holds the outcome for each key when blocks are removed or unpinned. Since wire
  // version 5, it is sent for non-persistent pins as well.
  std::vector<uint8_t> results{};
  // This field is a hash of the master's list of nodes. It lets the client check that a remove
  // request was sent to every node.
  uint64_t member_records = 0;
  void fields4(auto& c) { c.list(results, kBatchBlocksMax)(member_records); }
  // After a removal, this list says how long each block's soft pin would still have lasted, so that
  // an upsert can set it again. The list is empty if no block had one.
  std::vector<Nanos> soft_ttls_ns{};
  void fields6(auto& c) { c.list(soft_ttls_ns, kBatchBlocksMax); }
};
// A `Clear` request invalidates all blocks of a namespace by raising the namespace's version.
struct Clear {
  static constexpr Type kType = Type::kClear;
  // The namespace's new version will be at least this value. Zero asks for the next version.
  uint32_t to = 0;
  void fields(auto& c) { c(to); }
  // If true, the node raises the namespace's upsert counter instead of clearing the namespace (see
  // values/upsert_counter.h).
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
  void fields(auto& c) { c.list(counts, kUsageCountersMax, 12)(pages); }
  NodeHealth health{};
  void fields6(auto& c) { c(health); }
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
