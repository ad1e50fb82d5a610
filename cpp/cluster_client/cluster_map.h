// ClusterMap is a client's view of a cluster: its member nodes, and the locations of blocks.
//
// A block is located as follows:
//   1. The location cache names the node where the block was last seen. A stale entry only costs a
//      miss on that node. All entries expire every second, so that new replicas are found.
//   2. On a cache miss, the client asks the master. The timeout for that request is called the
//      master's "turn".
//   3. If the master does not answer in time, the nodes are asked directly, and the maintenance
//      thread refreshes the map.
//
// Threads: all methods are thread-safe.
// Ownership: the map owns the session with the master, and a client for each node used so far.
#pragma once

#include <atomic>
#include <functional>
#include <memory>
#include <mutex>
#include <string>
#include <unordered_map>
#include <vector>

#include "cluster_client/removal.h"
#include "cluster_client/speeds.h"
#include "node_client/failure_history.h"
#include "node_client/node_client.h"
#include "wire/wire_cluster.h"

namespace kvstore {

[[noreturn]] inline void throw_unavailable(const std::string& message) {
  throw std::system_error(std::make_error_code(std::errc::not_connected), message);
}

class ClusterMap {
 public:
  // A Member represents one node process in the cluster. A restarted node is a new Member.
  struct Member {
    wire::ClusterNode node;  // `node`, `route` and `host` never change once they are set.
    wire::Route route{};
    uint64_t host = 0;
    std::atomic<bool> suspect{false};  // A suspect node is unresponsive or draining.
    // `keeps` is true if the node's blocks may survive a restart. `fenced` is true if the node must
    // not be read, because it may still hold blocks that a user has removed.
    std::atomic<bool> keeps{false}, fenced{false};
    std::atomic<uint32_t> busy{0};  // `busy` counts this client's running calls to the node.
    Speed puts, gets;
    FailureHistory failed_puts, failed_loads;
    std::atomic<bool> mapped{false};  // If set, the last call to the node used shared memory.
    std::mutex mutex;
    // The client is created on first use. `mutex` guards the pointer.
    std::shared_ptr<NodeClient> client;
    // complains_at is the earliest time at which to report this node as unreachable again. `mutex`
    // guards the field.
    Nanos complains_at = 0;
    // listed_by identifies the last master that listed this node. ClusterMap::mutex_ guards it.
    uint64_t listed_by = 0;

    NodeLoad load() const;
    void set_load(const NodeLoad& load);

   private:
    mutable std::mutex load_mutex_;
    NodeLoad load_;
  };
  // While a Busy object exists, it adds one to the node's count of running calls.
  struct Busy {
    explicit Busy(Member& at) : member(at) { member.busy.fetch_add(1); }
    ~Busy() { member.busy.fetch_sub(1); }
    Member& member;
  };
  using Direction = Speed Member::*;
  // Runs a transfer of about `bytes` bytes, and records how fast the node was. The `call` callback
  // does the transfer. It returns the actual byte count, or 0 to discard the measurement.
  void timed(Member& member, NodeClient& client, Direction direction, uint64_t bytes,
             const std::function<uint64_t()>& call);
  // These methods record a call's result, and tell the master if such calls to the node keep failing.
  void note_put(Member& member, std::span<const Status> statuses);
  void note_load(Member& member, const GetOutcome& outcome);
  using MemberPtr = std::shared_ptr<Member>;
  using Members = std::vector<MemberPtr>;
  // A Run is a sequence of consecutive blocks that are stored on the same nodes.
  struct Run {
    size_t blocks = 0;
    Members holders;
    Members on_disk;  // These nodes have the blocks only on SSD.
    // `readers` lists the nodes chosen to serve these blocks. Each serves an equal share.
    Members readers{};
    Members late{};  // `late` lists nodes that may hold the blocks but have just timed out.
    // The index lists a node that is alive but does not answer, or it may lack a holder.
    bool is_uncertain = false;

    size_t blocks_per_reader() const {
      return (blocks - 1) / std::max<size_t>(1, readers.size()) + 1;
    }
    MemberPtr reader_of(size_t block) const {
      return readers.empty() ? nullptr : readers[block / blocks_per_reader()];
    }
  };

  static size_t num_blocks(const std::vector<Run>& runs);

  ClusterMap(std::shared_ptr<NodeSession> master, std::shared_ptr<MaintenanceThread> maintenance,
             std::shared_ptr<Copier> copier);
  ~ClusterMap() { maintenance_->remove(this); }
  void end();

