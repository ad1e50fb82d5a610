// The client of a cluster: replication and failover over the nodes of a ClusterMap.
//   cluster_put.cc     blocks go where placement says, until `replicas` nodes have them
//   cluster_get.cc     each block comes from a node that holds it, and fails over to the others
//   cluster_client.cc  the calls that go to many nodes; all_nodes.h has those that must reach all
// Threads: any.
#pragma once

#include <map>
#include <memory>
#include <set>
#include <string>
#include <system_error>
#include <vector>

#include "client/all_nodes.h"
#include "client/long_prefixes.h"
#include "client/put_placement.h"

namespace kvstore {

using LongPrefix = LongPrefixes<ClusterMap>::LongPrefix;

class ClusterClient final : public Transport {
 public:
  using Keys = KeySpan;
  using MemberPtr = ClusterMap::MemberPtr;
  using Members = ClusterMap::Members;
  using Run = ClusterMap::Run;

  ClusterClient(std::shared_ptr<NodeSession> master, std::shared_ptr<MaintenanceThread> maintenance,
                std::shared_ptr<Copier> copier)
      : map_(std::move(master), std::move(maintenance), std::move(copier)) {}
  ~ClusterClient() override { ClusterClient::end(); }

  const char* name() const override { return "cluster"; }
  std::string reason() const override { return {}; }
  bool local() const override { return false; }
  bool quick() const override { return false; }
  void wake() override {}  // A call that waits for a socket checks `cancelled` by itself.
  uint32_t version() override { return 0; }  // Each node uses its own.
  Loans& loans() override { return loans_; }
  uint64_t pool_bytes() override;  // of the largest node
  uint64_t view_bytes_max() override;
  void use_gpu(const Device& device) override;
  std::string gpu_path() override;
  std::vector<PathReport> paths() override;
  // The sessions with the nodes take these two from the master's.
  void begin_handovers() override { map_.master().hands_over.store(true); }
  void evict_by_lru(uint16_t before_wire) override { map_.master().evict_by_lru(before_wire); }
  void set_block_tokens(uint32_t tokens) override { map_.master().block_tokens.store(tokens); }

  PutOutcome put(const PutRequest& request, const Memories& blocks,
                 const CallLimits& limits) override;
  // A put in parts stays with the node that has granted it; its replicas are copied from there.
  std::shared_ptr<GrantBatch> reserve(const PutRequest& request, const CallLimits& limits) override;
  void reserve_more(GrantBatch& grants, bool chain, const CallLimits& limits) override;
  Status write(GrantBatch& grants, const Memories& blocks, ByteRange range,
               const CallLimits& limits) override;
  PutOutcome commit(GrantBatch& grants, size_t end, Status otherwise) override;
  PutOutcome write_and_commit(GrantBatch& grants, const Memories& blocks,
                              const CallLimits& limits) override {
    return write_then_commit(grants, blocks, limits);
  }

  GetOutcome get(Keys keys, const Memories& blocks, ByteRange range,
                 const CallLimits& limits) override;
  Matched match(Keys keys, size_t skip, uint16_t ranks) override;
  wire::GroupsMatched match_groups(const wire::MatchGroups& question) override;
  void client_counters(wire::ClientCounters client_counters) override {
    map_.master().queue_counters(std::move(client_counters), map_.is_cut_off());
  }
  wire::Explained explain(Keys keys, uint16_t ranks) override;
  wire::Watched watch(Keys keys) override;
  std::vector<bool> exists(Keys keys) override;
  std::vector<bool> match_each(Keys keys) override;
  // It always leases the leading run.
  std::shared_ptr<LeaseBatch> lookup(Keys keys, size_t skip, bool run) override;
  GetOutcome read(LeaseBatch& leases, size_t first, const Memories& blocks, ByteRange range,
                  const CallLimits& limits) override;
  Released release(LeaseBatch& leases) override;
  bool make_view(LeaseBatch& leases) override;
  std::vector<std::span<uint8_t>> view(const LeaseBatch& leases, size_t item) override;
  std::vector<Status> verify(LeaseBatch& leases) override;
  Id ticket(LeaseBatch& leases) override;
  std::shared_ptr<LeaseBatch> redeem(const Id& ticket) override;

