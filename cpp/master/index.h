// Index maps each block key to the nodes that hold a replica. It is soft state, which the master
// rebuilds from the nodes' reports. All shards of a block share one entry, whatever their rank and
// tensor-parallel size.
//
// When a node leaves or resends its block list, all its replicas must be invalidated. To make that
// cheap, the index groups replicas by node and by stripe (a partition of the node's keys). Such a
// group is called an *incarnation*.
//
// The index adds and invalidates a node's replicas in groups:
//   1. begin() creates a group.
//   2. apply() adds the node's current blocks to it, and later the node's changes.
//   3. end() invalidates the group once a newer one is complete. expire_node() invalidates all of a
//      node's groups.
//
// A stale (*dead*) replica stays in the index, but lookups ignore it. Eventually an insertion
// overwrites it, or sweep() removes it.
//
// Methods are thread-safe unless noted. The index is split into many small hash tables with one
// mutex each, so that a resize needs little memory and blocks nobody for long. It holds no KV data.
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
  // Creates an empty group of replicas for `node`. Returns the group's id, or kNone if no ids are
  // left. end(id) later invalidates the whole group.
  Incarnation begin(NodeNumber node);
  void end(Incarnation incarnation);
  void expire_node(NodeNumber node);
  // Hides a restarting node's replicas from all lookups except locate_with_hidden().
  void hide(NodeNumber node);
  struct Event {
    BlockEvent block;
    Incarnation incarnation = kNone;
  };
  // Applies block events, which must be in chronological order. Stale events, such as those of a
  // node that has left, are ignored (see end() and expire_node()).
  void apply(std::span<const Event> events);

  // Returns the nodes that hold each key, in order. If `run` is true, the result ends before the
  // first key that no node holds.
  std::vector<Holders> locate(std::span<const BlockKey> keys, bool run) const;
  std::vector<Holders> locate_with_hidden(std::span<const BlockKey> keys) const;
  // Calls `visit` with the holders of each key, in order, until `visit` returns false.
  void for_holders(std::span<const BlockKey> keys,
                   const std::function<bool(const Holders&)>& visit) const;
  struct WritersWanted {
    // These are the tensor-parallel sizes to try. REQUIRES: none exceeds kGroupedRanksMax.
    std::span<const uint16_t> sizes;
    std::span<const NodeNumber> without;  // The search ignores these nodes.
    bool run = false;                     // If set, the search stops at the first missing block.
  };
  // Finds the tensor-parallel (TP) size at which each block is cached. writers[i] receives the
  // first size in `wanted.sizes` that has all its shards, or 0 on a miss. `holders` receives the
  // nodes that store those shards.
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
    // The key's rank is normalised to 0 and its world size to 1, so that all tensor-parallel shards
    // of a block share this entry.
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
    // `mutex` guards the fields below. The table uses open addressing, with one-byte hash tags so
    // that a probe usually reads only one or two cache lines.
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
