// A node inside a process: the shell around the core. It has the clock and the threads; what is
// decided, is decided in pool, blocks and session.
//
// Threads: any. Its own: one populates the memory, one evicts in the background, one scrubs and
//   ends what has expired or was cleared, one frees the slots of a kept pool's clients, one prefetches, one works out the curve of hit ratios, and the copier's help with copies.
// Owns: everything below it. It outlives its stores; a view keeps it alive.
#pragma once

#include "gpu/pool_pin.h"
#include "hit_stats/hit_stats.h"
#include "memory/copier.h"
#include "node/node_holdings.h"
#include "node/own_planner.h"
#include "node/prefetcher.h"
#include "node/replication.h"
#include "node/session.h"
#include "node/ssd_tier.h"
#include "node/stale_mark.h"
#include "node/warm_restart.h"
#include "values/upsert_counter.h"

namespace kvstore {

class Node {
 public:
  // Null with a reason. Returns at once: memory is populated in the background.
  static std::shared_ptr<Node> open(const NodeOptions& options, std::string* error,
                                    std::unique_ptr<Tier> tier = nullptr);
  ~Node();
  Node(const Node&) = delete;
  Node& operator=(const Node&) = delete;

  // Forgets what a namespace had before this version, as all nodes of the cluster do.
  void clear_namespace(const std::string& digest, uint32_t version);
  // As BlockTable::clear. An upsert counter that skips a version also empties its namespace (values/upsert_counter.h).
  uint32_t clear(Namespace& space, uint32_t to);
  // Null if more namespaces, or sizes of parts, are in use than a node can name.
  std::shared_ptr<Session> open_session(const std::string& namespace_digest, uint64_t part_bytes);
  // Leases of a ticket any session of this node has issued, for `session`.
  std::shared_ptr<LeaseBatch> redeem(const Id& ticket, Session& session);

  Tier* tier() { return tier_.get(); }  // It may be null, as may the next two.
  SsdTier* ssd_tier() { return dynamic_cast<SsdTier*>(tier_.get()); }
  Disks* ssd() { return ssd_tier() == nullptr ? nullptr : &ssd_tier()->disks(); }
  const std::vector<std::string>& dead_disks() const { return dead_disks_; }  // as in NodeOptions
  StaleMark& stale_mark() { return stale_mark_; }
  // Returns whether a restart cannot undo the removals so far. Their caller has so much `patience`.
  bool make_removals_last(Nanos timeout);
  Promoter& promoter() { return promoter_; }
  Prefetcher& prefetcher() { return prefetcher_; }
  Segment& segment() { return *segment_; }
  Pool& pool() { return pool_; }
  PoolPin& pin() { return pin_; }  // for a GPU of this process
  Blocks& blocks() { return blocks_; }
  OwnPlanner& planner() { return planner_; }
  HitStats& hit_stats() { return hit_stats_; }
  Nanos ssd_wait() const { return ssd_wait_; }  // of a call that carries no deadline
  PolicyKind policy() const { return holdings_.policy(); }
  Copier& copier() { return copier_; }
  SessionLimits& limits() { return limits_; }
  Loans& loans() { return loans_; }
  ReportRounds& report_rounds() { return report_rounds_; }
  ReplicationState& replication() { return replication_; }
  NodeLoad load(Nanos now);
  void apply(const wire::EvictionPlan& plan, Nanos now);  // of the leading master

  // ---- restarts (node_restart.cc)
  bool keeps_pool() const { return keep_pool_ns_ > 0; }
  uint64_t pool_id() const { return pool_id_; }  // It is never 0, and stays with a kept pool.
  WarmRestart& warm_restart() { return warm_restart_; }
  Nanos keeps_pool_for() const { return keep_pool_ns_; }
  // Without a cluster it serves the kept blocks at once. In one, member/restoration.h decides.
  void restore_kept();
  void serve_kept_blocks();
  bool is_restoring() const { return warm_restart_.pending() || (tier_ && tier_->held_back()); }
  // Returns a descriptor of the pool for this session's client alone. Throws length_error.
  Descriptor open_for_client(Session& session);
  void keep_pages_after_death() { segment_->tail().num_needs.fetch_add(1); }
  // From now on a client that maps the pool keeps its slots when its session ends.
  void begin_keeping_pool();
  Nanos away_for() const { return limits_.keeping_pool.load() ? keep_pool_ns_ : 0; }
  // Ends the node's work, and returns the manifest. REQUIRES: no server or store uses the node.
  Descriptor write_manifest(std::string* error);

  // After anything that may have made room; after a put of blocks of `length` bytes.
  void room_freed();
  void room_used(uint64_t length);
  void step();  // Without threads, this does the eviction that they would have done meanwhile.
  // Until eviction and sweeps have caught up and all memory is populated; false at the deadline.
  bool settle(Nanos deadline);
  bool populating() const { return blocks_.evictor.growing(); }
  // Why a pool that does not grow has not reached its size; empty unless that has happened.
  std::string failure() const;
  // Why a block of `length` bytes finds no room, for a person.
  std::string describe_shortage(uint64_t length);
  uint64_t num_granted();  // blocks of puts under way
  uint64_t stuck_bytes();
  std::string audit();

