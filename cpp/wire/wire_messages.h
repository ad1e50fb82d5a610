// The wire: what is asked and answered once both sides are known (docs/wire.md), in the order of the
// data's way: reserve → write → commit, lookup → read → release, and the rest.
#pragma once

#include <cstdint>
#include <string>
#include <vector>

#include "values/status.h"
#include "values/types.h"
#include "wire/wire.h"

namespace kvstore::wire {

inline constexpr uint32_t kPartsMax = 1 << 22;         // of one block
inline constexpr uint32_t kExtentsMax = 1 << 20;       // of one block
inline constexpr uint32_t kCountsMax = 256;            // of a usage report
inline constexpr uint64_t kInlineBytesMax = 64 << 10;  // of a put that is one message
inline constexpr uint64_t kUnaskedBytesMax = 4 << 20;  // of a put that does not wait for its grant
inline constexpr uint32_t kNicsMax = 64, kPiecesMax = 4096;  // of a pool that is lent over UCX
inline constexpr uint8_t kNoNic = UINT8_MAX;                 // UCX chooses.

// ---- the data's way ----------------------------------------------------------------------------

// A request that says no more than what it is; and one that names a lease.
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
  Id name{};  // zero: the node chooses
  void fields2(auto& c) { c(name); }
};
using List = Bare<Type::kList>;
using Usage = Bare<Type::kUsage>;
using Audit = Bare<Type::kAudit>;
using Leave = Bare<Type::kLeave>;  // ends the session's grants and copying leases
using Left = Bare<Type::kLeft>;

struct Match {
  static constexpr Type kType = Type::kMatch;
  std::vector<BlockKey> keys;
  uint32_t skip = 0;
  uint16_t ranks = 1;
  void fields(auto& c) { c.list(keys)(skip)(ranks); }
  uint32_t block_tokens = 0;  // that a key stands for
  void fields3(auto& c) { c(block_tokens); }
};
struct Matched {
  static constexpr Type kType = Type::kMatched;
  uint32_t blocks = 0;
  uint32_t namespace_version = 0;
  uint32_t on_disk = 0;  // of the blocks
  void fields(auto& c) { c(blocks)(namespace_version)(on_disk); }
};

struct Exists {
  static constexpr Type kType = Type::kExists;
  std::vector<BlockKey> keys;
  void fields(auto& c) { c.list(keys); }
};
struct Held {
  static constexpr Type kType = Type::kHeld;
  std::vector<uint8_t> held;  // 0 or 1 a key
  void fields(auto& c) { c.list(held, kBatchBlocksMax); }
};

// Wire 3: the tiers of these keys, and the namespace's keys whose tier has changed since the
// session's last Watch. A node on another host than the client's answers that it has nothing.
struct Watch {
  static constexpr Type kType = Type::kWatch;
  std::vector<BlockKey> keys;
  uint64_t host = 0;
  uint64_t seen = 0;  // the number of the last answer that the client has got
  void fields(auto& c) { c.list(keys)(host)(seen); }
};
struct Watched {
  static constexpr Type kType = Type::kWatched;
  std::vector<uint8_t> tiers;  // a TierKind for each key
  std::vector<BlockKey> changed;
  bool resync = false;  // Changes are lost, so any key may have changed.
  uint64_t number = 0;
  void fields(auto& c) { c.list(tiers, kBatchBlocksMax).list(changed)(resync)(number); }
};

// A put's reservation; in kPut the blocks' bytes follow as payload. The client names the attempt,
// so that it can give up what it never heard the answer of.
struct Reserve {
  static constexpr Type kType = Type::kReserve;
  Id attempt;
  std::vector<BlockKey> keys;
  uint32_t skip = 0;
  std::vector<uint64_t> lengths;
  std::vector<std::string> texts;
  uint32_t version = 0;
  bool chain = true;
  int64_t wait_ns = 0;           // for room
  std::vector<Checksums> parts;  // kPut: checksums a block
  void fields(auto& c) {
    c(attempt).list(keys)(skip).list(lengths, kBatchBlocksMax);
    c.list(texts, kBatchBlocksMax, 4, kTextKeyBytesMax);
    c(version)(chain)(wait_ns);
    c.list(parts, kBatchBlocksMax, 4, kPartsMax);
  }
  uint8_t replicas = 1;  // wanted in the cluster
  void fields2(auto& c) { c(replicas); }
  bool hands_over = false;  // The session is a prefill engine's.
  bool by_lru = false;      // Its chains are of no use alone, so no policy may choose among them.
  void fields3(auto& c) { c(hands_over)(by_lru); }
  // So many keys of a long head are left out before `keys`. `after` is then as in Chain.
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
  bool unwritten = false;  // what the disk has no time for may go all the same
  void fields(auto& c) { c(attempt)(chain)(wait_ns)(unwritten); }
};

