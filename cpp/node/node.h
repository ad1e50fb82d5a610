// Node is a storage node inside a process. It supplies the clock and the background threads, while
// Pool, Blocks and Session make the decisions.
//
// Threads: any. The node runs six background threads, for tasks such as eviction and prefetching.
// The Copier has its own threads.
// Ownership: the node owns its pool, tier and table. Stores and zero-copy views keep it alive.
#pragma once

#include "gpu/pool_pin.h"
#include "hit_stats/complaints.h"
#include "hit_stats/hit_stats.h"
#include "memory/copier.h"
#include "node/node_holdings.h"
#include "node/outcome_window.h"
#include "node/own_planner.h"
#include "node/prefetcher.h"
#include "node/replication.h"
#include "node/session.h"
#include "node/shared_copies.h"
#include "node/ssd_tier.h"
#include "node/stale_mark.h"
#include "node/warm_restart.h"
#include "values/upsert_counter.h"

namespace kvstore {

class Node {
 public:
  // Creates a node, or returns null and sets `*error`. The call does not wait for the pool's
  // memory, which is populated in the background.
  static std::shared_ptr<Node> open(const NodeOptions& options, std::string* error,
                                    std::unique_ptr<Tier> tier = nullptr);
  ~Node();
  Node(const Node&) = delete;
  Node& operator=(const Node&) = delete;

  // Clears a namespace on behalf of the cluster, by dropping all blocks older than `version`.
  void clear_namespace(const std::string& digest, uint32_t version);
  // Invalidates a namespace's blocks by raising its version to `to`.
  uint32_t clear(Namespace& space, uint32_t to);
  // Removes all blocks of a namespace in which this node has missed changes, and has the master
  // repair them. Returns their number, without those of a kept pool that is not yet served.
  size_t drop_stale_namespace(const Namespace& space);
  // Opens a client session. `part_bytes` is the number of bytes that one checksum covers. Returns
  // null if the node has reached its limit on namespaces, or on different `part_bytes` values.
  std::shared_ptr<Session> open_session(const std::string& namespace_digest, uint64_t part_bytes);
  // A ticket lets one client share its leased blocks with another client of the same namespace.
  // This call leases the ticket's blocks for `session`, or returns null if the ticket is unknown.
  std::shared_ptr<LeaseBatch> redeem(const Id& ticket, Session& session);

  // tier(), ssd_tier() and ssd() return null on a node without an SSD tier.
  Tier* tier() { return tier_.get(); }
  SsdTier* ssd_tier() { return dynamic_cast<SsdTier*>(tier_.get()); }
  Disks* ssd() { return ssd_tier() == nullptr ? nullptr : &ssd_tier()->disks(); }
  // If all disks failed at startup, this returns their error messages.
  const std::vector<std::string>& dead_disks() const { return dead_disks_; }
  StaleMark& stale_mark() { return stale_mark_; }
  // Waits until all earlier block removals are durable. Returns false on timeout. A `timeout` of 0
  // selects the default.
  bool make_removals_last(Nanos timeout);
  Promoter& promoter() { return promoter_; }
  Prefetcher& prefetcher() { return prefetcher_; }
  SharedCopies& shared_copies() { return shared_copies_; }
  Segment& segment() { return *segment_; }
  Pool& pool() { return pool_; }
  // Returns the object that page-locks the pool's memory for GPU copies.
  PoolPin& pin() { return pin_; }
  Blocks& blocks() { return blocks_; }
  OwnPlanner& planner() { return planner_; }
  HitStats& hit_stats() { return hit_stats_; }
  // Returns how long a call without its own deadline waits for the SSD.
  Nanos ssd_wait() const { return ssd_wait_; }
  PolicyKind policy() const { return holdings_.policy(); }
  Copier& copier() { return copier_; }
  SessionLimits& limits() { return limits_; }
  Loans& loans() { return loans_; }
  ReportRounds& report_rounds() { return report_rounds_; }
  ReplicationState& replication() { return replication_; }
  NodeLoad load(Nanos now);
  // Returns the facts for the verdict that the node knows without a master.
  wire::NodeHealth health(Nanos now);
  void add_complaints(const wire::Complaints& said, Nanos now);
  // Applies the leading master's choice of which blocks to keep and which to evict first.
  void apply(const wire::EvictionPlan& plan, Nanos now);

