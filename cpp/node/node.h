// A node inside a process: the shell around the core. It has the clock and the threads; what is
// decided, is decided in pool, blocks and session.
//
// Threads: any. Its own: one populates the memory, one evicts in the background, the copier's help
//   with copies.
// Owns: everything below it. It outlives its stores; a view keeps it alive.
#pragma once

#include <atomic>
#include <condition_variable>
#include <memory>
#include <mutex>
#include <string>
#include <thread>
#include <unordered_set>
#include <vector>

#include "disk/disks.h"
#include "gpu/pool_pin.h"
#include "memory/block_memory.h"
#include "memory/copier.h"
#include "memory/loans.h"
#include "memory/pool.h"
#include "memory/segment.h"
#include "node/blocks.h"
#include "node/replication.h"
#include "node/report.h"
#include "node/session.h"
#include "transfer/transport.h"
#include "values/types.h"

namespace kvstore {

struct NodeOptions {
  uint64_t dram_bytes = 0;
  bool lock_memory = false;
  bool grow = false;  // memory is taken as blocks need it, not all at the start
  uint64_t reserve_blocks = 0;
  double view_fraction = 0.25;
  Nanos lease = 30'000 * kMillisecond;
  Nanos grant = 60'000 * kMillisecond;
  unsigned copy_threads = 0;
  bool log_evictions = false;
  PolicyKind policy = PolicyKind::kLru;
  bool in_cluster = false;  // It keeps its blocks' ages by the clock.
  double pin_fraction = 1;
};

class RoomWait;

class Node {
 public:
  // Null with a reason. Returns at once: memory is populated in the background.
  // `ssd`: the SSD tier, if there is one.
  static std::shared_ptr<Node> open(const NodeOptions& options, std::string* error,
                                    std::unique_ptr<Disks> ssd = nullptr);
  ~Node();
  Node(const Node&) = delete;
  Node& operator=(const Node&) = delete;

  // Forgets what a namespace had before this version, as all nodes of the cluster do.
  void clear_namespace(const std::string& digest, uint32_t version);
  // Null if more namespaces, or sizes of parts, are in use than a node can name.
  std::shared_ptr<Session> open_session(const std::string& namespace_digest, uint64_t part_bytes);
  // Leases of a ticket any session of this node has issued, for `session`.
  std::shared_ptr<LeaseBatch> redeem(const Id& ticket, Session& session);

  // Promotes blocks from the SSD tier to memory, where they stay while the result lives. With `run`
  // it stops at the first miss; it promotes as many as find room by the deadline. `hand_on` gets a
  // block's bytes as soon as they are there, while the SSD reads the next.
  class Promoted;
  using HandOn = std::function<void(size_t item, const BlockRecord&, std::span<const uint8_t>)>;
  Promoted promote(std::span<const BlockKey> keys, const Namespace& space, bool run,
                   const CallLimits& limits, const HandOn& hand_on = {});
  Disks* ssd() { return ssd_.get(); }  // null: nothing
  // Demotes what is in memory, the youngest first, until the deadline, so that a restart finds it.
  void demote_all(Nanos deadline);

  Segment& segment() { return *segment_; }
  Pool& pool() { return pool_; }
  PoolPin& pin() { return pin_; }  // for a GPU of this process
  Blocks& blocks() { return blocks_; }
  Copier& copier() { return copier_; }
  SessionLimits& limits() { return limits_; }
  Loans& loans() { return loans_; }
  ReportRounds& report_rounds() { return report_rounds_; }
  ReplicationState& replication() { return replication_; }
  NodeLoad load();

  // After anything that may have made room; after a put of blocks of `length` bytes.
  void room_freed();
  void room_used(uint64_t length);
  // Until eviction has caught up and all memory is populated; false at the deadline.
  bool settle(Nanos deadline);
  bool populating() const { return blocks_.growing(); }
  // Why a block of `length` bytes finds no room, for a person.
  std::string describe_shortage(uint64_t length);
  uint64_t num_granted();  // blocks of puts under way
  uint64_t stuck_bytes();
  std::string audit();

 private:
  friend class RoomChange;
  friend class RoomWait;
  Node(std::unique_ptr<Segment> segment, std::unique_ptr<Disks> ssd, const NodeOptions& options);
  struct Outlook {
    uint64_t granted = 0;  // blocks of puts under way
    Nanos lapse = kNever;  // when the first copying lease may be revoked
  };
  Outlook look_for_room(Nanos now);
  // How often room was made, by whatever means.
  uint64_t frees() const {
    return frees_.load() + blocks_.counters().evictions.load() +
           (ssd_ == nullptr ? 0 : ssd_->catch_ups());
  }
  void stop();
  void populate();
  bool wait_for_need();
  void evict_in_background();
  void scrub_in_background();
  void tend_ssd();  // promote.cc
  // promote.cc
  struct Promotion;
  struct Claims;
  void promote_batch(std::vector<Promotion>& promotions, const Namespace& space,
                     const CallLimits& limits, const HandOn& hand_on,
                     std::vector<EntryRef>* promoted);
  bool take_room(Promotion* promotion, const RoomWait& room, const CallLimits& limits,
                 std::vector<EntryRef>* held);
  bool claim(const BlockKey& key, const Namespace& space);
  void wait_for_claim(uint64_t name, const CallLimits& limits);
  std::vector<std::shared_ptr<Session>> sessions();

  std::unique_ptr<Segment> segment_;
  std::unique_ptr<Disks> ssd_;
  Pool pool_;
  PoolPin pin_;  // It ends before the pool and the segment.
  Blocks blocks_;
  SessionLimits limits_;
  Copier copier_;
  Loans loans_;
  ReportRounds report_rounds_;
  ReplicationState replication_;

  std::mutex load_mutex_;
  // Guarded by load_mutex_.
  NodeLoad load_;
  Nanos load_expires_ = 0;

  mutable std::mutex mutex_;
  // Guarded by mutex_.
  std::vector<std::weak_ptr<Session>> sessions_;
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
  bool enough_ = false;           // guarded by mutex_: no more memory is needed now
  std::condition_variable grow_;  // only to stop
  std::thread populator_;
  std::thread evictor_;
  std::condition_variable scrub_;  // only to stop
  std::thread scrubber_;
  std::thread tender_;  // of the SSD tier

  std::mutex promoting_mutex_;
  // The blocks being promoted, by hash; other readers wait for them. Guarded by promoting_mutex_.
  std::unordered_set<uint64_t> promoting_;
  std::condition_variable raised_;
};

class Node::Promoted {
 public:
  explicit Promoted(Blocks& blocks) : blocks_(blocks) {}
  ~Promoted() {
    for (const EntryRef entry : entries_) blocks_.release(entry);
  }
  Promoted(Promoted&& other) noexcept : blocks_(other.blocks_) { entries_.swap(other.entries_); }
  Promoted& operator=(Promoted&&) = delete;

 private:
  friend class Node;
  Blocks& blocks_;
  std::vector<EntryRef> entries_;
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
