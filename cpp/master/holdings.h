// ClusterHoldings is a read-only view of the cluster's blocks, for computing cache-hit statistics.
// It is thread-safe. Callers must not hold Members::lock().
#pragma once

#include "hit_stats/holdings.h"
#include "master/members.h"
#include "master/namespaces.h"
#include "master/tenancy.h"

namespace kvstore {

class ClusterHoldings final : public Holdings {
 public:
  ClusterHoldings(const Index& index, const Tenancy& tenancy, const Namespaces& namespaces,
                  const Members& members)
      : index_(index), tenancy_(tenancy), namespaces_(namespaces), members_(members) {}

  // Returns the totals over all nodes. If the nodes use different eviction policies, the result
  // names the one with the largest share of DRAM.
  Size size() const override;
  bool holds(const BlockKey& key, uint64_t) const override;
  size_t count_on_disk(std::span<const BlockKey> keys, uint64_t) const override;
  bool holds_all_shards(const BlockKey& key, uint16_t ranks) const;
  bool is_away(const BlockKey& key) const override;
  bool is_cleared_since_away(const std::string& digest) const override {
    return namespaces_.is_cleared_since_away(digest);
  }
  bool any_silent() const { return members_.any_suspect(); }
  // Returns true if all these nodes have stopped reporting to the master.
  bool are_silent(std::span<const NodeNumber> nodes) const;

 private:
  const Index& index_;
  const Tenancy& tenancy_;
  const Namespaces& namespaces_;
  const Members& members_;
};

}  // namespace kvstore
