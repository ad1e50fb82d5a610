// Index maps each block key to the nodes that hold a replica. It is soft state, which the master
// rebuilds from the nodes' reports. All shards of a block share one entry, whatever their rank and
// tensor-parallel size.
//
// The index must be able to invalidate many replicas cheaply, for example when a node leaves. It
// therefore divides each node's replicas into groups, called *incarnations*.
//
// A node reports its keys in partitions, called stripes. Each stripe has its own incarnation.
//
// begin() creates a group of replicas, and apply() keeps the group up to date. end() invalidates
// one group, and expire_node() invalidates all groups of a node.
//
// A stale (*dead*) replica stays in the index, but lookups ignore it. Eventually an insertion
// overwrites it, or sweep() removes it.
//
// Methods are thread-safe unless noted. The index is split into many small hash tables, each with
// its own mutex. Resizing one such table is quick and needs little memory.
#pragma once

#include <array>
#include <atomic>
#include <cstddef>
#include <cstdint>
#include <functional>
#include <memory>
#include <mutex>
#include <span>
#include <unordered_map>
#include <utility>
#include <vector>

#include "master/shard_list.h"

namespace kvstore {

using NodeNumber = uint32_t;  // A master numbers its nodes, and never reuses a number.

// A NodeRun is the length of the prefix that one node has cached, in blocks.
struct NodeRun {
  NodeNumber node = 0;
  uint32_t blocks = 0;
};

// Holders lists the nodes that store a block. The last `on_disk` of them have it only on SSD.
struct Holders {
  std::vector<NodeNumber> nodes;
  uint32_t on_disk = 0;
  bool operator==(const Holders&) const = default;
};

struct IndexUsage {
  // `keys` counts each tensor-parallel shard of a block separately. It includes the stale keys that
  // sweep() has not removed yet.
  uint64_t keys = 0;
  uint64_t blocks = 0;
  uint64_t bytes = 0;
};

class Index {
 public:
  using Incarnation = uint32_t;

  // sweep() calls this, with a table's mutex held, when it removes the last replica of a key.
  using OnLost = std::function<void(const BlockKey&)>;
  explicit Index(uint64_t seed, OnLost on_lost = {});
  ~Index();
  Index(const Index&) = delete;
  Index& operator=(const Index&) = delete;

  static constexpr Incarnation kNone = ShardReplica::kNoIncarnation;
  // Creates an empty group for replicas on `node`. Returns the new group's id, or kNone if all ids
  // are used up.
  Incarnation begin(NodeNumber node);
  void end(Incarnation incarnation);
  void expire_node(NodeNumber node);
  // Hides a restarting node's replicas from all lookups except locate_with_hidden().
  void hide(NodeNumber node);
  struct Event {
    BlockEvent block;
    Incarnation incarnation = kNone;
  };
  // Adds and removes replicas as `events` describes. The events must be in chronological order.
  // Stale events are ignored, for example those from a node that has left.
  void apply(std::span<const Event> events);

  // Returns the nodes that hold each key, in order. If `run` is true, the result ends before the
  // first key that no node holds.
  std::vector<Holders> locate(std::span<const BlockKey> keys, bool run) const;
  std::vector<Holders> locate_with_hidden(std::span<const BlockKey> keys) const;
  // Passes each key's position and holders to `use`, which spares an allocation for each key.
  void locate_with_hidden(std::span<const BlockKey> keys,
                          const std::function<void(size_t, const Holders&)>& use) const;
  // Calls `visit` with the holders of each key, in order, until `visit` returns false.
  void for_holders(std::span<const BlockKey> keys,
                   const std::function<bool(const Holders&)>& visit) const;
  struct WritersWanted {
    // The search tries these tensor-parallel sizes in order. Each must be at most kGroupedRanksMax.
    std::span<const uint16_t> sizes;
    std::span<const NodeNumber> without;  // The search ignores these nodes.
    bool run = false;                     // If set, the search stops at the first missing block.
  };
  // Finds out which tensor-parallel size each block was stored with. A size matches if the shards
  // of all its ranks are cached. writers[i] is set to the first match for block i, or to 0 if there
  // is none. `holders` receives the nodes that store the shards.
  void find_writers(std::span<const BlockKey> keys, const WritersWanted& wanted,
                    std::span<uint16_t> writers, std::vector<NodeNumber>* holders) const;
  // Returns true if the key is in the index but cannot be read, because its replicas are all stale
  // or on restarting nodes.
  bool is_lost(const BlockKey& key) const;
  // Returns the nodes that hold a prefix of `keys`, with the longest prefix first.
  std::vector<NodeRun> match(std::span<const BlockKey> keys) const;

