// A Policy orders block ids for eviction. It only proposes victims; node/evictor.h evicts them.
//
// A Stamp is a block's last-access time. Within one prompt, later blocks get slightly older stamps,
// so that they are evicted first.
//
// Every eviction policy keeps its blocks in one or more lists, sorted by last access. The policies
// differ in which list a block joins, and in which list they evict from first.
//
// The lru policy has a single list.
//
// The 2q policy has two lists: one for new blocks and one for reused blocks. It evicts from the
// longer list.
//
// The lfu policy has one list per access count, and evicts the least used blocks first.
//
// The length_aware policy is like lfu, but evicts the ends of long prompts sooner. It is only for
// experiments, because it often evicts a prompt's blocks while that prompt is still being stored.
//
// The adaptive policy marks blocks as "retain" or "evict first" (plan.h). A node uses these marks
// to divide its blocks among three LRU lists (eviction/planned_order.h).
#pragma once

#include <atomic>
#include <cstdint>
#include <deque>
#include <optional>
#include <string>
#include <string_view>
#include <unordered_map>
#include <utility>
#include <vector>

#include "memory/pool.h"

namespace kvstore {

inline Stamp make_stamp(uint64_t batch, size_t depth) {
  return (batch << kDepthBits) | (((Stamp{1} << kDepthBits) - 1) - depth);
}
inline constexpr Stamp kNoStamp = UINT64_MAX;
// The length_aware policy makes a prompt's later blocks look older, so that they are evicted
// sooner. Age is counted in requests: block 1 gets 100 added to its age, block 2 gets 200, and so
// on.
inline constexpr uint64_t kAgePenaltyRequests = 100;
// This constant replaces kAgePenaltyRequests in a cluster, where the LRU clock counts microseconds
// instead of requests.
inline constexpr uint64_t kAgePenaltyMicros = 100'000;
// The length_aware policy backdates access times. The LRU clock starts at this high value so that
// those times cannot go below zero.
inline constexpr uint64_t kFirstBatch = kAgePenaltyRequests << kDepthBits;

enum class PolicyKind : uint8_t { kLru, kTwoQueues, kLfu, kLengthAware, kAdaptive };
inline constexpr std::string_view kPolicies[] = {"lru", "2q", "lfu", "length_aware", "adaptive"};

// A node has many Policy objects, one for each partition of its block table. PolicyRule holds the
// settings and counters that they share. It is thread-safe.
class PolicyRule {
 public:
  explicit PolicyRule(PolicyKind of, uint64_t aging = kAgePenaltyRequests, bool has_plan = false)
      : kind(of), batches_per_block(aging), planned(has_plan) {}
  unsigned num_lists() const;
  // A policy may keep several lists of blocks. This returns the list to evict from first. If that
  // list is empty, the caller tries the next one.
  unsigned first(SizeClass size_class) const;

  const PolicyKind kind;
  const uint64_t batches_per_block;
  const bool planned;

 private:
  friend class Policy;
  // `held_` counts the blocks on the 2q policy's two lists (new and reused), for each size class.
  std::atomic<int64_t> held_[kNumClasses + 1][2] = {};
  std::atomic<int64_t> all_held_{0};
  // `gone_` counts the blocks that the 2q policy evicted before they were ever reused.
  std::atomic<int64_t> gone_{0};
  // `forgotten_` counts the evictions that the 2q policy no longer remembers.
  std::atomic<int64_t> forgotten_{0};
};

// A node's block table is split into partitions (stripes), and each has its own Policy. Callers
// must hold that partition's lock.
class Policy {
 public:
  explicit Policy(PolicyRule& rule)
      : rule_(rule), num_lists_(rule.num_lists()), lists_((kNumClasses + 1) * num_lists_) {}

  // Allocates what insert() needs for this block, so that insert() cannot fail.
  void make_room(uint32_t id, Stamp stamp);
  // Adds a block. `name` is the hash of its key. The flag `returns` means that the block is coming
  // back into the cache, for example from SSD.
  void insert(uint32_t id, SizeClass size_class, Stamp stamp, uint64_t name, bool returns);
  // Updates a block's last-access time. The `used` flag says whether the access counts as a cache
  // hit.
  void touch(uint32_t id, SizeClass size_class, Stamp stamp, bool used);
  void erase(uint32_t id, SizeClass size_class);
  // Makes a block evictable again after erase(). Unlike insert(), this keeps its access count.
  void put_back(uint32_t id, SizeClass size_class, Stamp stamp, bool used);
  // Assigns a block to another LRU list. Call erase() before this method, and put_back() after it.
  void set_list(uint32_t id, unsigned list) { list_numbers_[id] = static_cast<uint8_t>(list); }
  unsigned list_number(uint32_t id) const { return list_numbers_[id]; }
  // Remembers an evicted block, so that the 2q policy can recognise it in a later put. Call erase()
  // first.
  void evicted(uint32_t id, uint64_t name);

  // Returns the next block to evict from a list, or nullopt if the list is empty.
  std::optional<uint32_t> victim(SizeClass size_class, unsigned list) const;
  // Returns the sort key of the list's oldest block (see order()), or kNoStamp for an empty list.
  Stamp oldest(SizeClass size_class, unsigned list) const;
  Stamp stamp_of(uint32_t id) const { return nodes_[id].stamp; }
  // Returns the total number of blocks. The block table uses this in its consistency check.
  size_t size() const { return size_; }
  std::string audit() const;

 private:
  static constexpr uint32_t kNone = UINT32_MAX;
  struct Node {
    Stamp stamp = 0;
    uint32_t newer = kNone;
    uint32_t older = kNone;
  };
  struct List {
    uint32_t newest = kNone;
    uint32_t oldest = kNone;
    // `hint` is the block that was inserted last. The next block of the same prompt belongs right
    // beside it, which saves searching the sorted list.
    uint32_t hint = kNone;
  };
  List& list_of(uint32_t id, SizeClass size_class) {
    return lists_[size_class * num_lists_ + list_numbers_[id]];
  }
  // Returns whether this access promotes the block, for example from 2q's "new" list to its
  // "reused" list.
  bool moves_to_next_list(uint32_t id, bool used) const {
    return used && list_numbers_[id] + 1U < num_lists_ && !rule_.planned;
  }
  // A block that is appended to a prompt inherits the prompt's old access time, so it belongs deep
  // inside an LRU list (node/registered_prefixes.h). An Anchor marks that place for a long prompt,
  // which saves a slow search.
  struct Anchor {
    uint32_t id = kNone;
    const List* list = nullptr;
  };
  Anchor* anchor_of(Stamp stamp);
  Stamp order(Stamp stamp) const;  // Returns the sort key for a last-access time.
  uint32_t find_newer_neighbor(const List& list, Stamp order) const;
  void count(uint32_t id, SizeClass size_class, int change);
  bool take_ghost(uint64_t name);

  PolicyRule& rule_;
  const unsigned num_lists_;
  std::vector<Node> nodes_;            // `nodes_[i]` is the list entry of block i.
  std::vector<uint8_t> list_numbers_;  // Maps a block's id to the list that it is on.
  std::vector<List> lists_;
  // This hash table holds one Anchor (a position in an LRU list) per long prompt. The key is the
  // prompt's access time. A collision overwrites the older entry.
  std::vector<Anchor> anchors_;
  size_t size_ = 0;
  // The 2q policy remembers blocks that were evicted without ever being hit. `gone_` records the
  // order in which they were evicted, keyed by their hashes.
  std::unordered_map<uint64_t, int64_t> gone_;
  std::deque<std::pair<int64_t, uint64_t>> gone_in_order_;
};

}  // namespace kvstore