  // ---- members
  NodeSession& master() const { return *master_; }
  Window& window() const { return copier_->window(); }
  Members members() const;
  // Returns the node with this number, or null if there is none.
  MemberPtr member(uint32_t number) const;
  size_t size() const;
  // Returns whether the master and all nodes support this wire version.
  bool all_speak(uint16_t version) const;
  bool is_local(const Member& member) const { return member.host == host_; }
  // Returns the deadline for a prefix match that starts now.
  Deadline match_wait() const { return master_->default_wait(master_->options().locate); }
  Deadline wait_of(const CallLimits& limits) const;
  void refresh(const Deadline& wait) { locate({}, true, wait); }
  // Fetches the current node list from the master. Unlike a lookup, it may spend the whole timeout
  // waiting for the master.
  std::optional<wire::Located> fetch_membership(std::span<const BlockKey> keys,
                                                const Deadline& wait) {
    wire::Locate message = question_of(keys, false, {});
    message.wants_membership = true;
    return ask_master(std::move(message), wait);
  }
  // Lists the nodes that must receive a remove, unpin or clear request. Pass the result of
  // fetch_membership() as the first argument.
  MemberList member_list(const std::optional<wire::Located>& member_records,
                         Members* members) const;
  bool has_map() const { return has_map_.load(); }  // Returns whether a master has ever answered.
  // Returns whether the client has a usable node list. An empty list is usable only after the
  // master has given the nodes time to join.
  bool known() const { return settled() || size() > 0; }
  bool await_known(const Deadline& wait);
  // Waits until the node list is known, and throws system_error if that fails.
  void require_known(const Deadline& wait, const char* consequence);
  // Returns an error message that explains why the client has no node list yet.
  // REQUIRES: known() is false.
  std::string why_unknown() const;
  // Waits until one of the given nodes answers, all are considered down, or the deadline passes.
  void await_any(std::span<const MemberPtr> members, const Deadline& wait);
  // Asks the master how full each node is. The request is skipped if recent figures show a node
  // with enough room.
  void refresh_loads(const Deadline& wait, uint64_t bytes = 0);
  // Returns whether the master's index is complete, that is, all responsive nodes have reported
  // their blocks.
  bool settled() const { return settled_.load(); }
  // Returns the node's client, or null if the node does not answer. No new connection is started
  // after the given deadline.
  std::shared_ptr<NodeClient> client_of(Member& member, Nanos until = kNever);
  static std::string last_error(Member& member);  // Returns why the node does not answer, if known.
  static bool is_dead(Member& member);
  static bool is_late(Member& member);
  // Calls work(i) for each i below `count`, on up to 16 threads. If several nodes hang, the caller
  // then waits for them in parallel instead of one after another.
  static void fan_out(size_t count, const std::function<void(size_t)>& work);

  // ---- where blocks are, and where they go
  struct Match {
    size_t hits_max = 0;
    // If a lookup starts in the middle of a prompt, `prefix` holds the keys before that point. The
    // master needs them for its eviction policy.
    std::span<const BlockKey> prefix;
  };
  // Pass a value of this type to have a lookup recorded by the master. Recorded lookups feed the
  // hit statistics and the eviction policy.
  using Counted = std::optional<Match>;
  // Finds the nodes that hold each key. If the `run` flag is set, the search stops at the first
  // missing block.
  std::vector<Run> locate(std::span<const BlockKey> keys, bool run, const Deadline& wait,
                          Counted counted = {});
  // Returns true if the master confirms that the block is not stored anywhere. This call contacts
  // no node, so it can run in the middle of a put.
  bool is_new(const BlockKey& key, const Deadline& wait);
  struct Grouped {
    // `runs` lists the locations of the matched blocks, for one TP rank of the first KV cache
    // group. It is filled only if the request has counted=true.
    std::vector<Run> runs;
    std::vector<wire::Writers> writers;
  };
  // Finds a prompt's stored blocks for all KV cache groups and TP ranks in one request. Returns
  // nullopt if the master cannot answer that request. The caller must then use ordinary lookups.
  std::optional<Grouped> locate_groups(const wire::MatchGroups& question, uint16_t rank,
                                       std::span<const BlockKey> prefix);
  // Finds the nodes that hold each key. Unlike locate(), it gives a slow master a second chance
  // before it reports a block as missing.
  std::vector<Run> locate_all(std::span<const BlockKey> keys, const Deadline& wait);
  // Returns whether this client recently located a block but could not reach any of its replicas.
  bool is_cut_off() const { return monotonic_now() < cut_off_until_.load(); }
  // Chooses the replica to read from. Returns null if all replicas are in the `failed` list.
  MemberPtr choose(const Run& run, const Members& failed, const MemberPtr& previous) const;
  // Returns the nodes in the order in which a put should try them. `key` is the key of the first
  // block to be written.
  Members targets(const BlockKey& key, uint64_t bytes = 0) const;

