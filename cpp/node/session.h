// A Session holds one client's state at a node: its *grants* (slots reserved for writing), its
// *leases* (blocks held for reading) and its pins.
//
// Slots and leases are taken in batches. Each batch has a random id, so a late commit or abort
// cannot affect another put. A put's slots stay reserved until its commit or abort, even past the
// deadline, when they count as stuck.
//
// An expired lease may be revoked unless a read is in progress. Zero-copy views never expire. A
// lease protects one stored block, not a later block with the same key.
//
// Threads: any. The session's mutex is taken before any stripe's lock. The class reads no clock.
// Ownership: end() releases everything except views, and end_all() releases the views too.
#pragma once

#include <deque>
#include <functional>
#include <memory>
#include <mutex>
#include <optional>
#include <span>
#include <string>
#include <unordered_map>
#include <unordered_set>
#include <vector>

#include "node/blocks.h"
#include "transfer/batches.h"
#include "values/system.h"

namespace kvstore {

// All sessions of a node share these limits and counters.
struct SessionLimits {
  Nanos lease = NodeOptions{}.lease_ns;
  Nanos grant = NodeOptions{}.grant_ns;
  uint64_t view_bytes_max = 0;
  // If a session's timed-out puts still hold more than this many bytes, its new puts get no slots.
  uint64_t stuck_bytes_max = 0;
  std::function<uint64_t()> random;
  std::atomic<uint64_t> view_bytes{0};
  // Points to a shared-memory counter of the leases that clients read directly from the pool. While
  // it is nonzero, the pool's memory is not freed, even if the node dies.
  std::atomic<uint32_t>* num_needs = nullptr;
  // True while the node shuts down for a warm restart. The slots of shared-memory clients then stay
  // allocated, because those clients may still access them.
  std::atomic<bool> keeping_pool{false};
  // Holds the expiry time of the node's cluster membership (member/membership_lease.h). After that
  // time the node may miss upserts, so its objects may be stale.
  std::atomic<Nanos> listed_until{kNever};
};

class Session {
 public:
  // The session's blocks are checksummed in parts of `part_bytes`; the last part may be shorter.
  Session(Blocks& blocks, Namespace& space, SessionLimits& limits,
          uint64_t part_bytes = kOpaquePartBytes, PartSizeId part_size = 0)
      : blocks_(blocks),
        space_(space),
        limits_(limits),
        part_bytes_(part_bytes),
        part_size_(part_size) {}
  ~Session();
  Session(const Session&) = delete;
  Session& operator=(const Session&) = delete;

  Namespace& space() const { return space_; }
  uint64_t part_bytes() const { return part_bytes_; }

  // ---- put: reserve → write → commit | abort
  // Reserves slots for as many blocks as fit. A block that does not fit gets kOutOfSpace, as do all
  // later blocks of the same prompt. Returns null if the put's id is in use or was already aborted.
  std::shared_ptr<GrantBatch> reserve(const PutRequest& request, Nanos now);
  // Records the keys of a long prompt, so that later puts can refer to them by one id.
  // REQUIRES: `message.depths` has one element for each key.
  wire::Chained register_prefix(const wire::Chain& message, Nanos now);
  // Returns the put with this attempt id, or null if it is unknown or is being ended.
  std::shared_ptr<GrantBatch> grants(const Id& attempt) const;
  // Retries the blocks that got kOutOfSpace, and returns whether any now has a slot. The
  // `unwritten` flag allows eviction to drop blocks instead of waiting for a busy SSD.
  bool reserve_more(GrantBatch& batch, bool chain, Nanos now, bool unwritten = false);
  // Commits the blocks before index `end`. The others fail with the status given in `otherwise`,
  // and partly written blocks fail with kCancelled. Returns each block's result, or nullopt if the
  // put is unknown or still being written.
  std::optional<std::vector<Status>> commit(const Id& id, size_t end, Status otherwise);
  // Neither abort() nor commit() modifies GrantBatch::statuses, because a request on another
  // connection may be reading them.
  bool abort(const Id& id);
  // Call this before writing into a put's slots. If it returns true, the slots stay reserved until
  // end_write(), even if the put is aborted meanwhile. The put cannot be committed during the
  // write.
  bool begin_write(GrantBatch& batch);
  bool end_write(GrantBatch& batch);  // Returns true if this freed an aborted put's slots.
  // Closes a put to further writes, and returns it. If a write is still running, sets `*written` to
  // false and aborts the put after that write. For an unknown id, returns null and refuses any
  // later put with that id.
  std::shared_ptr<GrantBatch> close(const Id& attempt, bool* written);

  // ---- get: lookup → read → release
  // Leases the requested blocks that are in DRAM. The flags are:
  //   `run`: stop at the first miss.
  //   `begin_read`: also start a read, so that the leases cannot expire.
  //   `defers`: tell the client to retry blocks on SSD, instead of counting them as misses.
  std::shared_ptr<LeaseBatch> lookup(std::span<const BlockKey> keys, size_t skip, bool run,
                                     Nanos now, bool begin_read = false, bool defers = false);
  // Returns the leases with this id, or null if they were released or revoked.
  std::shared_ptr<LeaseBatch> leases(uint64_t id) const;
  // After begin_read() returns true, the leased blocks stay in place until end_read().
  bool begin_read(LeaseBatch& batch);
  // Ends a read. Returns true if this completes a release() that was waiting for the read.
  bool end_read(LeaseBatch& batch);
  Released release(LeaseBatch& batch);
  // Turns leases into zero-copy views, which never expire. Returns false if the leases have ended
  // or view_bytes_max would be exceeded. Speculative views (`guess`) may use only half of that
  // limit.
  bool make_view(LeaseBatch& batch, bool guess = false);
  // Returns a ticket with which another process can read these blocks. A new ticket gets the id
  // `name`, or a random id if `name` is zero.
  Id ticket(LeaseBatch& batch, const Id& name = {});
  // Looks up this session's leases by their ticket. Returns null if they have been released.
  std::shared_ptr<LeaseBatch> find_ticket(const Id& ticket);
  std::shared_ptr<LeaseBatch> adopt(Session& issuer, LeaseBatch& batch, Nanos now);

