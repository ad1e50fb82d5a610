// Who holds which block: key → replicas. The master's soft state, fed by the nodes' reports.
//
// The shards of a block are one entry, whatever their rank and tensor-parallel size.
// A node reports stripe by stripe of its table. Each life of a stripe here is an *incarnation*:
//   begin() → apply(), at first a snapshot, then events → end(), once a new one is complete.
//   strike_off() ends all of a node's at once.
// The entries of an ended incarnation are ignored, until an insertion reuses them or sweep() runs.
//
// Threads: any. The table is many small ones, each under a mutex of its own, so that growing costs
//   little memory and nobody waits for long.
// Owns: its memory only; it never touches a block.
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

using NodeNumber = uint32_t;  // of a node in the master's map; never used again for another

// How many leading blocks of a request one node holds.
struct NodeRun {
  NodeNumber node = 0;
  uint32_t blocks = 0;
};

// The nodes of a block: first those that have it in memory, then `on_disk` others.
struct Holders {
  std::vector<NodeNumber> nodes;
  uint32_t on_disk = 0;
  bool operator==(const Holders&) const = default;
};

struct IndexUsage {
  uint64_t keys = 0;  // Each shard counts, also one of the dead that is not swept yet.
  uint64_t blocks = 0;
  uint64_t bytes = 0;
};

class Index {
 public:
  using Incarnation = uint32_t;

  // `on_lost` is called, under a lock, for each key that only the dead had when it is forgotten.
  using OnLost = std::function<void(const BlockKey&)>;
  explicit Index(uint64_t seed, OnLost on_lost = {});
  ~Index();
  Index(const Index&) = delete;
  Index& operator=(const Index&) = delete;

  static constexpr Incarnation kNone = ShardReplica::kNoIncarnation;
  Incarnation begin(NodeNumber node);  // kNone: there have been too many
  void end(Incarnation incarnation);
  void strike_off(NodeNumber node);
  void hide(
      NodeNumber node);  // Until it is struck off, only locate_with_hidden() shows its entries.
  struct Event {
    BlockEvent block;
    Incarnation incarnation = kNone;
  };
  // In the order in which they happened. Those of a dead incarnation change nothing.
  void apply(std::span<const Event> events);

  // The nodes of each key, in order, up to the first that nobody holds (`run`) or for all.
  std::vector<Holders> locate(std::span<const BlockKey> keys, bool run) const;
  std::vector<Holders> locate_with_hidden(std::span<const BlockKey> keys) const;
  // Calls visit(nodes) for each key in order, until that returns false.
  void for_holders(std::span<const BlockKey> keys,
                   const std::function<bool(const Holders&)>& visit) const;
  // Sets for each key the first of the sizes of which all shards are on nodes other than `without`,
  // and adds those nodes to `holders`. With `run` it stops at the first key that has none.
  struct WritersWanted {
    std::span<const uint16_t> sizes;  // REQUIRES: none is above kGroupedRanksMax.
    std::span<const NodeNumber> without;
    bool run = false;
  };
  void find_writers(std::span<const BlockKey> keys, const WritersWanted& wanted,
                    std::span<uint16_t> writers, std::vector<NodeNumber>* holders) const;
  bool is_lost(const BlockKey& key) const;  // Only the dead had it, and it is not forgotten yet.
  // For every node that holds the first key, how far it goes; the longest first.
  std::vector<NodeRun> match(std::span<const BlockKey> keys) const;

  // All of one table, for who goes through all kTables of them.
  static constexpr size_t kTables = 1024;
  std::vector<std::pair<BlockKey, Holders>> list(size_t table) const;

  // Drops the entries of dead nodes from the next table, a few at a time. Returns true after the last
  // table, and at once if nothing has died. Threads: one at a time.
  bool sweep();
  IndexUsage usage() const;

 private:
  struct Entry {
    BlockKey key;  // If it is a shard's, it ends as that of the only rank.
    ShardList replicas;
  };
  static_assert(sizeof(Entry) == 48);
  struct alignas(64) Table {
    mutable std::mutex mutex;
    // To prefetch by, without the lock; what stands there may be gone.
    std::atomic<const uint8_t*> tags_at{nullptr};
    std::atomic<const Entry*> entries_at{nullptr};
    std::atomic<uint32_t> capacity{0};
    // Guarded by mutex. Open addressing; the tags say in a line or two whether a key is there.
    std::vector<uint8_t> tags;  // zero: free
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

  uint64_t hash(const BlockKey& key) const;  // of its entry's key
  Table& table_of(uint64_t hash) const { return tables_[hash >> 54]; }
  static uint32_t home(uint64_t hash, uint32_t capacity);
  static uint8_t tag_of(uint64_t hash) { return static_cast<uint8_t>(hash) | 1U; }
  IncarnationState& life(Incarnation incarnation) const;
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
  std::atomic<bool> may_have_dead_{false};  // that the running pass of sweeps has not seen
  size_t swept_ = 0;
  std::mutex incarnations_mutex_;  // guards the next two
  Incarnation num_incarnations_ = 0;
  std::unordered_map<NodeNumber, std::vector<Incarnation>> incarnations_of_;
  // Blocks never move, so that they are read without a lock.
  const std::unique_ptr<std::atomic<IncarnationState*>[]> incarnations_;
};

}  // namespace kvstore
