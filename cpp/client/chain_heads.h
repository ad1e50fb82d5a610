// Keeps a chain's head from growing older than the blocks that a put adds to it, on whichever nodes
// the head is. Otherwise those blocks would outlive it, and be of no use.
//
// A long head is located once, and each holder is told its part (node/named_chains.h). A put that
// goes on from the last one then sends each holder only the id of that part. A short head is touched
// whole, and so is every head in a cluster with a process before wire 4.
// Threads: any; a LongHead belongs to one put, from touch_long() to keep().
#pragma once

#include <map>

#include "client/cluster_map.h"

namespace kvstore {

struct LongHead {
  struct Holder {
    uint64_t id = 0;    // of its part
    size_t blocks = 0;  // that it was seen to hold
    bool took_last_put = false;
  };
  // A holder that has left the map does not stay connected for this.
  std::map<std::weak_ptr<ClusterMap::Member>, Holder, std::owner_less<>> holders;
  Nanos expires = 0;

  Holder at(const ClusterMap::MemberPtr& member) const {
    const auto found = holders.find(member);
    return found == holders.end() ? Holder() : found->second;
  }
};

class ChainHeads {
 public:
  using MemberPtr = ClusterMap::MemberPtr;
  explicit ChainHeads(ClusterMap& map) : map_(map) {}

  // Before a put. It returns nothing, and does nothing, unless the put's head counts as long.
  std::optional<LongHead> touch_long(const PutRequest& request, const CallLimits& limits);
  // Adds blocks of the put to a holder's part, as used. Returns which of them it holds.
  std::vector<bool> add(LongHead& head, const MemberPtr& member, KeySpan keys, size_t depth,
                        const CallLimits& limits);
  void keep(LongHead head, const PutRequest& request);

  // After any other put. The node at `except` has touched its part already.
  void touch_whole(KeySpan head, const std::string& except, const CallLimits& limits);

 private:
  using Parts = std::map<MemberPtr, std::vector<size_t>>;
  Parts locate_parts(KeySpan head, std::span<const size_t> depths, const CallLimits& limits,
                     bool* is_whole);
  LongHead name(KeySpan head, const CallLimits& limits);
  std::vector<bool> tell(LongHead& head, const MemberPtr& member, wire::Chain message,
                         const CallLimits& limits);
  CallLimits brief(const CallLimits& limits) const;

  ClusterMap& map_;
  std::mutex mutex_;
  // By chain_id(), in two generations. Guarded by mutex_.
  std::unordered_map<uint64_t, LongHead> heads_, older_heads_;
};

}  // namespace kvstore
