// A Session holds one client's state at a node: its *grants* (slots reserved for writing), its
// *leases* (blocks held for reading) and its pins.
//
// A put keeps its slots until it commits or aborts, even after a timeout. Each put has a random id,
// so a delayed commit or abort cannot affect a different put.
//
// A lease protects a block's data, even if its key is removed. The node may revoke an expired
// lease, but never during a read. Leases for zero-copy views never expire.
//
// Threads: any. Take the session's mutex before any lock of the block table. The class reads no
// clock.
#pragma once

#include <deque>
#include <functional>
#include <memory>
#include <mutex>
#include <optional>
#include <set>
#include <shared_mutex>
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
  // `num_needs` points to a reference count in shared memory, which includes local clients' leased
  // prefix hits and zero-copy views. While it is nonzero, the pool's memory outlives the node.
  std::atomic<uint32_t>* num_needs = nullptr;
  // True while the node shuts down for a warm restart. Local clients may still be using their slots
  // in shared memory, so those slots must not be freed.
  std::atomic<bool> keeping_pool{false};
  // The node's cluster membership expires at this time (member/membership_lease.h). An expired node
  // may hold stale blocks, because it may not be told when a key is overwritten.
  std::atomic<Nanos> listed_until{kNever};
};

class Session {
 public:
  // `part_bytes` is the number of bytes that one checksum covers. A larger block has several
  // checksums.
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
  // Tries again to reserve the slots that a put still lacks, and returns whether it made progress.
  // If `unwritten` is true, evicted blocks may be dropped when the SSD is too busy to take them.
  bool reserve_more(GrantBatch& batch, bool chain, Nanos now, bool unwritten = false);
  // Finishes a put, and returns one status per block. The fully written blocks before index `end`
  // become visible to readers. Blocks from `end` on are discarded with the status `otherwise`.
  // Returns nullopt if the put is unknown or still being written.
  // The names that were stored are added to `*named`, which must have capacity for every block.
  std::optional<std::vector<Status>> commit(const Id& id, size_t end, Status otherwise,
                                            std::vector<wire::NamedPut>* named = nullptr);
  // Cancels a put and frees its slots. Another request may still be reading GrantBatch::statuses,
  // so neither abort() nor commit() may modify that field.
  bool abort(const Id& id);
  // Ends a put, and leaves its slots to the caller. Returns null if it is unknown or being written.
  std::shared_ptr<GrantBatch> detach(const Id& id);
  // Call this before writing into a put's slots. If it returns true, the slots stay reserved until
  // end_write(), even if the put is aborted meanwhile. The put cannot be committed during the
  // write.
  bool begin_write(GrantBatch& batch);
  // Ends a write. If the put was aborted meanwhile, its last write frees the slots and returns
  // true.
  bool end_write(GrantBatch& batch);
  // Stops a put from accepting new writes. Returns the put, or null if it is unknown. If a write is
  // still running, this sets `*written` to false, and the put will be aborted.
  std::shared_ptr<GrantBatch> close(const Id& attempt, bool* written);
  // The server holds this lock shared while it commits a put. It takes the lock alone before it
  // confirms an abort, so that no block of that put appears after the confirmation.
  std::shared_mutex commit_mutex;

  // ---- get: lookup → read → release
  // Leases the requested blocks that are in DRAM. For a prefix lookup (`run` is true), it stops at
  // the first miss.
  std::shared_ptr<LeaseBatch> lookup(std::span<const BlockKey> keys, size_t skip, bool run,
                                     Nanos now, bool begin_read = false, bool defers = false);
  // Returns the leases with this id, or null if they were released or revoked.
  std::shared_ptr<LeaseBatch> leases(uint64_t id) const;
  // After begin_read() returns true, the leased blocks stay in place until end_read().
  bool begin_read(LeaseBatch& batch);
  // Ends a read. If release() was called meanwhile, the last read releases the leases and returns
  // true.
  bool end_read(LeaseBatch& batch);
  Released release(LeaseBatch& batch);
  // Lets the client use the leased blocks in place, as zero-copy views. The leases then never
  // expire. Returns false if the leases have ended, or if views would hold too much memory.
  bool make_view(LeaseBatch& batch, bool guess = false);
  // Returns an id (a *ticket*) that lets another process read these leased blocks. The first call
  // chooses the id: `name` if that is nonzero, and otherwise a random value.
  Id ticket(LeaseBatch& batch, const Id& name = {});
  // Finds the leases that this session shared with another process under the id `ticket`. Returns
  // null if they have been released.
  std::shared_ptr<LeaseBatch> find_ticket(const Id& ticket);
  std::shared_ptr<LeaseBatch> adopt(Session& issuer, LeaseBatch& batch, Nanos now);