 private:
  friend class RoomChange;
  friend class RoomWait;
  Node(std::unique_ptr<Segment> segment, std::unique_ptr<Tier> tier, const NodeOptions& options,
       std::unique_ptr<Manifest> kept);
  struct Outlook {
    uint64_t granted = 0;  // blocks of puts under way
    Nanos lapse = kNever;  // when the first copying lease may be revoked
  };
  Outlook look_for_room(Nanos now);
  // How often room was made, by whatever means.
  uint64_t frees() {
    return frees_.load() + blocks_.table.counters().evictions.load() +
           blocks_.tier_index.status().catch_ups;
  }
  void stop();
  void prefetch(KeySpan keys, const Namespace& space, const CallLimits& limits);
  void populate(uint32_t kept_frames, Copier& helpers);
  void free_holds_in_background();
  bool wait_for_need();
  bool wait_for_memory(std::string* error);
  void stop_growing(std::string why);
  void evict_in_background();
  void sweep_cleared();
  void end_expired(Nanos now);
  void scrub_in_background();
  void wake_evictor();
  std::vector<std::shared_ptr<Session>> sessions();

  const Nanos ssd_wait_;
  const std::vector<std::string> dead_disks_;
  StaleMark stale_mark_;
  std::shared_ptr<Segment> segment_;
  std::unique_ptr<Tier> tier_;
  Pool pool_;
  PoolPin pin_;  // It ends before the pool and the segment.
  Blocks blocks_;
  OwnPlanner planner_{blocks_, segment_->bytes()};
  NodeHoldings holdings_;
  HitStats hit_stats_{holdings_, blocks_.eviction_records, false};
  LateSlots late_slots_{segment_, pool_};
  Promoter promoter_{*segment_, blocks_, late_slots_};
  Prefetcher prefetcher_{blocks_, segment_->bytes(), std::bind_front(&Node::prefetch, this)};
  SessionLimits limits_;
  Copier copier_;
  Loans loans_;
  ReportRounds report_rounds_;
  ReplicationState replication_;
  WarmRestart warm_restart_{*segment_, pool_, blocks_, copier_};
  const uint64_t dram_bytes_, pool_id_;
  const Nanos keep_pool_ns_;

  std::mutex load_mutex_;
  // Guarded by load_mutex_.
  NodeLoad load_;
  uint64_t load_taken_ = 0;  // the pool's taken bytes that load_ accounts for
  Nanos load_expires_ = 0;

  mutable std::mutex mutex_;
  // Guarded by mutex_.
  std::vector<std::weak_ptr<Session>> sessions_;
  std::vector<std::shared_ptr<Session>> kept_sessions_;  // They outlive their clients' connections.
  std::string population_error_;
  uint64_t refills_wanted_ = 0;
  uint64_t refills_done_ = 0;
  bool stopping_ = false;
  std::condition_variable room_;  // somebody may find room now
  uint64_t granted_to_waiting_ = 0;
  std::atomic<uint64_t> frees_{0};
  std::atomic<uint32_t> num_changes_{0};   // RoomChange
  std::atomic<uint32_t> num_sleeping_{0};  // in RoomWait::sleep
  std::condition_variable evict_;          // the evicting thread has work
  const bool grows_;
  bool enough_ = false;              // guarded by mutex_: no more memory is needed now
  std::condition_variable grow_;     // only to stop
  bool warned_of_shortage_ = false;  // the populator's own
  std::thread populator_;
  LivenessMark liveness_;  // It is tied to the evicting thread.
  std::thread evictor_;
  std::condition_variable scrub_;  // only to stop
  std::thread scrubber_;
  std::condition_variable warm_restart_due_;  // only to stop
  std::thread warm_restart_thread_;
};

// Around whatever takes or makes room: while one lives, nobody concludes that none will come.
// REQUIRES: what makes room calls room_freed() before its end.
class RoomChange {
 public:
  explicit RoomChange(Node& node) : node_(node) { node_.num_changes_.fetch_add(1); }
  ~RoomChange() { node_.num_changes_.fetch_sub(1); }
  RoomChange(const RoomChange&) = delete;
  RoomChange& operator=(const RoomChange&) = delete;

 private:
  Node& node_;
};

// One put that waits for room, from its first attempt to its last: attempt() before each, useless()
// after one that failed, then sleep(). Of one thread at a time.
class RoomWait {
 public:
  explicit RoomWait(Node& node) : node_(node), began_(monotonic_now()) {}
  ~RoomWait() { holds(0); }
  RoomWait(const RoomWait&) = delete;
  RoomWait& operator=(const RoomWait&) = delete;

  void attempt() { frees_ = node_.frees(); }
  // Whether the attempt would fail for ever: nothing that ends by itself (a put under way, a
  // copying lease, memory still to be populated) stood in its way, then or since. Of puts that wait
  // for one another alone, the last to ask is told so. `own` grants are the caller's.
  bool useless(uint64_t own);
  // Time for the SSD to catch up is over: what it has not written goes all the same.
  bool overdue(Nanos deadline) const;
  // Until room was made since the attempt, or may have been, or the deadline.
  void sleep(Nanos deadline);

 private:
  void holds(uint64_t own);

  Node& node_;
  const Nanos began_;
  uint64_t frees_ = 0;
  uint64_t own_ = 0;
  Nanos look_again_ = kNever;
};

}  // namespace kvstore
