// CopyOrders tracks each copy between nodes that the master has ordered, until the destination
// reports the result. Callers must hold Members::lock().
#pragma once

#include <unordered_map>

#include "master/members.h"

namespace kvstore {

class CopyOrders {
 public:
  struct Flight {
    NodeNumber source = 0, destination = 0;
    uint64_t bytes = 0;
    // All blocks of one order have the same CopyReason.
    std::vector<UnderReplicatedBlock> blocks{};
  };
  using OnEnd = std::function<void(const Flight&, const wire::OrderDone&)>;
  CopyOrders(const Members& members, OnEnd on_end)
      : members_(members), on_end_(std::move(on_end)) {}

  void add(Member& source, Member& destination, const UnderReplicatedBlock& block);
  void on_done(Member& destination, const wire::OrderDone& done);
  void fail_all_to(Member& destination);

  bool empty() const { return flights_.empty(); }
  std::vector<Member*> destinations_of(const BlockKey& key) const;
  bool is_pin_coming(const BlockKey& key, const Member& destination) const;
  // Returns whether a copy of the block is on its way that the drain of `source` has not ordered.
  bool is_coming_outside_drain(const BlockKey& key, const Member& source) const;

 private:
  struct Coming {
    NodeNumber source = 0, destination = 0;
    wire::CopyReason reason{};
    bool brings_pin = false;
    bool operator==(const Coming&) const = default;
  };

  const Members& members_;
  const OnEnd on_end_;
  std::map<uint64_t, Flight> flights_;  // The key is the order's id.
  std::unordered_multimap<BlockKey, Coming, HashKey> coming_;
  uint64_t next_order_ = 1;
};

}  // namespace kvstore