  // ---- restarts (node_restart.cc)
  bool keeps_pool() const { return keep_pool_ns_ > 0; }
  // The pool's id is never 0, and stays the same across a warm restart.
  uint64_t pool_id() const { return pool_id_; }
  WarmRestart& warm_restart() { return warm_restart_; }
  Nanos keeps_pool_for() const { return keep_pool_ns_; }
  // Restores the previous process's blocks in a warm restart. A standalone node serves them at
  // once, while a cluster node first checks with a master (member/restoration.h).
  void restore_kept();
  void serve_kept_blocks();
  uint64_t drop_kept_blocks();  // Returns their number.
  bool is_restoring() const { return warm_restart_.pending() || (tier_ && tier_->held_back()); }
  // Opens a new file descriptor of the pool, to be passed to the session's client. Throws
  // length_error on failure.
  Descriptor open_for_client(Session& session);
  void keep_pages_after_death() { segment_->tail().num_needs.fetch_add(1); }
  // Prepares for a warm restart. Local clients can still access their slots during the restart, so
  // from now on the node keeps those slots allocated when a session ends.
  void begin_keeping_pool();
  Nanos away_for() const { return limits_.keeping_pool.load() ? keep_pool_ns_ : 0; }
  // Stops the node's threads, and returns the file that describes the pool for a warm restart.
  // REQUIRES: no server or store uses the node.
  Descriptor write_manifest(std::string* error);

  // Wakes the puts that wait for space. Call this after anything that may have freed some.
  void room_freed();
  // Wakes the evictor if free slots are running low. Call this after putting blocks of this length.
  void room_used(uint64_t length);
  void step();  // Runs the pending background eviction, for simulated nodes that have no threads.
  // Waits until the background threads have finished evicting, freeing the blocks of cleared
  // namespaces, and populating memory. Returns false on timeout.
  bool settle(Nanos deadline);
  bool populating() const { return blocks_.evictor.growing(); }
  // Returns why a fixed-size pool could not get all its memory, or an empty string.
  std::string failure() const;
  // Returns an error message that explains why there is no space for a block of `length` bytes.
  std::string describe_shortage(uint64_t length);
  uint64_t num_granted();  // Returns the number of slots reserved by unfinished puts.
  uint64_t stuck_bytes();
  std::string audit();

 private:
  friend class RoomChange;
  friend class RoomWait;
  Node(std::unique_ptr<Segment> segment, std::unique_ptr<Tier> tier, const NodeOptions& options,
       std::unique_ptr<Manifest> kept);
  struct Outlook {
    uint64_t granted = 0;  // Counts the slots reserved by unfinished puts.
    Nanos lapse = kNever;  // `lapse` is the time at which the next read lease expires.
  };
  Outlook look_for_room(Nanos now);
  // Returns a counter that increases whenever space may have been freed.
  uint64_t frees() {
    return frees_.load() + blocks_.table.counters().evictions.load() +
           blocks_.tier_index.status().catch_ups;
  }
  void stop();
  void prefetch(KeySpan keys, const Namespace& space, const CallLimits& limits);
  void populate(uint32_t kept_frames, Copier& helpers);
  void free_holds_in_background();
  bool wait_until_growth_needed();
  bool wait_for_memory(std::string* error);
  void stop_growing(std::string why);
  void evict_in_background();
  void sweep_cleared();
  void end_expired(Nanos now);
  wire::Outcomes total_outcomes();
  void scrub_in_background();
  void wake_evictor();
  std::vector<std::shared_ptr<Session>> sessions();

  const Nanos ssd_wait_;
  const std::vector<std::string> dead_disks_;
  StaleMark stale_mark_;
  std::shared_ptr<Segment> segment_;
  std::unique_ptr<Tier> tier_;
  Pool pool_;
  // pin_ must be destroyed before pool_ and segment_, because its destructor unpins their memory.
  PoolPin pin_;
  Blocks blocks_;
  OwnPlanner planner_{blocks_, segment_->bytes()};
  NodeHoldings holdings_;
  HitStats hit_stats_{holdings_, blocks_.eviction_records, false};
  LateSlots late_slots_{segment_, pool_};
  SharedCopies shared_copies_{pool_, segment_->bytes()};
  Promoter promoter_{*segment_, blocks_, late_slots_};
  Prefetcher prefetcher_{blocks_, segment_->bytes(), std::bind_front(&Node::prefetch, this)};
  ClientComplaints complaints_;
  OutcomeWindow outcomes_{[this] { return total_outcomes(); }};
  SessionLimits limits_;
  Copier copier_;
  Loans loans_;
  ReportRounds report_rounds_;
  ReplicationState replication_;
  WarmRestart warm_restart_{*segment_, pool_, blocks_, copier_};
  const uint64_t dram_bytes_, pool_id_;
  const Nanos keep_pool_ns_;

