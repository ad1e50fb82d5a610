// What a client knows of a cluster: its members, and where blocks are.
//
// The master is asked where blocks are, but only briefly; without its answer the nodes are asked.
// The location cache remembers where a block was last seen. A wrong entry costs a miss at that
// node, after which the master is asked.
// Threads: any.
// Owns: the session with the master, and a client of each node that was needed.
#pragma once

#include <atomic>
#include <functional>
#include <memory>
#include <mutex>
#include <string>
#include <vector>

#include "client/node_client.h"
#include "wire/wire_cluster.h"

namespace kvstore {

class ClusterMap {
 public:
  // One epoch of a node.
  struct Member {
    wire::ClusterNode node;  // It is constant.
    std::atomic<bool> suspect{false};
    std::atomic<uint32_t> busy{0};  // this client's calls that are under way there
    std::mutex mutex;
    std::shared_ptr<NodeClient> client;  // It is guarded by mutex, and null until it is needed.
  };
  using MemberPtr = std::shared_ptr<Member>;
  using Members = std::vector<MemberPtr>;
  // Consecutive blocks that the same nodes hold.
  struct Run {
    size_t blocks = 0;
    Members holders;
    Members on_disk;  // the holders that have to promote the blocks first
  };

  ClusterMap(std::shared_ptr<NodeSession> master, std::shared_ptr<Keeper> keeper,
             std::shared_ptr<Copier> copier);
  void end();

  // ---- members
  NodeSession& master() const { return *master_; }
  Members members() const;
  MemberPtr member(uint32_t number) const;  // It is null for kUnknown and kNobody, too.
  void refresh() { locate({}, true); }
  bool settled() const { return settled_.load(); }  // The master has heard from all nodes.
  // Returns null if the node does not answer, or if connecting would begin after `until`.
  std::shared_ptr<NodeClient> client_of(Member& member, Nanos until = kNever);
  static bool is_dead(Member& member);
  // Calls work(i) for each i below `count` on up to 16 threads, so that the timeouts of frozen
  // nodes overlap.
  static void fan_out(size_t count, const std::function<void(size_t)>& work);

  // ---- where blocks are, and where they go
  // With `run` it stops at the first block that nobody holds. The master counts a `counted` call
  // in its hit ratio.
  std::vector<Run> locate(std::span<const BlockKey> keys, bool run, bool counted = false);
  // Returns the holder to read from, or null if all are in `failed`.
  MemberPtr choose(const Run& run, const Members& failed, const MemberPtr& previous) const;
  // Returns the members in the order in which a chain with this first new key tries them.
  Members targets(const BlockKey& key) const;

  // ---- the location cache. It holds a node's number, kNobody or kUnknown.
  static constexpr uint32_t kUnknown = 0, kNobody = (1U << 24) - 1;
  void remember(const BlockKey& key, uint32_t number);
  uint32_t cached(const BlockKey& key) const;

 private:
  void update_members(const wire::Located& located);
  std::vector<Run> ask_nodes(std::span<const BlockKey> keys, bool run, Nanos until);
  void remember(std::span<const BlockKey> keys, const std::vector<Run>& runs);

  const std::shared_ptr<NodeSession> master_;
  const std::shared_ptr<Keeper> keeper_;
  const std::shared_ptr<Copier> copier_;
  const std::string host_ = machine_name();
  std::atomic<bool> settled_{true};
  std::atomic<uint64_t> map_version_{0};
  mutable std::mutex mutex_;
  Members members_;  // guarded by mutex_
  // An entry has 40 bits of a key and 24 of a node's number. A later key overwrites an earlier one.
  std::vector<std::atomic<uint64_t>> locations_ = std::vector<std::atomic<uint64_t>>(1 << 16);
};

}  // namespace kvstore
