#include "master/copy_orders.h"

#include "master/destination_chooser.h"

namespace kvstore {

void CopyOrders::add(Member& source, Member& destination, const UnderReplicatedBlock& block) {
  std::vector<wire::Order>& unsent = destination.orders.unsent;
  auto open = std::ranges::find_if(unsent, [&](const wire::Order& order) {
    return order.epoch == source.node.epoch && order.reason == block.reason &&
           order.pins == block.kept && order.keys.size() < wire::kOrderKeysMax &&
           flights_.at(order.id).bytes < kOrderBytes;
  });
  if (open == unsent.end()) {
    const uint64_t id = next_order_++;
    flights_[id] = {source.node.number, destination.node.number};
    open = unsent.insert(open, {id,
                                block.reason,
                                source.node.address,
                                source.state.route,
                                source.node.epoch,
                                {},
                                source.node.paths,
                                block.kept});
  }
  open->keys.push_back(block.key);
  Flight& flight = flights_.at(open->id);
  flight.blocks.push_back(block);
  flight.bytes += block.bytes;
  coming_.emplace(block.key, Coming{flight.source, flight.destination, block.reason, block.kept});
  destination.orders.keys_in += 1;
  destination.orders.bytes_in += block.bytes;
  source.orders.keys_out += 1;
  source.orders.bytes_out += block.bytes;
}

void CopyOrders::on_done(Member& destination, const wire::OrderDone& done) {
  const auto at = flights_.find(done.order);
  if (at == flights_.end() || at->second.destination != destination.node.number) return;
  const Flight flight = std::move(flights_.extract(at).mapped());
  std::erase_if(destination.orders.unsent,
                [&](const wire::Order& order) { return order.id == done.order; });
  for (const UnderReplicatedBlock& block : flight.blocks) {
    const auto [first, end] = coming_.equal_range(block.key);
    coming_.erase(std::find_if(first, end, [&](const auto& each) {
      return each.second == Coming{flight.source, flight.destination, block.reason, block.kept};
    }));
  }
  destination.orders.keys_in -= flight.blocks.size();
  destination.orders.bytes_in -= flight.bytes;
  if (Member* const source = members_.find(flight.source)) {
    source->orders.keys_out -= flight.blocks.size();
    source->orders.bytes_out -= flight.bytes;
  }
  on_end_(flight, done);
}

void CopyOrders::fail_all_to(Member& destination) {
  std::vector<uint64_t> orders;
  for (const auto& [id, flight] : flights_) {
    if (flight.destination == destination.node.number) orders.push_back(id);
  }
  for (const uint64_t id : orders) on_done(destination, {id, 0, true});
}

std::vector<Member*> CopyOrders::destinations_of(const BlockKey& key) const {
  std::vector<Member*> all;
  for (auto [at, end] = coming_.equal_range(key); at != end; ++at) {
    if (Member* const member = members_.find(at->second.destination)) all.push_back(member);
  }
  return all;
}

bool CopyOrders::is_pin_coming(const BlockKey& key, const Member& destination) const {
  const auto [first, end] = coming_.equal_range(key);
  return std::any_of(first, end, [&](const auto& each) {
    return each.second.destination == destination.node.number && each.second.brings_pin;
  });
}

bool CopyOrders::is_coming_outside_drain(const BlockKey& key, const Member& source) const {
  const auto [first, end] = coming_.equal_range(key);
  return std::any_of(first, end, [&](const auto& each) {
    return each.second.source != source.node.number ||
           each.second.reason != wire::CopyReason::kDrain;
  });
}

}  // namespace kvstore