  std::mutex load_mutex_;  // This mutex guards the next three members.
  NodeLoad load_;
  // load_taken_ is the number of pool bytes that were in use when load_ was last updated.
  uint64_t load_taken_ = 0;
  Nanos load_expires_ = 0;

  mutable std::mutex mutex_;  // This mutex guards the members from here to granted_to_waiting_.
  std::vector<std::weak_ptr<Session>> sessions_;
  // Before a warm restart, the node must record which slots each session uses. This list keeps the
  // sessions alive until then.
  std::vector<std::shared_ptr<Session>> kept_sessions_;
  std::string population_error_;
  uint64_t refills_wanted_ = 0;
  uint64_t refills_done_ = 0;
  bool stopping_ = false;
  std::condition_variable room_;  // Signals that space may have been freed.
  uint64_t granted_to_waiting_ = 0;
  std::atomic<uint64_t> frees_{0};
  std::atomic<uint32_t> num_changes_{0};   // Counts the live RoomChange guards.
  std::atomic<uint32_t> num_sleeping_{0};  // Counts the threads in RoomWait::sleep().
  std::condition_variable evict_;          // Signals that the eviction thread has work.
  const bool grows_;
  bool growth_paused_ =
      false;  // True while a growing pool needs no more memory. Guarded by mutex_.
  std::condition_variable grow_;     // Wakes the populator thread at shutdown.
  bool warned_of_shortage_ = false;  // Only the populator thread uses this flag.
  std::thread populator_;
  // liveness_ makes the kernel notify local clients when the node dies. The node counts as dead
  // once its eviction thread has exited.
  LivenessMark liveness_;
  std::thread evictor_;
  std::condition_variable scrub_;  // Wakes the scrubber thread at shutdown.
  std::thread scrubber_;
  std::condition_variable warm_restart_due_;  // Wakes warm_restart_thread_ at shutdown.
  std::thread warm_restart_thread_;
};

// RoomChange is a scope guard for operations that allocate or free pool space. While one exists,
// space may still be freed, so puts keep waiting instead of failing.
// REQUIRES: an operation that frees space calls room_freed() before its guard is destroyed.
class RoomChange {
 public:
  explicit RoomChange(Node& node) : node_(node) { node_.num_changes_.fetch_add(1); }
  ~RoomChange() { node_.num_changes_.fetch_sub(1); }
  RoomChange(const RoomChange&) = delete;
  RoomChange& operator=(const RoomChange&) = delete;

 private:
  Node& node_;
};

// RoomWait tracks one put that waits for pool space. One thread at a time runs this loop:
//   1. Call attempt(), and try to reserve slots.
//   2. If that fails, call useless(), and give up if it returns true.
//   3. Call sleep(), and repeat.
class RoomWait {
 public:
  explicit RoomWait(Node& node) : node_(node), began_(monotonic_now()) {}
  ~RoomWait() { holds(0); }
  RoomWait(const RoomWait&) = delete;
  RoomWait& operator=(const RoomWait&) = delete;

  void attempt() {
    frees_ = node_.frees();
    pins_lacked_room_ = node_.blocks_.pins_lack_room.load();
  }
  // Returns true if the put should give up, because waiting cannot free any space. If several puts
  // are deadlocked, only one gives up. `own` is the number of slots that this put holds.
  bool useless(uint64_t own);
  // Returns true once the put has waited too long for the SSD to catch up on writes. From then on,
  // the put evicts blocks without copying them to the SSD.
  bool overdue(Nanos deadline) const;
  // Sleeps until space may have been freed since attempt(), or until the deadline.
  void sleep(Nanos deadline);

 private:
  void holds(uint64_t own);

  Node& node_;
  const Nanos began_;
  uint64_t frees_ = 0;
  bool pins_lacked_room_ = false;
  uint64_t own_ = 0;
  Nanos next_poll_at_ = kNever;
};

}  // namespace kvstore