  // ---- pins, which end with the session unless they are persistent or have a deadline
  bool pin(const BlockKey& key, bool keep);
  // Sets the client id that owns this session's timed pins, so that the client can release them
  // from any of its sessions (wire::Apply::owner).
  void set_pin_owner(uint64_t owner) { pin_owner_.store(owner ^ space_.seed); }
  bool pin_until(const BlockKey& key, Nanos deadline, bool soft);
  // Releases one of this session's pins on the key. If the session has none and `or_kept` is set,
  // releases the block's persistent pin instead.
  bool unpin(const BlockKey& key, bool or_kept = true, bool* was_kept = nullptr);
  // Discards this session's pins on a block that the session has just removed.
  void forget_pins(const BlockKey& key);

  // ---- expiry and shutdown
  // Revokes the expired leases that no read is using, and returns the number of keys they covered.
  size_t revoke_overdue(Nanos now);
  uint64_t stuck_bytes(Nanos now) const;
  void end();
  // Releases all leases except zero-copy views. Call this when the client is unreachable.
  void end_copying();
  // Releases everything, including views, and refuses new requests. Call this when the client is
  // dead.
  void end_all();
  // If the session has no unfinished put, zero-copy view or pin, calls end_all() and returns true.
  bool end_all_if_idle();

  // True if the client is a prefill engine, whose blocks a decode engine is about to read
  // (eviction/planned_order.h).
  std::atomic<bool> hands_over{false};
  // If true, this session's blocks ignore the adaptive policy's hints and are evicted by LRU.
  std::atomic<bool> by_lru{false};
  // `maps_pool` is true if the client has mapped the pool's memory. `mapping_lock` identifies the
  // file lock by which a restarted node can tell that the mapping still exists (manifest.h). Both
  // are set before the session is used.
  bool maps_pool = false;
  uint64_t mapping_lock = 0;
  // Returns every slot that the session has reserved or leased, with its length.
  std::vector<std::pair<SlotId, uint64_t>> slots() const;

  uint64_t num_granted() const;  // Returns the number of slots reserved by unfinished puts.
  Nanos first_lapse() const;     // Returns the earliest expiry time of any lease, or kNever.
  uint64_t num_leased() const;
  // Returns the total number of keys, hits and misses alike, in the lookups that the client has not
  // released yet.
  uint64_t num_asked() const;

 private:
  struct Pins {
    uint64_t generation = 0;
    uint32_t count = 0;
  };
  static constexpr size_t kGivenUpMax = 256;
  // A session scans for pins on removed blocks only when it has at least this many pins.
  static constexpr size_t kPinsKept = 1024;
  std::shared_ptr<GrantBatch> find_grants(const Id& attempt) const;
  bool touch_prefix(KeySpan prefix, size_t first_depth, uint64_t number);
  RegisteredPrefix resume_chain(const PutRequest& request, Nanos now);
  bool begin_attempt(const Id& attempt);
  void describe_items(const PutRequest& request, uint64_t used_at, GrantBatch* batch) const;
  void finish_attempt(const std::shared_ptr<GrantBatch>& batch);
  bool grant_items(GrantBatch& batch, bool chain, bool unwritten);
  Exemption exemption_of(const GrantBatch& batch) const;
  void begin_grace(GrantBatch& batch, std::span<const Status> results);
  void end_leases(LeaseBatch& batch, bool revoked);
  void sweep_pins();
  void revoke_leases(bool views);
  bool may_have_missed_upserts(Nanos now) const;
  bool outlives_node() const { return mapping_lock != 0 && limits_.keeping_pool.load(); }
  void abort_slots(const GrantBatch& batch);
  void give_up(GrantBatch& batch);
  void keep(const std::shared_ptr<LeaseBatch>& batch, Nanos now);

  Blocks& blocks_;
  Namespace& space_;
  SessionLimits& limits_;
  const uint64_t part_bytes_;
  const PartSizeId part_size_;
  std::atomic<uint64_t> pin_owner_{random_id().low};
  mutable std::mutex mutex_;
  // mutex_ guards the members below.
  // Unfinished puts are keyed by the high half of their attempt id.
  std::unordered_map<uint64_t, std::shared_ptr<GrantBatch>> grants_;
  // Holds the attempt ids of the puts that are currently inside reserve().
  std::unordered_set<uint64_t> reserving_;
  // Holds the ids of puts whose abort request arrived before their reserve request.
  std::deque<Id> given_up_;
  std::unordered_map<uint64_t, std::shared_ptr<LeaseBatch>> leases_;
  uint64_t num_asked_ = 0;  // Sums LeaseBatch::weight() over leases_.
  std::unordered_map<BlockKey, Pins, HashKey> pins_;
  // Holds the keys that this session pinned with a deadline. Expired keys stay here, so that a late
  // unpin is recognised and does not release someone else's persistent pin.
  std::unordered_set<BlockKey, HashKey> timed_keys_;
  size_t pins_max_ = kPinsKept;
  // True once the session has ended. Requests that are still running must then release their slots.
  bool over_ = false;
};

}  // namespace kvstore