struct Slot {
  uint32_t slot = 0;
  uint64_t generation = 0;
  Extents extents;  // only where the client maps the memory
  void fields(auto& c) { c(slot)(generation).list(extents, kExtentsMax); }
};
struct Granted {
  static constexpr Type kType = Type::kGranted;
  Id attempt;
  std::vector<Status> statuses;
  std::vector<Slot> slots;  // one a status; empty where not granted
  bool parent_held = false;
  bool more = false;  // waiting longer might help
  std::string message;
  void fields(auto& c) {
    c(attempt).list(statuses, kBatchBlocksMax).list(slots, kBatchBlocksMax, 16);
    c(parent_held)(more)(message);
  }
};

// The payload is the range of each named item, one after the other.
struct Write {
  static constexpr Type kType = Type::kWrite;
  Id attempt;
  std::vector<uint32_t> items;
  uint64_t first = 0;
  uint64_t bytes = 0;  // of each; beyond its end: to the end
  void fields(auto& c) { c(attempt).list(items, kBatchBlocksMax)(first)(bytes); }
  // It is sent before the answer to its Reserve. The node drops what it has not granted.
  bool unasked = false;
  void fields3(auto& c) { c(unasked); }
};
struct Written {
  static constexpr Type kType = Type::kWritten;
  Status status = Status::kOk;
  void fields(auto& c) { c(status); }
};

// Over UCX: by which address the client is reached; then by which the node, and what opens its
// memory. `why`: it is refused. `settings`: what the client tells UCX and both must agree on.
struct Reach {
  static constexpr Type kType = Type::kReach;
  std::string address;
  std::string settings;
  void fields(auto& c) { c(address)(settings); }
  bool by_nic = false;  // The client has a fabric for each NIC, and asks for the node's.
  void fields3(auto& c) { c(by_nic); }
};
struct Nic {
  std::string name;
  std::string address;
  std::string key;
  void fields(auto& c) { c(name, 64)(address)(key); }
};
struct PieceKeys {
  std::vector<std::string> keys;  // There are none if the NIC has refused the pool.
  void fields(auto& c) { c.list(keys, kPiecesMax, 4); }
};
struct Reached {
  static constexpr Type kType = Type::kReached;
  std::string address;
  uint64_t blocks = 0;  // where the segment begins
  std::string key;
  std::string why;
  void fields(auto& c) { c(address)(blocks)(key)(why); }
  std::vector<Nic> nics{};  // in place of `address` and `key`
  void fields3(auto& c) { c.list(nics, kNicsMax, 12); }
  // These take the place of the keys above. `pieces` has an entry for each NIC, or one for `address`.
  // It is empty while the node registers its pool, and the client then asks again.
  uint64_t piece_bytes = 0;
  std::vector<PieceKeys> pieces{};
  void fields4(auto& c) { c(piece_bytes).list(pieces, kNicsMax, 4); }
};
// As a write whose payload the node reads out of the client's memory, from `source` on. From wire 3
// on, one without items is a probe: the node reads a few bytes, and drops them.
struct Fetch : Write {
  static constexpr Type kType = Type::kFetch;
  uint64_t source = 0;
  std::string key;
  Nanos wait_ns = 0;
  void fields(auto& c) {
    Write::fields(c);
    c(source)(key)(wait_ns);
  }
  uint8_t nic = kNoNic;   // by which the node reads, counted in Reached
  std::string address{};  // of the client's fabric
  void fields3(auto& c) { c(nic)(address); }
};
// The checksums of every part that has come: a client whose card has read them from a GPU has none.
struct Fetched {
  static constexpr Type kType = Type::kFetched;
  Status status = Status::kOk;
  std::vector<uint32_t> checksums;
  void fields(auto& c) { c(status).list(checksums, kBodyBytesMax / sizeof(uint32_t)); }
};

// `parts`: checksums as the writer saw them, one list an item, empty where it was not granted.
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
  bool known = true;  // false: no such attempt
  std::vector<Status> statuses;
  bool parent_held = false;
  bool stale = false;
  bool visible = true;  // a match anywhere finds what is held now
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
  bool view = false;  // as views at once, if that may be
  Nanos wait_ns = 0;  // for what stands on a disk
  void fields(auto& c) { c.list(keys)(skip)(run)(view)(wait_ns); }
  uint64_t reader = 0;  // the host_id() of a cluster's client
  void fields2(auto& c) { c(reader); }
  bool hands_over = false;  // as in Reserve
  void fields3(auto& c) { c(hands_over); }
  uint64_t ssd_bytes_max = 0;  // as in CallLimits; a `run` has none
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
  uint64_t lease = 0;  // zero: nothing is leased
  uint32_t namespace_version = 0;
  bool view = false;
  std::vector<LeasedBlock> blocks;
  void fields(auto& c) { c(lease)(namespace_version)(view).list(blocks, kBatchBlocksMax, 1); }
  std::vector<uint32_t> deferred{};  // as in LeaseBatch
  void fields5(auto& c) { c.list(deferred, kBatchBlocksMax); }
};