  // To enumerate the index, call list() for each table number below kTables.
  static constexpr size_t kTables = 1024;
  std::vector<std::pair<BlockKey, Holders>> list(size_t table) const;

  // Removes stale replicas from the index, one hash table per call. Returns true when the pass is
  // finished or nothing is stale. Only one thread may call this at a time.
  bool sweep();
  IndexUsage usage() const;

 private:
  struct Entry {
    // All tensor-parallel shards of a block share this entry. Its key therefore has rank 0 and
    // world size 1.
    BlockKey key;
    ShardList replicas;
  };
  static_assert(sizeof(Entry) == 48);
  struct alignas(64) Table {
    mutable std::mutex mutex;
    // These three fields are read without the lock. They may be stale, so use them only to
    // prefetch.
    std::atomic<const uint8_t*> tags_at{nullptr};
    std::atomic<const Entry*> entries_at{nullptr};
    std::atomic<uint32_t> capacity{0};
    // `mutex` guards the fields below.
    //
    // The table uses open addressing. Each tag is one byte of an entry's hash, which lets a lookup
    // skip most entries without reading them.
    std::vector<uint8_t> tags;  // A zero tag marks a free position.
    std::vector<Entry> entries;
    uint32_t num_entries = 0;
    uint64_t num_shards = 0, heap_bytes = 0;
  };
  struct IncarnationState {
    std::atomic<bool> live{false}, hidden{false};
    NodeNumber node = 0;
  };
  static constexpr size_t kIncarnationsInBlock = 4096;
  static constexpr size_t kIncarnationBlocksMax = 65536;
  static_assert(kIncarnationsInBlock * kIncarnationBlocksMax < kNone / 2);

  uint64_t hash(const BlockKey& key) const;  // All shards of a block have the same hash.
  Table& table_of(uint64_t hash) const { return tables_[hash >> 54]; }
  static uint32_t home(uint64_t hash, uint32_t capacity);
  static uint8_t tag_of(uint64_t hash) { return static_cast<uint8_t>(hash) | 1U; }
  IncarnationState& state_of(Incarnation incarnation) const;
  bool live(Incarnation incarnation) const;
  uint32_t find(const Table& table, uint64_t hash, const BlockKey& key) const;
  static uint32_t place(Table& table, uint64_t hash, Entry entry);
  void resize(Table& table);
  void erase(Table& table, uint32_t at);
  void add(Table& table, uint64_t hash, const Event& event);
  void remove(Table& table, uint64_t hash, const Event& event);
  bool drop_dead(Table& table, uint32_t at);
  const IncarnationState* visible(const ShardReplica& replica, bool hidden_too = false) const;
  void holders_in(const Entry& entry, Shard shard, bool hidden_too, Holders* found) const;
  void holders(const BlockKey& key, uint64_t hash, bool hidden_too, Holders* found) const;
  uint16_t writer_of(const Entry& entry, const WritersWanted& wanted,
                     std::vector<NodeNumber>* holders) const;
  void prefetch_entry(uint64_t hashed) const;
  void prefetch_replicas(uint64_t hashed, const BlockKey& key) const;
  template <class KeyOf, class Use>
  void for_each(size_t count, KeyOf&& key_of, Use&& use) const;

  const uint64_t seed_;
  const OnLost on_lost_;
  const std::unique_ptr<Table[]> tables_;
  // The flag is set when sweep() needs another pass over all tables.
  std::atomic<bool> may_have_dead_{false};
  size_t swept_ = 0;
  std::mutex incarnations_mutex_;  // This mutex guards the next two fields.
  Incarnation num_incarnations_ = 0;
  std::unordered_map<NodeNumber, std::vector<Incarnation>> incarnations_of_;
  // The IncarnationState objects live in arrays that never move, so readers need no lock.
  const std::unique_ptr<std::atomic<IncarnationState*>[]> incarnations_;
};

}  // namespace kvstore
