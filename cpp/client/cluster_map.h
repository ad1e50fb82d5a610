// What a client knows of a cluster: its members, and where blocks are.
//
// The master is asked where blocks are. It has all of the caller's time while no node is known, and
// otherwise its turn (turn_within()); then the nodes are asked, and the keeper fetches the map.
// The location cache remembers where a block was last seen. A wrong entry costs a miss at that
// node, after which the master is asked. All entries expire each second, so that new replicas are
// found.
// Threads: any.
// Owns: the session with the master, and a client of each node that was needed.
#pragma once

#include <atomic>
#include <functional>
#include <memory>
#include <mutex>
#include <string>
#include <unordered_map>
#include <vector>

#include "client/node_client.h"
#include "client/removal.h"
#include "client/speeds.h"
#include "wire/wire_cluster.h"

namespace kvstore {

[[noreturn]] inline void throw_unavailable(const std::string& message) {
  throw std::system_error(std::make_error_code(std::errc::not_connected), message);
}

class ClusterMap {
 public:
  // One epoch of a node.
  struct Member {
    wire::ClusterNode node;                         // It is constant.
    wire::Route route{};                            // This too.
    uint64_t host = 0;                              // This too.
    std::atomic<bool> suspect{false};               // or draining
    std::atomic<bool> keeps{false}, fenced{false};  // as in wire::ClusterNode
    std::atomic<uint32_t> busy{0};                  // this client's calls that are under way there
    Speed puts, gets;
    std::atomic<bool> mapped{false};  // Its last call went through shared memory.
    std::mutex mutex;
    std::shared_ptr<NodeClient> client;  // It is guarded by mutex, and null until it is needed.
    Nanos complains_at = 0;              // It is guarded by mutex.
    uint64_t listed_by =
        0;  // the epoch of the last master that knew it; guarded by the map's mutex

    NodeLoad load() const;
    void set_load(const NodeLoad& load);

   private:
    mutable std::mutex load_mutex_;
    NodeLoad load_;
  };
  // A member counts as busy while one of these lives.
  struct Busy {
    explicit Busy(Member& at) : member(at) { member.busy.fetch_add(1); }
    ~Busy() { member.busy.fetch_sub(1); }
    Member& member;
  };
  // Makes a call that moves about `bytes`, and notes how long it takes. The call returns how many it
  // has moved, or 0 if its time says nothing of the node.
  using Direction = Speed Member::*;
  void timed(Member& member, NodeClient& client, Direction direction, uint64_t bytes,
             const std::function<uint64_t()>& call);
  using MemberPtr = std::shared_ptr<Member>;
  using Members = std::vector<MemberPtr>;
  // Consecutive blocks that the same nodes hold.
  struct Run {
    size_t blocks = 0;
    Members holders;
    Members on_disk;    // the holders that have to promote the blocks first
    Members readers{};  // the holders to read from, each an equal share in turn
    Members late{};     // These may hold the blocks too, but have just missed a deadline.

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
  Members members() const;
  MemberPtr member(uint32_t number) const;  // It is null for kUnknown and kNobody, too.
  size_t size() const;
  bool all_speak(uint16_t version) const;  // of the wire; so does the master
  bool is_local(const Member& member) const { return member.host == host_; }
  // A match's wait, and that of a call with these limits.
  Deadline match_wait() const { return master_->default_wait(master_->options().locate); }
  Deadline wait_of(const CallLimits& limits) const;
  void refresh(const Deadline& wait) { locate({}, true, wait); }
  // It gives the master all of the time, for a call that must not leave a new node out.
  std::optional<wire::Located> fetch_membership(std::span<const BlockKey> keys,
                                                const Deadline& wait) {
    wire::Locate message = question_of(keys, false, {});
    message.wants_membership = true;
    return ask_master(std::move(message), wait);
  }
  // Describes the members, with the roster if a master has just given it. `members` gets them too.
  MemberList member_list(const std::optional<wire::Located>& member_records,
                         Members* members) const;
  bool has_map() const { return has_map_.load(); }  // A master has answered once.
  // An empty map counts only once the nodes have had their time to join.
  bool known() const { return settled() || size() > 0; }
  bool await_known(const Deadline& wait);
  void require_known(const Deadline& wait, const char* consequence);  // Throws system_error.
  std::string why_unknown() const;  // REQUIRES: the map is not known().
  // Returns once one of them answers, or none is late any more.
  void await_any(std::span<const MemberPtr> members, const Deadline& wait);
  // It asks the master if they are older than a second, or no node is known to have room for
  // `bytes` beside the blocks that the adaptive policy wants.
  void refresh_loads(const Deadline& wait, uint64_t bytes = 0);
  bool settled() const { return settled_.load(); }  // The master has heard from all nodes.
  // Returns null if the node does not answer, or if connecting would begin after `until`.
  std::shared_ptr<NodeClient> client_of(Member& member, Nanos until = kNever);
  static std::string last_error(Member& member);  // why it does not answer, if that is known
  static bool is_dead(Member& member);
  static bool is_late(Member& member);
  // Calls work(i) for each i below `count` on up to 16 threads, so that the timeouts of frozen
  // nodes overlap.
  static void fan_out(size_t count, const std::function<void(size_t)>& work);

