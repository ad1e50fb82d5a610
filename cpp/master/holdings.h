// A cluster's blocks as the study of its demand sees them. Threads: any.
#pragma once

#include "hit_stats/holdings.h"
#include "master/members.h"
#include "master/tenancy.h"

namespace kvstore {

class ClusterHoldings final : public Holdings {
 public:
  ClusterHoldings(const Index& index, const Tenancy& tenancy, const Members& members)
      : index_(index), tenancy_(tenancy), members_(members) {}

  Size size() const override;  // of the nodes that are not silent, with the policy of most bytes
  bool holds(const BlockKey& key, uint64_t) const override;
  size_t count_on_disk(std::span<const BlockKey> keys, uint64_t) const override;
  bool holds_all_shards(const BlockKey& key, uint16_t ranks) const;
  bool is_away(const BlockKey& key) const override;
  bool any_silent() const { return members_.any_suspect(); }
  bool are_silent(std::span<const NodeNumber> nodes) const;  // It is true of no nodes, too.

 private:
  const Index& index_;
  const Tenancy& tenancy_;
  const Members& members_;
};

}  // namespace kvstore
