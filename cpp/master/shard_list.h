// ShardList holds the replicas of all shards of one block in the master's index. Two replicas fit
// inline, so an unsharded block usually needs no allocation. The class is not thread-safe.
#pragma once

#include <algorithm>
#include <array>
#include <bit>
#include <span>
#include <utility>

#include "values/chain.h"

namespace kvstore {

struct ShardReplica {
  static constexpr uint32_t kNoIncarnation = UINT32_MAX;
  // `incarnation` identifies the node that holds the replica. A node gets a new incarnation each
  // time it resends its full block list (see index.h).
  uint32_t incarnation = kNoIncarnation;
  uint8_t rank = 0, world_size = 0;
  // `on_disk` is a flag. It cannot be a bool, because ShardList reuses this memory for other data.
  uint8_t on_disk = 0;
  uint8_t unused = 0;
  bool is_of(Shard shard) const { return rank == shard.rank && world_size == shard.world_size; }
  bool operator==(const ShardReplica&) const = default;
};

class ShardList {
 public:
  ShardList() = default;
  ShardList(ShardList&& other) noexcept
      : inline_replicas_(std::exchange(other.inline_replicas_, {})) {}
  ShardList& operator=(ShardList&& other) noexcept {
    std::swap(inline_replicas_, other.inline_replicas_);
    return *this;
  }
  ~ShardList() {
    if (has_heap()) delete[] heap().replicas;
  }

  std::span<ShardReplica> all() {
    if (has_heap()) return {heap().replicas, heap().size};
    const auto free = std::ranges::find(inline_replicas_, ShardReplica::kNoIncarnation,
                                        &ShardReplica::incarnation);
    return {inline_replicas_.begin(), free};
  }
  std::span<const ShardReplica> all() const { return const_cast<ShardList*>(this)->all(); }
  size_t heap_bytes() const { return has_heap() ? heap().capacity * sizeof(ShardReplica) : 0; }

  // Appends a replica. A list with 65,535 replicas ignores any more, as it has enough for a hit.
  void add(ShardReplica replica) {
    const std::span<ShardReplica> before = all();
    if (!has_heap() && before.size() < inline_replicas_.size()) {
      inline_replicas_[before.size()] = replica;
      return;
    }
    if (before.size() == UINT16_MAX) return;
    Heap grown = has_heap() ? heap() : Heap{nullptr, kOnHeap, 2, 2};
    if (grown.size == grown.capacity) {
      const size_t wanted = std::max<size_t>(replica.world_size, 2 * before.size());
      grown.capacity = static_cast<uint16_t>(std::min<size_t>(wanted, UINT16_MAX));
      auto* const replicas = new ShardReplica[grown.capacity];
      std::ranges::copy(before, replicas);
      delete[] std::exchange(grown.replicas, replicas);
    }
    grown.replicas[grown.size++] = replica;
    inline_replicas_ = std::bit_cast<Own>(grown);
  }
  void erase_if(auto&& goes) {
    const auto gone = std::ranges::remove_if(all(), goes);
    std::ranges::fill(gone, ShardReplica());
    if (!has_heap()) return;
    Heap shrunk = heap();
    shrunk.size = static_cast<uint16_t>(shrunk.size - gone.size());
    inline_replicas_ = std::bit_cast<Own>(shrunk);
  }

 private:
  // This value in inline_replicas_[1].incarnation means that the replicas are stored on the heap.
  static constexpr uint32_t kOnHeap = UINT32_MAX - 1;
  struct Heap {
    ShardReplica* replicas;
    uint32_t mark;
    uint16_t size, capacity;
  };
  using Own = std::array<ShardReplica, 2>;
  bool has_heap() const { return inline_replicas_[1].incarnation == kOnHeap; }
  Heap heap() const { return std::bit_cast<Heap>(inline_replicas_); }

  Own inline_replicas_{};
};

}  // namespace kvstore
