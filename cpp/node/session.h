// A peer's standing at a node: the grants and leases it holds, and nothing else of it.
//
// Grants and leases are taken and ended by the batch, under one name. A grant's name is random (an
// attempt id): a late commit or abort finds nothing and is refused. A lease is (block, generation);
// a *copying* lease may be revoked once its deadline has passed and nobody is reading by it, a
// *view* never ends but by release. Overdue grants end by commit or abort only: their memory stays
// out of use and is counted as stuck.
//
// Threads: any; one mutex a session, taken before the table's. No clock in here: `now` is an
//   argument.
// Owns: what it names. end() gives back everything but views, end_all() those too.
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

// Bounds and counts shared by all sessions of a node.
struct SessionLimits {
  Nanos lease = NodeOptions{}.lease_ns;
  Nanos grant = NodeOptions{}.grant_ns;
  uint64_t view_bytes_max = 0;
  uint64_t stuck_bytes_max = 0;  // per session; beyond it nothing more is granted
  std::function<uint64_t()> random;
  std::atomic<uint64_t> view_bytes{0};
  std::atomic<uint32_t>* num_needs = nullptr;  // of the segment's tail; hits and views count there
  // The pool goes to the next process, so clients that map it keep their slots beyond their sessions.
  std::atomic<bool> keeping_pool{false};
  // Later, upserts may pass this node by (member/membership_lease.h).
  std::atomic<Nanos> listed_until{kNever};
};

class Session {
 public:
  // What it puts is cut into parts of `part_bytes`, the last one shorter.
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
  // Grants what it can. An item without room is kOutOfSpace, and with it, in a chain, all that
  // follow. Null: the name is in use, or was given up already, by a message that was quicker.
  std::shared_ptr<GrantBatch> reserve(const PutRequest& request, Nanos now);
  // REQUIRES: it has a depth for each key.
  wire::Chained name_chain(const wire::Chain& message, Nanos now);
  // The put of that name; null: none, or it is ending.
  std::shared_ptr<GrantBatch> grants(const Id& attempt) const;
  // Tries again for the items left kOutOfSpace, the chain being the youngest again; true if any was
  // granted. `unwritten`: what the disk has no time for goes, too.
  bool reserve_more(GrantBatch& batch, bool chain, Nanos now, bool unwritten = false);
  // Commits the granted items before `end` and gives up the others with `otherwise`; an item with
  // an unwritten part is given up as kCancelled. Returns the items' results, or nothing if there is
  // no such attempt. Neither call changes the batch's statuses, which a request that waits for room
  // on another connection may be reading.
  std::optional<std::vector<Status>> commit(const Id& id, size_t end, Status otherwise);
  bool abort(const Id& id);
  // Between begin_write (true) and end_write the slots stay granted, whatever ends the put: bytes
  // are on their way into them. A commit meanwhile is refused.
  bool begin_write(GrantBatch& batch);
  bool end_write(GrantBatch& batch);  // true: that made room
  // The put of that name, for whoever ends it: nobody else finds it, or begins to write, from now
  // on. What is not there yet is given up before it comes. `written`: nobody is at it; else it ends
  // with them.
  std::shared_ptr<GrantBatch> close(const Id& attempt, bool* written);

  // ---- get: lookup → read → release
  // Leases every key that is held; with `run`, only the leading run; with `begin_read` as if that
  // had been called, so that not even the shortest lease can lapse before. With `defers` it lists the
  // demoted blocks, which count as requested when they are asked for again.
  std::shared_ptr<LeaseBatch> lookup(std::span<const BlockKey> keys, size_t skip, bool run,
                                     Nanos now, bool begin_read = false, bool defers = false);
  std::shared_ptr<LeaseBatch> leases(uint64_t id) const;  // null: released, or revoked
  // Between begin_read (true) and end_read nothing under the lease moves.
  bool begin_read(LeaseBatch& batch);
  bool end_read(LeaseBatch& batch);  // true: that made room
  Released release(LeaseBatch& batch);
  // Copying leases become views, within the bound; false if it is reached or the lease is gone. A
  // guess that views will be wanted takes no more than half of it.
  bool make_view(LeaseBatch& batch, bool guess = false);
  Id ticket(LeaseBatch& batch, const Id& name = {});  // A name of zero is drawn here.
  // Leases of the same blocks for another session, if this one has issued `ticket` and still holds
  // it.
  std::shared_ptr<LeaseBatch> find_ticket(const Id& ticket);
  std::shared_ptr<LeaseBatch> adopt(Session& issuer, LeaseBatch& batch, Nanos now);

