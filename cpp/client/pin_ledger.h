// PinLedger records on which nodes this client has pinned each key, so that an unpin can undo the
// most recent pin. It does not track persistent pins. session_pins.h does the I/O.
// Threads: the class is not thread-safe. It reads no clock; callers pass `now`.
#pragma once

#include <map>
#include <set>
#include <unordered_map>

#include "transfer/transport.h"

namespace kvstore {

// A Place identifies the node session that holds a pin. The type must support operator<.
template <class Place>
class PinLedger {
 public:
  struct Pinned {
    Place place;
    std::vector<bool> done;  // done[i] says whether the node has pinned key i.
  };
  // Records one pin on each key. A key has at most one time-limited pin, so a new one replaces the
  // old. Soft (best-effort) pins are not recorded, because nobody unpins them.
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
    // For each node, `items` lists the indices of the keys to unpin there.
    std::map<Place, std::vector<size_t>> items;
    std::vector<BlockKey> others;  // `others` lists the keys that this client has not pinned.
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
    std::set<Place> places;  // `places` lists the nodes that hold this pin, one per replica.
    Nanos expires = kNever;
  };
  // Expired pins are remembered until the ledger has at least this many keys. The application may
  // still unpin a key after its pin has expired. If the ledger had forgotten that pin, the call
  // would release the key's persistent pin instead.
  static constexpr size_t kSweepMin = 65536;
  void sweep(Nanos now) {
    std::erase_if(pins_, [&](const auto& row) { return row.second.back().expires < now; });
    sweep_at_ = std::max(kSweepMin, 2 * pins_.size());
  }

  // A key can be pinned several times, so each key has a stack of pins. An unpin pops the top one.
  // Nodes release a pin with a TTL last, so such a pin goes to the bottom of the stack.
  std::unordered_map<BlockKey, std::vector<Pin>, HashKey> pins_;
  size_t sweep_at_ = kSweepMin;
};

}  // namespace kvstore