  // ---- The location cache maps a key to a node's number, kNobody or kUnknown.
  static constexpr uint32_t kUnknown = 0, kNobody = (1U << 24) - 1;
  void remember(const BlockKey& key, uint32_t number);
  uint32_t cached(const BlockKey& key) const;
  void expire();  // Invalidates old cache entries. Call it before using the cache.

 private:
  void update_members(const wire::Located& located, uint64_t asked_version);
  using NodeStates = std::unordered_map<uint32_t, const wire::NodeState*>;
  Members replace_members(const wire::Located& located, const NodeStates& states, uint64_t master);
  MemberPtr member_for(const wire::ClusterNode& node, const wire::Route& route) const;
  static uint64_t epoch_of(const MemberPtr& member) { return member->node.epoch; }
  Members unheard(Nanos until);
  void report_unreachable(Member& member);  // REQUIRES: member.mutex is held.
  bool any_has_room(uint64_t bytes) const;
  static wire::Locate question_of(std::span<const BlockKey> keys, bool run, Counted counted);
  std::optional<wire::Located> ask_master(wire::Locate message, const Deadline& wait);
  std::optional<wire::Located> try_ask_master(wire::Locate message,
                                              const std::optional<Deadline>& turn);
  std::vector<Run> runs_of(const wire::Located& located, size_t left, bool run, Nanos until,
                           const Members& unheard);
  void fetch(const Deadline& wait) { ask_master({}, wait); }
  Nanos base_master_wait() const {
    return std::min(master_->options().locate / 2, timing.cluster.master_turn);
  }
  std::optional<Deadline> master_deadline(const Deadline& wait) const;
  struct Answer {
    std::vector<Run> runs;
    // by_nodes is true if the master did not answer, so the block locations came from the nodes.
    bool by_nodes = false;
    // counted_hits is the number of hits that the master recorded for this lookup.
    size_t counted_hits = 0;
  };
  Answer locate_by(std::span<const BlockKey> keys, bool run, const Deadline& wait, Counted counted,
                   const std::optional<Deadline>& first_turn);
  void count_unreachable(size_t counted_hits, size_t reachable);
  void fetch_in_background();
  std::vector<uint32_t> avoided() const;  // Returns the nodes that are avoided for being slow.
  Nanos median_time_of_others(const Member& member, Direction direction, uint64_t bytes) const;
  std::tuple<bool, bool, bool, bool> distance(const Run& run, const MemberPtr& member) const;
  uint64_t tag_of(const BlockKey& key) const;
  std::vector<Run> ask_nodes(std::span<const BlockKey> keys, bool run, Nanos until, Members asked,
                             const std::vector<Run>& known);
  void assign_readers(std::span<const BlockKey> keys, std::vector<Run>& runs);

  const std::shared_ptr<NodeSession> master_;
  const std::shared_ptr<MaintenanceThread> maintenance_;
  const std::shared_ptr<Copier> copier_;
  const uint64_t host_ = host_id(machine_name());
  std::atomic<bool> has_map_{false}, settled_{false};
  // round_trip_ is the estimated latency of a lookup on the master.
  std::atomic<Nanos> round_trip_{0};
  std::atomic<bool> fetch_wanted_{false};
  std::atomic<uint64_t> map_version_{0};
  std::atomic<Nanos> loads_at_{0};
  // When all nodes are full, the client waits until this time before it asks the master about free
  // space again.
  std::atomic<Nanos> no_room_until_{0};
  std::atomic<Nanos> cut_off_until_{0};
  // The client switches masters when another master can reach more nodes. To avoid flapping, it
  // does not switch again before this time.
  std::atomic<Nanos> next_master_switch_at_{0};
  // The client changes this number to invalidate all cached block locations at once.
  std::atomic<uint64_t> generation_{0};
  mutable std::mutex mutex_;
  // mutex_ guards this field and all later ones, except locations_.
  Members members_;
  Members unheard_;  // unheard_ lists the nodes that have not reconnected since a master failover.
  uint64_t master_epoch_ = 0;
  // The next three fields arrive from the master with each new node list. wire::Located documents
  // them.
  uint64_t member_records_ = 0;
  bool any_forgotten_ = false, stores_removals_ = false;
  Nanos rejoin_deadline_ = 0;
  bool has_maintenance_round_ = false;
  // locations_ is a hash table that caches which node holds each block. An entry has 40 bits that
  // identify the key, and 24 bits for the node's number. Colliding keys overwrite each other.
  std::vector<std::atomic<uint64_t>> locations_ = std::vector<std::atomic<uint64_t>>(1 << 16);
};

}  // namespace kvstore
