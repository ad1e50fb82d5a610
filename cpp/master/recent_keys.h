// RecentKeys maps keys to values in bounded memory. It has at least the `Count` keys that were set
// last, and at most twice as many. Callers must synchronise.
#pragma once

#include <unordered_map>
#include <utility>

#include "values/types.h"

namespace kvstore {

template <class Value, size_t Count>
class RecentKeys {
 public:
  bool empty() const { return young_.empty() && old_.empty(); }
  const Value* find(const BlockKey& key) const {
    for (const Map* const map : {&young_, &old_}) {
      if (const auto at = map->find(key); at != map->end()) return &at->second;
    }
    return nullptr;
  }
  void set(const BlockKey& key, Value value) {
    if (young_.size() == Count) old_ = std::exchange(young_, {});
    young_.insert_or_assign(key, std::move(value));
  }
  void erase(const BlockKey& key) {
    young_.erase(key);
    old_.erase(key);
  }

 private:
  using Map = std::unordered_map<BlockKey, Value, HashKey>;
  Map young_, old_;
};

}  // namespace kvstore
