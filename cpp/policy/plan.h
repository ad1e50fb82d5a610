// Plan decides in advance which blocks to keep and which to evict, across all tiers and nodes. It
// is part of the adaptive eviction policy. It runs on the leading master, on a standalone node, and
// in the simulator.
//
// Plan steers eviction by sending hints to the nodes. When a client looks up a prompt, Plan marks
// the prompt's blocks as *retain*. When the cache fills up, Plan marks some blocks as
// *evict first*. Nodes follow the hints only while that beats LRU (policy_selector.h).
//
// Plan measures the cache's capacity in blocks: those stored, plus those that still fit. It needs
// no knowledge of block sizes, ranks or replicas.
//
// Plan marks blocks for eviction shortly before the nodes need the space.
//
// A tenant at its quota may evict only its own blocks. Its evictions are therefore planned
// separately, in a partition of the cache called a *share*.
//
// A wrong eviction plan only lowers the hit rate. If a call throws bad_alloc, the Plan object is
// left inconsistent and must be replaced.
// Threads: one at a time. The class reads no clock; callers pass the time.
#pragma once

#include "policy/adaptive.h"
#include "policy/lru_shadow.h"
#include "policy/policy_selector.h"
#include "values/causes.h"
#include "values/chain.h"

namespace kvstore {

class Plan {
 public:
  // Plan reaches the real cache through this interface. One key stands for all TP ranks' shards of
  // a block. The block counts as stored only if every shard is present.
  class Store {
   public:
    virtual ~Store() = default;
    virtual bool holds(const BlockKey& key) = 0;
    // Sends an eviction hint to the nodes that hold these blocks. Returns, for each key, whether
    // the block is stored.
    virtual std::vector<bool> classify(std::span<const BlockKey> keys, bool retain) = 0;
  };
  using Tenant = AdaptivePolicy::Share;  // Zero means no tenant.
  Plan(Store& store, uint64_t seed) : store_(store), seed_(seed) {}

  // Records that an engine looked up a prompt. The engine already has the first `skip` blocks. Set
  // `needs_tail` if a cached prompt is useless without its last blocks, as with sliding-window
  // attention.
  void matched(std::span<const BlockKey> chain, size_t skip, Tenant tenant, Nanos time,
               bool needs_tail = false);
  // Records that a put appended blocks to a prompt. keys[0] is the block just before the new ones.
  // The call is ignored if that block is unknown.
  void extended(std::span<const BlockKey> keys);
  // Records that a node has stored or dropped a shard of a block. Returns whether the block should
  // be kept, or nullopt if the block is unknown.
  std::optional<bool> moved(const BlockKey& key, bool arrived);
  void set_at_quota(std::set<Tenant> tenants) { at_quota_ = std::move(tenants); }
  bool is_at_quota(Tenant tenant) const { return at_quota_.contains(tenant); }

  struct Room {
    uint64_t free_blocks = 0;  // `free_blocks` is the number of blocks that still fit.
    double ssd_share = 0;      // `ssd_share` is the SSD's fraction of the total capacity.
  };
  void set_room(const Room& room) { room_ = room; }
  // Chooses one block, tells the nodes to evict it first, and returns its key. Returns nullopt if
  // enough blocks are already chosen, or if none can be evicted.
  std::optional<BlockKey> evict_one();
  // Blocks can vanish without notice, for example when a node dies. Each call checks another batch
  // of blocks to see whether they are still stored.
  void scrub();

  bool is_active() const { return selector_.is_active() && policy_.size() > 0; }
  double gain() const { return selector_.gain(); }
  Nanos horizon() const;  // LRU would have evicted any block last accessed before this time.
  Nanos oldest_use() const;
  std::string audit() const;

  // Returns whether the key names one TP rank's shard of a block. Such a key ends in a valid rank
  // and world size, whereas a user-made key can end in any bytes.
  static bool is_shard(const BlockKey& key) {
    constexpr uint16_t kShardsMax = 256;
    return rank_of(key) < world_size_of(key) && world_size_of(key) <= kShardsMax;
  }

 private:
  using BlockId = AdaptivePolicy::BlockId;
  using Link = AdaptivePolicy::Link;
  enum class State : uint8_t { kVacant, kAwaited, kHeld, kLost };
  // A Record tracks one block. It is freed after Plan has chosen to evict the block and the nodes
  // have dropped it.
  struct Record {
    BlockKey key;  // The key of rank 0 represents all shards of the block.
    Tenant tenant = 0;
    State state = State::kVacant;
    bool named = false;  // matched() sets this flag temporarily to detect duplicate keys.
  };
  struct Share {
    LruShadow lru;
    size_t num_held = 0;
    // `shortfall` is an extra fraction of the cache to mark for eviction. It grows whenever the
    // nodes run out of marked blocks.
    double shortfall = 0;
  };
  static BlockKey first_shard(const BlockKey& key) {
    return is_shard(key) ? with_rank(key, 0) : key;
  }
  uint64_t name_of(const BlockKey& key) const { return mix(hash_key(first_shard(key), seed_)); }
  Link link_of(const BlockKey& key);
  AdaptivePolicy::Share share_of(Tenant tenant) const { return is_at_quota(tenant) ? tenant : 0; }
  AdaptivePolicy::Share largest_share() const;
  size_t capacity_of(const Share& share) const { return share.num_held + room_.free_blocks; }
  bool wants_too_many(AdaptivePolicy::Share number);
  void note_loss(AdaptivePolicy::Share number, bool retain);
  bool is_repeat(const BlockKey& end, Nanos time);
  void count_hits(std::span<const Link> links, size_t skip, Tenant tenant, bool needs_tail);
  void classify(std::span<const BlockId> ids, bool retain);
  void set_state(BlockId id, State state);
  void forget_if_needless(BlockId id);

  Store& store_;
  const uint64_t seed_;
  AdaptivePolicy policy_;
  PolicySelector selector_;
  Room room_;
  std::unordered_map<uint64_t, BlockId> ids_;  // Maps a key's hash to its BlockId.
  std::deque<Record> records_;                 // This deque is indexed by BlockId.
  std::vector<BlockId> vacant_;
  // These blocks were chosen for eviction before they were even stored. They may never arrive, so
  // the oldest entries are dropped when the queue is full.
  std::deque<std::pair<BlockId, Ticks>> awaited_victims_;
  std::map<AdaptivePolicy::Share, Share> shares_{{0, {}}};
  std::set<Tenant> at_quota_;
  // evict_one() resumes its search at `last_share_`, the cache partition that it tried last.
  AdaptivePolicy::Share last_share_ = 0;
  // `ends_` is a small hash table for detecting repeated lookups of a prompt. It maps the hash of
  // the prompt's last block to the time of the lookup. A collision overwrites the older entry.
  std::vector<std::pair<uint64_t, Nanos>> ends_ = decltype(ends_)(1024);
  Ticks now_ = 0;
  size_t scrubbed_ = 0;
};

}  // namespace kvstore
