// Which block goes first when room is needed. Mechanism stands in blocks.*; a policy only orders
// ids: values in, victims out.
//
// A stamp is (batch, depth): later batches are larger, and inside a batch the head of a chain is
// larger than its tail. Order is by stamp, not by the order of calls, so that a parent is never
// older than its child.
//
// A policy keeps blocks in lists, by how often they were used, each in the order of the last use.
// It says in which list a block stands, and from which one goes:
//   lru           one list.
//   2q            one for blocks that came and were not asked for again, one for those that were,
//                 or that came back soon after they had gone. Blocks go from the first while it
//                 holds more than half.
//   lfu           a list for each number of uses; the fewest go first.
//   length_aware  the same, but what stands late in a prompt counts as older. For studies: a put
//                 that must make room itself finds the blocks it has just used first.
//   adaptive      as lru, but on a node a block is moved between three lists by the verdicts of a
//                 plan (plan.h, eviction/planned_order.h).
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
inline constexpr uint64_t kBatchesPerBlock = 100;  // by which length_aware ages the next block
inline constexpr uint64_t kClockedBatchesPerBlock = 100'000;  // where a batch is a microsecond
inline constexpr uint64_t kFirstBatch = kBatchesPerBlock << kDepthBits;  // so that all can be aged

enum class PolicyKind : uint8_t { kLru, kTwoQueues, kLfu, kLengthAware, kAdaptive };
inline constexpr std::string_view kPolicies[] = {"lru", "2q", "lfu", "length_aware", "adaptive"};

// What all stripes of a table have in common. Any thread.
class PolicyRule {
 public:
  explicit PolicyRule(PolicyKind of, uint64_t aging = kBatchesPerBlock, bool has_plan = false)
      : kind(of), batches_per_block(aging), planned(has_plan) {}
  unsigned num_lists() const;
  // The list from which a block goes; if it has none, the next ones in turn.
  unsigned first(SizeClass size_class) const;

  const PolicyKind kind;
  const uint64_t batches_per_block;
  const bool planned;

 private:
  friend class Policy;
  // Of 2q: how many stand in either list, and how many have gone from the first.
  std::atomic<int64_t> held_[kNumClasses + 1][2] = {};
  std::atomic<int64_t> all_held_{0};
  std::atomic<int64_t> gone_{0};
  std::atomic<int64_t> forgotten_{0};  // of those: as many are remembered as blocks are held
};

// One for each stripe of the table, guarded by that stripe's lock.
class Policy {
 public:
  explicit Policy(PolicyRule& rule)
      : rule_(rule), num_lists_(rule.num_lists()), lists_((kNumClasses + 1) * num_lists_) {}

  // A block enters with its last use. `name` tells whether it comes back; `returns`: it does.
  void insert(uint32_t id, SizeClass size_class, Stamp stamp, uint64_t name, bool returns);
  // It is asked for, or (not `used`) only kept younger than its children.
  void touch(uint32_t id, SizeClass size_class, Stamp stamp, bool used);
  void erase(uint32_t id, SizeClass size_class);
  void put_back(uint32_t id, SizeClass size_class, Stamp stamp, bool used);  // after erase()
  void set_list(uint32_t id, unsigned list) {  // between erase() and put_back()
    list_numbers_[id] = static_cast<uint8_t>(list);
  }
  unsigned list_number(uint32_t id) const { return list_numbers_[id]; }
  void evicted(uint32_t id, uint64_t name);  // and erased: it may come back

  // The one to evict first of a list, and its stamp; kNoStamp if there is none.
  std::optional<uint32_t> victim(SizeClass size_class, unsigned list) const;
  Stamp oldest(SizeClass size_class, unsigned list) const;
  Stamp stamp_of(uint32_t id) const { return nodes_[id].stamp; }
  // Ids held in all classes; checked by the table's audit.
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
    uint32_t hint = kNone;  // last inserted: a chain's next block goes right behind it
  };
  List& list_of(uint32_t id, SizeClass size_class) {
    return lists_[size_class * num_lists_ + list_numbers_[id]];
  }
  bool rises(uint32_t id, bool used) const {  // to the next list
    return used && list_numbers_[id] + 1U < num_lists_ && !rule_.planned;
  }
  // A long chain's later blocks take its stamp (node/registered_prefixes.h). They go right behind the last
  // deep block of their batch, which this returns the place for; it is null for other stamps.
  struct Anchor {
    uint32_t id = kNone;
    const List* list = nullptr;
  };
  Anchor* anchor_of(Stamp stamp);
  Stamp order(Stamp stamp) const;  // by which a list is sorted
  uint32_t place_before(const List& list, Stamp order) const;
  void count(uint32_t id, SizeClass size_class, int change);
  bool came_back(uint64_t name);

  PolicyRule& rule_;
  const unsigned num_lists_;
  std::vector<Node> nodes_;            // by id
  std::vector<uint8_t> list_numbers_;  // by id
  std::vector<List> lists_;
  std::vector<Anchor> anchors_;  // A later batch overwrites an earlier one.
  size_t size_ = 0;
  // Of 2q: blocks that went after one use, by name, numbered as they went; as many as are held.
  std::unordered_map<uint64_t, int64_t> gone_;
  std::deque<std::pair<int64_t, uint64_t>> gone_in_order_;
};

}  // namespace kvstore
