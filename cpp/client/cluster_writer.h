// ClusterWriter puts blocks into a cluster. An existence check finds the new blocks, and a
// PutPlacement says where they go. Blocks that are held already get their missing replicas by
// copies between nodes, because the first writer's bytes must stay.
// Threads: any thread may call it.
#pragma once

#include <set>

#include "client/cluster_calls.h"
#include "client/long_prefixes.h"
#include "client/put_placement.h"

namespace kvstore {

class ClusterWriter {
 public:
  using Keys = KeySpan;
  using MemberPtr = ClusterMap::MemberPtr;
  using Members = ClusterMap::Members;
  using Run = ClusterMap::Run;

  explicit ClusterWriter(ClusterMap& map) : map_(map) {}

  // Transport describes these calls.
  PutOutcome put(const PutRequest& request, const Memories& blocks, const CallLimits& limits);
  std::shared_ptr<GrantBatch> reserve(const PutRequest& request, const CallLimits& limits);
  void reserve_more(GrantBatch& grants, bool chain, const CallLimits& limits);
  Status write(GrantBatch& grants, const Memories& blocks, ByteRange range,
               const CallLimits& limits);
  PutOutcome commit(GrantBatch& grants, size_t end, Status otherwise);
  // Marks the blocks as used at their holders, which so learn the wanted number of replicas.
  void touch_held(Keys keys, const CallLimits& limits) {
    check_existence({keys, 0, {}, {}, 0, false}, nullptr, limits);
  }

 private:
  using LongPrefix = LongPrefixes<ClusterMap>::LongPrefix;
  // What the cluster has of a put's blocks.
  struct ExistenceCheck {
    std::vector<size_t> fresh;                    // the items that nobody holds
    std::vector<BlockKey> under_replicated_keys;  // of those that too few nodes hold
    uint32_t replicas = 0;  // the fewest that a held block has, or else the wanted count
  };
  // `prefix` is null unless the put's prefix is long.
  ExistenceCheck check_existence(const PutRequest& request, LongPrefix* prefix,
                                 const CallLimits& limits);
  bool expects_new(const PutRequest& request);
  void warn_of_unknown_node(const std::string& address, const CallLimits& limits);
  void ask_for_replicas(std::vector<BlockKey> keys);
  std::vector<bool> touch(const MemberPtr& member, Keys keys, const CallLimits& limits);
  Members targets(const PutRequest& request, size_t item, const LongPrefix* prefix,
                  const CallLimits& limits);
  // The part that a put and a put in parts share. `send` gives a node the request for some items.
  using Send = std::function<PutOutcome(const MemberPtr&, NodeClient&, const PutRequest&,
                                        std::span<const size_t>, const CallLimits&)>;
  PutOutcome place(const PutRequest& request, bool in_parts, const CallLimits& limits,
                   const Send& send);
  size_t chain_share(const PutRequest& request, std::span<const size_t> items,
                     const MemberPtr& member, const LongPrefix* prefix);
  struct Put {
    const PutRequest& request;
    bool in_parts;
    const CallLimits& limits;
    const Send& send;
    LongPrefix* prefix;
    PutOutcome outcome;
  };
  bool store_new(Put& put, std::vector<size_t> items);
  std::optional<PutOutcome> try_node(Put& put, const PutPlacement::Step& step,
                                     const MemberPtr& member);

  ClusterMap& map_;
  LongPrefixes<ClusterMap> prefixes_{map_};
  // So many puts must find all their blocks new before expects_new() guesses. Racing threads may
  // lose a count, which only moves a guess.
  static constexpr uint32_t kPutsBeforeGuess = 4, kPutsAfterWrongGuess = 64;
  std::atomic<uint32_t> puts_until_guess_{kPutsBeforeGuess};
  std::mutex warned_mutex_;
  std::set<std::string> warned_nodes_;  // guarded by warned_mutex_
};

}  // namespace kvstore
