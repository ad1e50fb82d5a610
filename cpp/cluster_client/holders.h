// HolderSearch finds the nodes to which one pin, touch or prefetch must go.
//
// The master's index names most of them. But it lacks what this client has put on a node that cannot
// reach that master, so the client asks such nodes itself. A node that is likely to hold some of the
// keys gets the call's timeout. Any other gets a short time, because it may be frozen.
#pragma once

#include <map>
#include <set>

#include "cluster_client/cluster_map.h"

namespace kvstore {

// The keys that were not found are listed under no members.
using KeysByHolders = std::map<ClusterMap::Members, std::vector<BlockKey>>;

class HolderSearch {
 public:
  HolderSearch(ClusterMap& map, KeyOperation operation) : map_(map), operation_(operation) {}

  // Asks the master, and the nodes that seem unable to report this client's puts to it. A background
  // prefetch asks only the master.
  KeysByHolders find(KeySpan keys, const Deadline& wait);
  // Looks for the keys that find() has missed on every node to which this client has put a block,
  // since a node may report only to another master. It does so only for a pin: a missed touch is
  // harmless, but a missed pin loses the block.
  KeysByHolders find_missed(KeySpan keys);

 private:
  struct Question {
    ClusterMap::MemberPtr member;
    bool is_patient = false;
    std::vector<bool> held{};  // This is the answer.
  };
  bool pins() const {
    return operation_ == KeyOperation::kPin || operation_ == KeyOperation::kKeep;
  }
  KeysByHolders ask(std::vector<Question> questions, KeySpan keys,
                    const std::vector<ClusterMap::Run>& runs);

  ClusterMap& map_;
  const KeyOperation operation_;
  // For the keys that a pin has missed, these nodes are late or were in the location cache.
  std::set<uint32_t> likely_holders_;
};

}  // namespace kvstore