// lookup → read → release in one message. `room`: bytes the caller has for each block.
struct Get {
  static constexpr Type kType = Type::kGet;
  std::vector<BlockKey> keys;
  std::vector<uint64_t> room;
  Nanos wait_ns = 0;  // for what stands on a disk
  void fields(auto& c) { c.list(keys).list(room, kBatchBlocksMax)(wait_ns); }
  uint64_t reader = 0;  // as in Lookup
  void fields2(auto& c) { c(reader); }
  bool hands_over = false;  // as in Reserve
  // The client sends a Ping once it has the payload. Until then the socket may refer to the slots.
  bool confirms = false;
  void fields3(auto& c) { c(hands_over)(confirms); }
  uint64_t ssd_bytes_max = 0;  // as in CallLimits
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
  bool confirms = false;  // as in Get
  void fields3(auto& c) { c(confirms); }
};
struct SentBlock {
  Status status = Status::kMiss;
  uint64_t length = 0;  // of the block
  uint64_t part_bytes = 0;
  Checksums parts;  // of what is sent
  void fields(auto& c) {
    c(status);
    if (status != Status::kOk) return;
    c(length)(part_bytes);
    c(parts, kPartsMax);
  }
};
// The payload is what is sent of each block that is ok, one after the other. Nothing is sent if a
// block is longer than its room: `too_small` names it, and its length stands in it.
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
  bool quiet = false;  // no reply
  void fields(auto& c) { c(lease)(quiet); }
};
struct Released {
  static constexpr Type kType = Type::kReleased;
  bool held = true;  // until now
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
// Are the bytes of these leased blocks those of their checksums?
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
// A reader saw a wrong checksum; the node checks for itself.
struct Complain {
  static constexpr Type kType = Type::kComplain;
  uint64_t lease = 0;
  uint32_t item = 0;
  void fields(auto& c) { c(lease)(item); }
};

// ---- the rest ----------------------------------------------------------------------------------

struct Apply {
  static constexpr Type kType = Type::kApply;
  uint8_t operation = 0;  // KeyOperation
  std::vector<BlockKey> keys;
  void fields(auto& c) { c(operation).list(keys); }
  uint8_t replicas = 1;  // A touch raises the blocks' wanted count to it.
  void fields2(auto& c) { c(replicas); }
  bool hands_over = false;  // as in Reserve
  void fields3(auto& c) { c(hands_over); }
  Nanos wait_ns = 0;  // as in Lookup; the node waits at least timing.server.ssd_promote
  void fields4(auto& c) { c(wait_ns); }
  Nanos ttl_ns = 0;  // A session's pin with a time limit has these two (node/timed_pins.h).
  bool soft = false;
  uint64_t owner = 0;  // It names the client's pins with a time limit, in all of its sessions.
  void fields5(auto& c) { c(ttl_ns)(soft)(owner); }
};
struct Applied {
  static constexpr Type kType = Type::kApplied;
  uint32_t count = 0;
  bool lasts = true;  // else a restart may undo it: the disk has failed
  void fields(auto& c) { c(count)(lasts); }
  // Of a removal or an unpin, and in wire 5 of a session's pin: these bits for each key.
  static constexpr uint8_t kDone = 1, kWasKept = 2;  // The second: it had a pin without a session.
  std::vector<uint8_t> results{};
  uint64_t member_records = 0;  // as the node has last had it in Reported
  void fields4(auto& c) { c.list(results, kBatchBlocksMax)(member_records); }
};
// Zero: the next version; a master takes it as the least. Else this one, if it is newer.
struct Clear {
  static constexpr Type kType = Type::kClear;
  uint32_t to = 0;
  void fields(auto& c) { c(to); }
  bool of_counter = false;  // At a node: it raises the upsert counter (values/upsert_counter.h).
  void fields3(auto& c) { c(of_counter); }
};
struct Cleared {
  static constexpr Type kType = Type::kCleared;
  uint32_t namespace_version = 0;
  bool lasts = true;  // as in Applied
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
  bool all = true;  // false: more than one message holds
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
