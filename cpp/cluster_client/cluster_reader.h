// ClusterReader gets and leases blocks in a cluster, and fails over between their replicas. A
// prefix that is spread over several nodes is read from them in parallel.
// Threads: all methods are thread-safe.
#pragma once

#include "cluster_client/cluster_calls.h"

namespace kvstore {

class ClusterReader {
 public:
  using Keys = KeySpan;
  using MemberPtr = ClusterMap::MemberPtr;
  using Members = ClusterMap::Members;
  using Run = ClusterMap::Run;

  explicit ClusterReader(ClusterMap& map) : map_(map) {}

  // transfer/transport.h documents these calls.
  GetOutcome get(Keys keys, const Memories& blocks, ByteRange range, const CallLimits& limits);
  std::shared_ptr<LeaseBatch> lookup(Keys keys, size_t skip);
  GetOutcome read(LeaseBatch& leases, size_t first, const Memories& blocks, ByteRange range,
                  const CallLimits& limits);
  Released release(LeaseBatch& leases);
  bool make_view(LeaseBatch& leases);
  std::vector<std::span<uint8_t>> view(const LeaseBatch& leases, size_t item);
  std::vector<Status> verify(LeaseBatch& leases);
  Id ticket(LeaseBatch& leases);
  std::shared_ptr<LeaseBatch> redeem(const Id& ticket);

 private:
  struct Sources;
  Sources sources_from_cache(Keys keys);
  Sources sources_from_master(Keys keys, const std::vector<size_t>& items,
                              const std::vector<Members>& failed, const CallLimits& limits);
  // Uses the location cache to choose a node for the first key. Returns the node (null if unknown)
  // and how many consecutive keys to request from it.
  std::pair<MemberPtr, size_t> cached_holder(Keys keys);
  // Asks the master which node to read the first key from, skipping nodes that have already failed.
  // Returns the node (null if there is none) and how many consecutive keys to request from it.
  std::pair<MemberPtr, size_t> located_holder(Keys keys, const Members& failed);
  void fail_over(Keys keys, const Memories& blocks, const CallLimits& limits, GetOutcome* outcome);
  // Returns a node whose memory this client shares, or null. All clients of a host get the same one.
  std::shared_ptr<NodeClient> local_node(uint16_t wire_version_min);

  ClusterMap& map_;
};

}  // namespace kvstore
