// A client's record of its own pins, which decides where an unpin goes: to the places that took the
// newest pin on the key. Only a key without such a pin loses its kept pin. session_pins.h does the I/O.
// Threads: one at a time. No clock in here: `now` is an argument.
#pragma once

#include <map>
#include <set>
#include <unordered_map>

#include "transfer/transport.h"

namespace kvstore {

// A Place is one incarnation of a session with a node, and has an order.
template <class Place>
class PinLedger {
 public:
  struct Pinned {
    Place place;
    std::vector<bool> done;  // one for each key
  };
  // Notes one pin on each key, which these nodes have taken. A pin with a time limit replaces the
  // key's earlier one of that kind. A soft pin is never unpinned, and so is not noted.
  void add(KeySpan keys, std::span<const Pinned> at_nodes, PinLimit limit, Nanos now) {
    if (limit.soft) return;
    if (limit.ttl > 0 && pins_.size() >= sweep_at_) sweep(now);
    for (size_t i = 0; i < keys.size(); ++i) {
      Pin pin{{}, limit.ttl > 0 ? later(now, limit.ttl) : kNever};
      for (const Pinned& node : at_nodes) {
        if (node.done[i]) pin.places.insert(node.place);
      }
      if (pin.places.empty()) continue;
      std::vector<Pin>& pins = pins_[keys[i]];
      if (limit.ttl > 0 && !pins.empty() && pins.front().expires != kNever) {
        pin.places.merge(pins.front().places);
        pins.erase(pins.begin());
      }
      pins.insert(limit.ttl > 0 ? pins.begin() : pins.end(), std::move(pin));
    }
  }

  struct Unpins {
    std::map<Place, std::vector<size_t>> items;  // These are indices of the keys.
    std::vector<BlockKey> others;                // This client has no pin on these keys.
  };
  Unpins take(KeySpan keys) {
    Unpins unpins;
    for (size_t i = 0; i < keys.size(); ++i) {
      const auto at = pins_.find(keys[i]);
      if (at == pins_.end()) {
        unpins.others.push_back(keys[i]);
        continue;
      }
      for (const Place& place : at->second.back().places) unpins.items[place].push_back(i);
      at->second.pop_back();
      if (at->second.empty()) pins_.erase(at);
    }
    return unpins;
  }

  void forget(KeySpan keys) {
    for (size_t i = 0; i < keys.size() && !pins_.empty(); ++i) pins_.erase(keys[i]);
  }

 private:
  struct Pin {
    std::set<Place> places;  // one for each replica
    Nanos expires = kNever;
  };
  // An expired pin still takes its unpin, until there are too many that no unpin has come for.
  static constexpr size_t kSweepMin = 65536;
  void sweep(Nanos now) {
    std::erase_if(pins_, [&](const auto& row) { return row.second.back().expires < now; });
    sweep_at_ = std::max(kSweepMin, 2 * pins_.size());
  }

  // A key's pin with a time limit comes first, since a node ends it last.
  std::unordered_map<BlockKey, std::vector<Pin>, HashKey> pins_;
  size_t sweep_at_ = kSweepMin;
};

}  // namespace kvstore
