// A Policy orders block ids for eviction. It only proposes victims; node/evictor.h evicts them.
//
// A Stamp is a last-access time. Its high bits hold the request's time, and its low bits break ties
// by position in the prompt. Later blocks get lower stamps, so that a prompt is evicted from its
// end.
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
// The length_aware policy evicts the ends of long prompts sooner. It adds a penalty to each block's
// age: the block's index in the prompt times this many requests.
inline constexpr uint64_t kBatchesPerBlock = 100;
// This is the length_aware policy's age penalty per block in a cluster, in microseconds.
inline constexpr uint64_t kClockedBatchesPerBlock = 100'000;
// The access clock starts at this value, so that the length_aware policy can subtract from any
// access time without underflow.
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
  // For the 2q policy, these counters track the size of its two lists, and how many blocks were
  // evicted without ever being reused.
  std::atomic<int64_t> held_[kNumClasses + 1][2] = {};
  std::atomic<int64_t> all_held_{0};
  std::atomic<int64_t> gone_{0};
  // The 2q policy keeps a bounded history of evictions. Those with a sequence number up to this
  // value have left the history.
  std::atomic<int64_t> forgotten_{0};
};

// Each stripe of the block table has one Policy, guarded by that stripe's lock.
class Policy {
 public:
  explicit Policy(PolicyRule& rule)
      : rule_(rule), num_lists_(rule.num_lists()), lists_((kNumClasses + 1) * num_lists_) {}

  // Adds a block. `name` is the key's hash, which lets the 2q policy recognise a recently evicted
  // block. Set the `returns` flag if the block is known to be reused, as after a read from the SSD.
  void insert(uint32_t id, SizeClass size_class, Stamp stamp, uint64_t name, bool returns);
  // Updates a block's last-access time. The `used` flag says whether the access counts as a cache
  // hit.
  void touch(uint32_t id, SizeClass size_class, Stamp stamp, bool used);
  void erase(uint32_t id, SizeClass size_class);
  // Reinserts a block that erase() took off its list.
  void put_back(uint32_t id, SizeClass size_class, Stamp stamp, bool used);
  // Assigns a block to another list. Call this only between erase() and put_back().
  void set_list(uint32_t id, unsigned list) { list_numbers_[id] = static_cast<uint8_t>(list); }
  unsigned list_number(uint32_t id) const { return list_numbers_[id]; }
  // Call this after erase() if the block was evicted, so that the 2q policy recognises the block if
  // it is put again.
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
    // Holds the most recently inserted block. The next insert starts searching there, because a
    // prompt's blocks sort next to each other.
    uint32_t hint = kNone;
  };
  List& list_of(uint32_t id, SizeClass size_class) {
    return lists_[size_class * num_lists_ + list_numbers_[id]];
  }
  // Returns whether this access moves the block up to the next list.
  bool rises(uint32_t id, bool used) const {
    return used && list_numbers_[id] + 1U < num_lists_ && !rule_.planned;
  }
  // An Anchor remembers where a long prompt's previous block was inserted into the LRU list.
  // Appended blocks inherit the prompt's old access time (node/registered_prefixes.h), so finding
  // their position would otherwise take a slow search.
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
  // This hash table maps an access time to the position where a block with that time was last
  // inserted. A collision overwrites the older entry.
  std::vector<Anchor> anchors_;
  size_t size_ = 0;
  // This is the 2q policy's ghost list of blocks that were evicted without being reused. It maps
  // each key hash to the eviction's sequence number.
  std::unordered_map<uint64_t, int64_t> gone_;
  std::deque<std::pair<int64_t, uint64_t>> gone_in_order_;
};

}  // namespace kvstore