  size_t apply(KeyOperation operation, Keys keys) override;
  size_t replicate(Keys keys, const std::string& node, const CallLimits& limits) override;
  size_t pin_for(Keys keys, PinLimit limit) override {
    return apply_at_holders(KeyOperation::kPin, keys, limit);
  }
  Removed remove(Keys keys) override { return all_nodes_.remove(keys); }
  AllNodes* all_nodes() override { return &all_nodes_; }
  uint32_t clear(uint32_t) override { return all_nodes_.clear(); }
  std::vector<Listed> list() override;
  UsageReport usage() override;
  wire::HitStatsReply hit_stats() override { return ask_hit_stats(map_.master()); }
  std::string audit() override;
  bool settle(Nanos deadline) override;
  std::vector<BlockKey> take_evicted() override { return {}; }
  void end() override {
    if (!ended_.exchange(true)) map_.end();
  }

 private:
  static constexpr const char* kNoNode =
      "no node of the cluster answers; kvstore stat shows them, kvstore node --master adds one";
  // A node gets half of the time that is left if there are others to fail over to.
  static CallLimits share(CallLimits limits, bool others);

  // cluster_put.cc
  // What the cluster has of a put's blocks.
  struct ExistenceCheck {
    std::vector<size_t> fresh;                    // the items that nobody holds
    std::vector<BlockKey> under_replicated_keys;  // of those that too few nodes hold
    uint32_t replicas = 0;  // the fewest that a held block has, or else the wanted count
  };
  // `head` is null unless the put's head is long.
  ExistenceCheck check_existence(const PutRequest& request, LongPrefix* head,
                                 const CallLimits& limits);
  bool expects_new(const PutRequest& request);
  void warn_of_unknown_node(const std::string& address, const CallLimits& limits);
  void ask_for_replicas(std::vector<BlockKey> keys);
  std::vector<bool> touch(const MemberPtr& member, Keys keys, const CallLimits& limits);
  Members targets(const PutRequest& request, size_t item, const LongPrefix* head,
                  const CallLimits& limits);
  // The part that a put and a put in parts share. `send` gives a node the request for some items.
  using Send = std::function<PutOutcome(const MemberPtr&, NodeClient&, const PutRequest&,
                                        std::span<const size_t>, const CallLimits&)>;
  PutOutcome place(const PutRequest& request, bool in_parts, const CallLimits& limits,
                   const Send& send);
  size_t chain_share(const PutRequest& request, std::span<const size_t> items,
                     const MemberPtr& member, const LongPrefix* head);
  // cluster_get.cc
  struct Sources;
  Sources sources_from_cache(Keys keys);
  Sources sources_from_master(Keys keys, const std::vector<size_t>& items,
                              const std::vector<Members>& failed, const CallLimits& limits);
  std::vector<bool> located(Keys keys, const Deadline& wait);
  void require_answer();
  // These two return a holder of the first key, or null, and how many of the keys it may have.
  std::pair<MemberPtr, size_t> cached_holder(Keys keys);
  std::pair<MemberPtr, size_t> located_holder(Keys keys, const Members& failed);
  void fail_over(Keys keys, const Memories& blocks, const CallLimits& limits, GetOutcome* outcome);
  bool has_local_node();
  // cluster_client.cc
  size_t apply_at_holders(KeyOperation operation, Keys keys, PinLimit limit);
  void at_reachable(const std::function<void(NodeClient&)>& call,
                    const std::function<bool()>& done = {});

  ClusterMap map_;
  SessionPins pins_;
  AllNodes all_nodes_{map_, pins_};
  LongPrefixes<ClusterMap> prefixes_{map_};
  Loans loans_;
  std::atomic<uint64_t> watched_{0};  // the sum of the epochs of the nodes that answered last
  std::atomic<bool> ended_{false};
  std::atomic<const Device*> gpu_{nullptr};
  // So many puts must find all their blocks new before expects_new() guesses. Racing threads may
  // lose a count, which only moves a guess.
  static constexpr uint32_t kPutsBeforeGuess = 4, kPutsAfterWrongGuess = 64;
  std::atomic<uint32_t> puts_until_guess_{kPutsBeforeGuess};
  std::mutex warned_mutex_;
  std::set<std::string> warned_nodes_;  // guarded by warned_mutex_
};

}  // namespace kvstore