  // ---- where blocks are, and where they go
  struct Match {
    size_t hits_max = 0;
    std::span<const BlockKey> head;  // of the chain, before the keys that are asked for
  };
  using Counted = std::optional<Match>;
  // With `run` it stops at the first block that nobody holds. The master counts a `counted` call
  // in its hit ratio, and its adaptive policy learns from it.
  std::vector<Run> locate(std::span<const BlockKey> keys, bool run, const Deadline& wait,
                          Counted counted = {});
  // Returns true if the master says that no node holds the block, and false in any doubt. It asks no
  // node, so the caller may have a request under way at one.
  bool is_new(const BlockKey& key, const Deadline& wait);
  // Asks the master in one round trip. `runs` are those of a counted question, for this rank's shards
  // of its first group. It returns nothing if the caller must ask by single keys.
  struct Grouped {
    std::vector<Run> runs;
    std::vector<wire::Writers> writers;
  };
  std::optional<Grouped> locate_groups(const wire::MatchGroups& question, uint16_t rank,
                                       std::span<const BlockKey> head);
  // It goes back to a master that has missed its turn, if the nodes do not have all blocks.
  std::vector<Run> locate_all(std::span<const BlockKey> keys, const Deadline& wait);
  // Says whether a block has lately been found only at nodes that this client cannot reach.
  bool is_cut_off() const { return monotonic_now() < cut_off_until_.load(); }
  // Returns the holder to read from, or null if all are in `failed`.
  MemberPtr choose(const Run& run, const Members& failed, const MemberPtr& previous) const;
  // Returns the members in the order in which a chain with this first new key tries them.
  Members targets(const BlockKey& key, uint64_t bytes = 0) const;

  // ---- the location cache. It holds a node's number, kNobody or kUnknown.
  static constexpr uint32_t kUnknown = 0, kNobody = (1U << 24) - 1;
  void remember(const BlockKey& key, uint32_t number);
  uint32_t cached(const BlockKey& key) const;
  void expire();  // Each call that uses the cache begins with this.

 private:
  void update_members(const wire::Located& located, uint64_t asked_version);
  using NodeStates = std::unordered_map<uint32_t, const wire::NodeState*>;
  Members replace_members(const wire::Located& located, const NodeStates& states, uint64_t master);
  MemberPtr member_for(const wire::ClusterNode& node, const wire::Route& route) const;
  static uint64_t epoch_of(const MemberPtr& member) { return member->node.epoch; }
  Members unheard(Nanos until);
  void report_unreachable(Member& member);  // REQUIRES: its mutex is held.
  bool any_has_room(uint64_t bytes) const;
  static wire::Locate question_of(std::span<const BlockKey> keys, bool run, Counted counted);
  std::optional<wire::Located> ask_master(wire::Locate message, const Deadline& wait);
  std::optional<wire::Located> ask_in_turn(wire::Locate message,
                                           const std::optional<Deadline>& turn);
  std::vector<Run> runs_of(const wire::Located& located, size_t left, bool run, Nanos until,
                           const Members& unheard);
  void fetch(const Deadline& wait) { ask_master({}, wait); }
  Nanos least_turn() const {
    return std::min(master_->options().locate / 2, timing.cluster.master_turn);
  }
  std::optional<Deadline> turn_within(const Deadline& wait) const;
  struct Answer {
    std::vector<Run> runs;
    bool by_nodes = false;    // The master has not answered.
    size_t counted_hits = 0;  // by the master
  };
  Answer locate_by(std::span<const BlockKey> keys, bool run, const Deadline& wait, Counted counted,
                   const std::optional<Deadline>& first_turn);
  void count_unreachable(size_t counted_hits, size_t reachable);
  void fetch_in_background();
  std::vector<uint32_t> avoided() const;  // for being slow
  Nanos usual_elsewhere(const Member& member, Direction direction, uint64_t bytes) const;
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
  std::atomic<Nanos> round_trip_{0};  // of the master's last answer
  std::atomic<bool> fetch_wanted_{false};
  std::atomic<uint64_t> map_version_{0};
  std::atomic<Nanos> loads_at_{0};
  std::atomic<Nanos> no_room_until_{0};  // The master knew of none either.
  std::atomic<Nanos> cut_off_until_{0};
  std::atomic<Nanos> stays_until_{0};    // with this master, also if it is behind
  std::atomic<uint64_t> generation_{0};  // of the location cache
  mutable std::mutex mutex_;
  // Guarded by mutex_.
  Members members_;
  Members unheard_;  // of the members: those that the master has not heard from
  uint64_t master_epoch_ = 0;
  uint64_t member_records_ = 0;  // These three are as in wire::Located, and belong to members_.
  bool any_forgotten_ = false, stores_removals_ = false;
  Nanos doubt_ends_ = 0;
  bool kept_ = false;  // The keeper has a round for this map.
  // An entry has 40 bits of a key and 24 of a node's number. A later key overwrites an earlier one.
  std::vector<std::atomic<uint64_t>> locations_ = std::vector<std::atomic<uint64_t>>(1 << 16);
};

}  // namespace kvstore