  // ---- pins, which end with the session unless they are persistent or have a deadline
  bool pin(const BlockKey& key, bool keep);
  // Sets the client's id (wire::Apply::owner). Sessions with the same id can release each other's
  // timed pins.
  void set_pin_owner(uint64_t owner) { pin_owner_.store(owner ^ space_.seed); }
  bool pin_until(const BlockKey& key, Nanos deadline);
  // Releases one of this session's pins on the block. If the session has none and `or_kept` is set,
  // releases the block's persistent pin instead.
  bool unpin(const BlockKey& key, bool or_kept = true, bool* was_kept = nullptr);
  // Discards this session's pins on a block that the session has just removed.
  void forget_pins(const BlockKey& key);
  // Calls `work` unless the request with this number has been seen before (wire::Apply::number).
  void run_once(uint64_t number, uint64_t first_open, const std::function<void()>& work);

  // ---- expiry and shutdown
  // Revokes the expired leases that no read is using, and returns the number of keys they covered.
  size_t revoke_overdue(Nanos now);
  uint64_t stuck_bytes(Nanos now) const;
  // Aborts the session's puts, and releases its ordinary leases and pins. It does not release
  // zero-copy views, persistent pins or timed pins.
  void end();
  // Releases all leases except zero-copy views. Call this when the client is unreachable.
  void end_copying();
  // Does the same as end(), but also releases zero-copy views and refuses new requests. Call this
  // when the client is dead.
  void end_all();
  // If the session has no unfinished put, zero-copy view or pin, calls end_all() and returns true.
  bool end_all_if_idle();

  // True if the client is a prefill engine, whose blocks a decode engine is about to read
  // (eviction/planned_order.h).
  std::atomic<bool> hands_over{false};
  // If true, this session's blocks ignore the adaptive policy's hints and are evicted by LRU.
  std::atomic<bool> by_lru{false};
  // `maps_pool` is true if the client has mapped the node's shared memory. Set it before the
  // session is used.
  bool maps_pool = false;
  // A client holds this file lock while it has the pool mapped. After a node restart, the lock
  // shows whether the mapping still exists (manifest.h). Set it before using the session.
  uint64_t mapping_lock = 0;
  // Returns every slot that the session has reserved or leased, with its length.
  std::vector<std::pair<SlotId, uint64_t>> slots() const;

  uint64_t num_granted() const;  // Returns the number of slots reserved by unfinished puts.
  Nanos first_lapse() const;     // Returns the earliest expiry time of any lease, or kNever.
  uint64_t num_leased() const;
  // Returns the number of keys in all unreleased lookups, including misses. The session's lease
  // limit applies to this number.
  uint64_t num_asked() const;

 private:
  struct Pins {
    uint64_t generation = 0;
    uint32_t count = 0;
  };
  static constexpr size_t kGivenUpMax = 256;
  // Once a session has this many pins, it starts discarding the pins whose blocks no longer exist.
  static constexpr size_t kPinSweepThresholdMin = 1024;
  std::shared_ptr<GrantBatch> find_grants(const Id& attempt) const;
  bool touch_prefix(KeySpan prefix, size_t first_depth, uint64_t number);
  RegisteredPrefix resume_chain(const PutRequest& request, Nanos now);
  bool begin_attempt(const Id& attempt);
  bool take_slots(const PutRequest& request, Nanos now, GrantBatch* batch);
  void add_put_items(const PutRequest& request, uint64_t used_at, GrantBatch* batch) const;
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
  std::mutex once_mutex_;  // It guards the next two members, and is taken before mutex_.
  std::set<uint64_t> numbers_run_;
  uint64_t first_open_ = 0;
  mutable std::mutex mutex_;
  // mutex_ guards the members below.
  // Unfinished puts are keyed by the high half of their attempt id.
  std::unordered_map<uint64_t, std::shared_ptr<GrantBatch>> grants_;
  // Holds the attempt ids of the puts that are currently inside reserve().
  std::unordered_set<uint64_t> reserving_;
  // Holds the ids of puts whose abort request arrived before their reserve request.
  std::deque<Id> given_up_;
  std::unordered_map<uint64_t, std::shared_ptr<LeaseBatch>> leases_;
  // `num_asked_` is the total number of keys in `leases_`. An empty lookup counts as one key.
  uint64_t num_asked_ = 0;
  std::unordered_map<BlockKey, Pins, HashKey> pins_;
  // Lists the keys on which this session has set a timed pin. A key stays listed after its pin
  // expires. Otherwise, unpinning that key could release another client's pin.
  std::unordered_set<BlockKey, HashKey> timed_keys_;
  size_t pin_sweep_threshold_ = kPinSweepThresholdMin;
  // True once the session has ended. Requests that are still running must then release their slots.
  bool ended_ = false;
};

}  // namespace kvstore