  // ---- pins: they end with the session, unless they are to be kept or have a deadline
  bool pin(const BlockKey& key, bool keep);
  void set_pin_owner(uint64_t owner) {
    pin_owner_.store(owner ^ space_.seed);
  }  // as in wire::Apply
  bool pin_until(const BlockKey& key, Nanos deadline, bool soft);
  // Ends one of this session's pins. If it has not pinned the key, `or_kept` ends the kept pin.
  bool unpin(const BlockKey& key, bool or_kept = true, bool* was_kept = nullptr);
  void forget_pins(
      const BlockKey& key);  // This session has removed the block, and its pins with it.

  // ---- time and end
  // Ends copying leases whose deadline has passed; the number of blocks let go.
  size_t revoke_overdue(Nanos now);
  uint64_t stuck_bytes(Nanos now) const;
  void end();
  // The peer cannot be reached: what it only copies by is let go.
  void end_copying();
  // The peer is dead: views too. Nothing is granted or leased any more.
  void end_all();
  // The same, if it holds no grant, view or pin; else false.
  bool end_all_if_idle();

  // Its client is a prefill engine, whose chains another one is about to read (adaptive.h).
  std::atomic<bool> hands_over{false};
  std::atomic<bool> by_lru{false};  // The adaptive policy treats its chains as single objects.
  // Whether its client maps the pool, and the lock of that file if the pool is kept (manifest.h).
  // Both are set before any use.
  bool maps_pool = false;
  uint64_t mapping_lock = 0;
  std::vector<std::pair<SlotId, uint64_t>> slots() const;  // granted or leased, with their lengths

  uint64_t num_granted() const;  // blocks
  Nanos first_lapse() const;     // earliest deadline of a copying lease; kNever: none
  uint64_t num_leased() const;
  uint64_t num_asked() const;  // keys of open look-ups, held or not

 private:
  struct Pins {
    uint64_t generation = 0;
    uint32_t count = 0;
  };
  static constexpr size_t kGivenUpMax = 256;
  static constexpr size_t kPinsKept = 1024;  // before those of removed blocks are looked for
  std::shared_ptr<GrantBatch> find_grants(const Id& attempt) const;
  bool touch_prefix(KeySpan head, size_t first_depth, uint64_t number);
  RegisteredPrefix resume_chain(const PutRequest& request, Nanos now);
  bool begin_attempt(const Id& attempt);
  void describe_items(const PutRequest& request, uint64_t used_at, GrantBatch* batch) const;
  void finish_attempt(const std::shared_ptr<GrantBatch>& batch);
  bool grant_items(GrantBatch& batch, bool chain, bool unwritten);
  Exemption exemption_of(const GrantBatch& batch) const;
  void begin_grace(GrantBatch& batch, std::span<const Status> results);
  void let_go(LeaseBatch& batch, bool revoked);
  void sweep_pins();
  void let_go_of(bool views);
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
  // Guarded by mutex_.
  std::unordered_map<uint64_t, std::shared_ptr<GrantBatch>>
      grants_;                              // by the attempt id's high half
  std::unordered_set<uint64_t> reserving_;  // names of puts that are being reserved
  std::deque<Id> given_up_;                 // names nobody will put under
  std::unordered_map<uint64_t, std::shared_ptr<LeaseBatch>> leases_;
  uint64_t num_asked_ = 0;  // their weight
  std::unordered_map<BlockKey, Pins, HashKey> pins_;
  std::unordered_set<BlockKey, HashKey>
      timed_keys_;  // A pin that has expired still takes its unpin.
  size_t pins_max_ = kPinsKept;
  bool over_ = false;  // what is reserved or leased beside the end is given back at once
};

}  // namespace kvstore
