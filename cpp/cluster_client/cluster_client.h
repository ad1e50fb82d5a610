// ClusterClient is the Transport to a cluster. It forwards most calls to one of its parts:
//   ClusterWriter   puts blocks until `replicas` nodes have them
//   ClusterMatcher  finds which blocks are stored
//   ClusterReader   gets and leases blocks, and fails over between their replicas
//   AllNodes        runs removals, unpins and clears, which must reach every node
// All parts share one ClusterMap. ClusterClient itself handles pins and status queries.
// Threads: all methods are thread-safe.
#pragma once

#include <memory>
#include <string>
#include <vector>

#include "cluster_client/all_nodes.h"
#include "cluster_client/cluster_matcher.h"
#include "cluster_client/cluster_reader.h"
#include "cluster_client/cluster_writer.h"
#include "cluster_client/holders.h"

namespace kvstore {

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
  // wake() is empty because no call needs waking: a blocked call polls its cancellation flag.
  void wake() override {}
  // Returns 0, which tells each node to use its own latest version of the namespace.
  uint32_t version() override { return 0; }
  Loans& loans() override { return loans_; }
  uint64_t pool_bytes() override;  // Returns the pool size of the largest node.
  uint64_t view_bytes_max() override;
  void use_gpu(const Device& device) override;
  std::string gpu_path() override;
  std::vector<PathReport> paths() override;
  // The next two methods store a setting in the master's session. ClusterMap::client_of() later
  // copies it to each node's session.
  void begin_handovers() override { map_.master().hands_over.store(true); }
  void evict_by_lru(uint16_t before_wire) override { map_.master().evict_by_lru(before_wire); }
  void set_block_tokens(uint32_t tokens) override { map_.master().block_tokens.store(tokens); }

  PutOutcome put(const PutRequest& request, const Memories& blocks,
                 const CallLimits& limits) override {
    return writer_.put(request, blocks, limits);
  }
  // reserve() takes all its slots from a single node. If more replicas are needed, they are copied
  // from that node later.
  std::shared_ptr<GrantBatch> reserve(const PutRequest& request,
                                      const CallLimits& limits) override {
    return writer_.reserve(request, limits);
  }
  void reserve_more(GrantBatch& grants, bool chain, const CallLimits& limits) override {
    writer_.reserve_more(grants, chain, limits);
  }
  Status write(GrantBatch& grants, const Memories& blocks, ByteRange range,
               const CallLimits& limits) override {
    return writer_.write(grants, blocks, range, limits);
  }
  PutOutcome commit(GrantBatch& grants, size_t end, Status otherwise) override {
    return writer_.commit(grants, end, otherwise);
  }
  PutOutcome write_and_commit(GrantBatch& grants, const Memories& blocks,
                              const CallLimits& limits) override {
    return write_then_commit(grants, blocks, limits);
  }

  GetOutcome get(Keys keys, const Memories& blocks, ByteRange range,
                 const CallLimits& limits) override {
    return reader_.get(keys, blocks, range, limits);
  }
  Matched match(Keys keys, size_t skip, uint16_t ranks) override {
    return matcher_.match(keys, skip, ranks);
  }
  wire::GroupsMatched match_groups(const wire::MatchGroups& question) override;
  void add_client_counters(wire::ClientCounters client_counters) override {
    map_.master().queue_counters(std::move(client_counters), map_.is_cut_off());
  }
  wire::Explained explain(Keys keys, uint16_t ranks) override {
    return matcher_.explain(keys, ranks);
  }
  wire::Watched watch(Keys keys) override;
  std::vector<bool> exists(Keys keys) override { return matcher_.exists(keys); }
  std::vector<bool> match_each(Keys keys) override { return matcher_.match_each(keys); }
  // In a cluster, a lookup always stops at the first missing block. The last argument is ignored.
  std::shared_ptr<LeaseBatch> lookup(Keys keys, size_t skip, bool /*run*/) override {
    return reader_.lookup(keys, skip);
  }
  GetOutcome read(LeaseBatch& leases, size_t first, const Memories& blocks, ByteRange range,
                  const CallLimits& limits) override {
    return reader_.read(leases, first, blocks, range, limits);
  }
  Released release(LeaseBatch& leases) override { return reader_.release(leases); }
  bool make_view(LeaseBatch& leases) override { return reader_.make_view(leases); }
  std::vector<std::span<uint8_t>> view(const LeaseBatch& leases, size_t item) override {
    return reader_.view(leases, item);
  }
  std::vector<Status> verify(LeaseBatch& leases) override { return reader_.verify(leases); }
  Id ticket(LeaseBatch& leases) override { return reader_.ticket(leases); }
  std::shared_ptr<LeaseBatch> redeem(const Id& ticket) override { return reader_.redeem(ticket); }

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
  size_t apply_at_holders(KeyOperation operation, Keys keys, PinLimit limit);
  size_t apply_to_groups(KeyOperation operation, const KeysByHolders& groups, PinLimit limit);

  ClusterMap map_;
  SessionPins pins_;
  AllNodes all_nodes_{map_, pins_};
  ClusterWriter writer_{map_};
  ClusterMatcher matcher_{map_};
  ClusterReader reader_{map_};
  Loans loans_;
  // watched_nodes_hash_ is a fingerprint of the set of nodes that answered the last watch() call.
  std::atomic<uint64_t> watched_nodes_hash_{0};
  std::atomic<bool> ended_{false};
  std::atomic<const Device*> gpu_{nullptr};
};

}  // namespace kvstore
