// A Policy orders block ids for eviction. It only proposes victims; node/evictor.h evicts them.
//
// A Stamp is a last-access time, made of the call's batch number and the block's depth in its
// prompt. Later batches have larger stamps, and within a batch the prefix has larger stamps than
// the suffix. Blocks are ordered by stamp, not by call order, so a parent is never older than its
// child.
//
// Each policy keeps lists sorted by stamp, and decides which list holds a block and which list
// supplies the next victim:
//   lru           has one list.
//   2q            has one list for blocks that were never reused, and one for blocks that were
//                 reused or returned soon after eviction. Victims come from the first list while it
//                 holds more than half of the blocks.
//   lfu           has one list per access count, and evicts the least used blocks first.
//   length_aware  is like lfu, but blocks late in a prompt count as older. It is meant for studies:
//                 a put that has to evict finds its own just-used blocks first in line.
//   adaptive      is like lru, but on a node the eviction hints move blocks between three lists
//                 (plan.h, eviction/planned_order.h).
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
// The length_aware policy treats each block as this many calls older than its parent.
inline constexpr uint64_t kBatchesPerBlock = 100;
// This value replaces kBatchesPerBlock in a cluster, where batch numbers count microseconds.
inline constexpr uint64_t kClockedBatchesPerBlock = 100'000;
// Batch numbers start high enough that length_aware can backdate any block without underflow.
inline constexpr uint64_t kFirstBatch = kBatchesPerBlock << kDepthBits;

enum class PolicyKind : uint8_t { kLru, kTwoQueues, kLfu, kLengthAware, kAdaptive };
inline constexpr std::string_view kPolicies[] = {"lru", "2q", "lfu", "length_aware", "adaptive"};

// PolicyRule holds the settings and counters that all stripes' policies share. It is thread-safe.
class PolicyRule {
 public:
  explicit PolicyRule(PolicyKind of, uint64_t aging = kBatchesPerBlock, bool has_plan = false)
      : kind(of), batches_per_block(aging), planned(has_plan) {}
  unsigned num_lists() const;
  // Returns the list to evict from. If that list is empty, the caller tries the following ones.
  unsigned first(SizeClass size_class) const;

  const PolicyKind kind;
  const uint64_t batches_per_block;
  const bool planned;

 private:
  friend class Policy;
  // The 2q policy counts the blocks in each of its two lists, and the evictions from the first.
  std::atomic<int64_t> held_[kNumClasses + 1][2] = {};
  std::atomic<int64_t> all_held_{0};
  std::atomic<int64_t> gone_{0};
  // 2q has forgotten the evictions up to this number. It remembers one eviction per cached block.
  std::atomic<int64_t> forgotten_{0};
};

// Each stripe of the block table has one Policy, guarded by that stripe's lock.
class Policy {
 public:
  explicit Policy(PolicyRule& rule)
      : rule_(rule), num_lists_(rule.num_lists()), lists_((kNumClasses + 1) * num_lists_) {}

  // Adds a block with its last-access time. 2q uses `name`, the key's hash, to recognise a recently
  // evicted block. `returns` marks the block as reused in any case, as after a promotion.
  void insert(uint32_t id, SizeClass size_class, Stamp stamp, uint64_t name, bool returns);
  // Updates a block's last-access time. If `used` is false, the call does not count as a hit, and
  // only keeps a prefix block more recent than its children.
  void touch(uint32_t id, SizeClass size_class, Stamp stamp, bool used);
  void erase(uint32_t id, SizeClass size_class);
  // Reinserts a block that erase() took off its list.
  void put_back(uint32_t id, SizeClass size_class, Stamp stamp, bool used);
  // Assigns a block to another list. Call this only between erase() and put_back().
  void set_list(uint32_t id, unsigned list) { list_numbers_[id] = static_cast<uint8_t>(list); }
  unsigned list_number(uint32_t id) const { return list_numbers_[id]; }
  // Records that an erased block was evicted, so that 2q recognises it if it is put again.
  void evicted(uint32_t id, uint64_t name);

  // victim() returns the next block to evict from a list, and oldest() its last-access time. For an
  // empty list they return nullopt and kNoStamp.
  std::optional<uint32_t> victim(SizeClass size_class, unsigned list) const;
  Stamp oldest(SizeClass size_class, unsigned list) const;
  Stamp stamp_of(uint32_t id) const { return nodes_[id].stamp; }
  // Returns the number of blocks on all lists, which the table's audit checks.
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
    // The search for an insert position starts at the last inserted block, since a prompt's next
    // block belongs right behind it.
    uint32_t hint = kNone;
  };
  List& list_of(uint32_t id, SizeClass size_class) {
    return lists_[size_class * num_lists_ + list_numbers_[id]];
  }
  // Returns whether this access moves the block up to the next list.
  bool rises(uint32_t id, bool used) const {
    return used && list_numbers_[id] + 1U < num_lists_ && !rule_.planned;
  }
  // Blocks appended to a long prompt inherit its old access time (node/registered_prefixes.h), so
  // they belong in the middle of a list. An Anchor avoids the search by remembering the last block
  // inserted with that time. anchor_of() returns null for blocks near the start of a prompt.
  struct Anchor {
    uint32_t id = kNone;
    const List* list = nullptr;
  };
  Anchor* anchor_of(Stamp stamp);
  Stamp order(Stamp stamp) const;  // Returns the sort key for a last-access time.
  uint32_t place_before(const List& list, Stamp order) const;
  void count(uint32_t id, SizeClass size_class, int change);
  bool came_back(uint64_t name);

  PolicyRule& rule_;
  const unsigned num_lists_;
  std::vector<Node> nodes_;            // The index is the block's id.
  std::vector<uint8_t> list_numbers_;  // Maps a block's id to the list that it is on.
  std::vector<List> lists_;
  // Caches an insert position for each batch number. A hash collision overwrites the older one.
  std::vector<Anchor> anchors_;
  size_t size_ = 0;
  // 2q's ghost list maps the hash of each block evicted without reuse to its eviction number. It
  // remembers as many blocks as the cache holds.
  std::unordered_map<uint64_t, int64_t> gone_;
  std::deque<std::pair<int64_t, uint64_t>> gone_in_order_;
};

}  // namespace kvstore
