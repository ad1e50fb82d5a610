// Plan is the adaptive policy's eviction plan: it decides which blocks a store should retain,
// across all tiers and nodes. The leading master, a standalone node and the simulator all run this
// class.
//
//   1. A client looks up a prompt. Its blocks are marked *retain*, even if not stored yet.
//   2. When the retained blocks no longer fit, AdaptivePolicy marks a victim *evict first*.
//   3. Nodes follow these hints only while the plan is *active*, that is, while it gets more hits
//      than LRU (policy_selector.h).
//
// The plan estimates the cache's capacity by counting its stored blocks, so it need not know about
// block sizes, ranks or replicas. It retains slightly fewer blocks than fit, so that victims are
// ready in advance.
//
// A tenant at its quota may evict only its own blocks, so it gets a separate partition of the
// eviction plan, called a *share*.
//
// The plan is soft state: an error in it costs only hits. After a call throws bad_alloc the plan is
// inconsistent, and its owner must create a new one.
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
  // Store is the plan's interface to the cache. One key stands for all tensor-parallel shards of a
  // block, and the block counts as stored only if all of them are present.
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

  // Records a prefix match by an engine that already has the first `skip` blocks. `needs_tail`
  // means that a partial prefix gives no hit, as with sliding-window attention.
  void matched(std::span<const BlockKey> chain, size_t skip, Tenant tenant, Nanos time,
               bool needs_tail = false);
  // Records a put that appends blocks after keys[0]. Does nothing if the plan does not know
  // keys[0].
  void extended(std::span<const BlockKey> keys);
  // Records that one rank's shard of a block was added to or dropped from DRAM or SSD. Returns true
  // if the block should be retained, false if it should be evicted first, and nullopt if the plan
  // does not track the block.
  std::optional<bool> moved(const BlockKey& key, bool arrived);
  void set_at_quota(std::set<Tenant> tenants) { at_quota_ = std::move(tenants); }
  bool is_at_quota(Tenant tenant) const { return at_quota_.contains(tenant); }

  struct Room {
    uint64_t free_blocks = 0;  // The store can take this many more blocks before it must evict.
    double ssd_share = 0;      // This fraction of the store's capacity is on SSD.
  };
  void set_room(const Room& room) { room_ = room; }
  // Chooses one victim and marks it evict-first, if the plan retains more blocks than fit.
  std::optional<BlockKey> evict_one();
  // Checks, for the next batch of tracked blocks, whether they are still stored. This finds the
  // blocks that were lost without notice, as when a node dies.
  void scrub();

  bool is_active() const { return selector_.is_active() && policy_.size() > 0; }
  double gain() const { return selector_.gain(); }
  Nanos horizon() const;  // LRU would have evicted any block last accessed before this time.
  Nanos oldest_use() const;
  std::string audit() const;

  // Returns whether the key ends in a valid rank and world size. A user-made key may not.
  static bool is_shard(const BlockKey& key) {
    constexpr uint16_t kShardsMax = 256;
    return rank_of(key) < world_size_of(key) && world_size_of(key) <= kShardsMax;
  }

 private:
  using BlockId = AdaptivePolicy::BlockId;
  using Link = AdaptivePolicy::Link;
  enum class State : uint8_t { kVacant, kAwaited, kHeld, kLost };
  // The plan keeps a Record for each block that it wants retained, that is still stored, or that a
  // client is expected to put.
  struct Record {
    BlockKey key;  // The key of rank 0 represents all shards of the block.
    Tenant tenant = 0;
    State state = State::kVacant;
    bool named = false;  // matched() sets this flag temporarily to detect duplicate keys.
  };
  struct Share {
    LruShadow lru;
    size_t num_held = 0;
    // Holds the extra fraction of blocks to mark evict-first in advance. It grows whenever the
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
  std::deque<Record> records_;                 // The index is the BlockId.
  std::vector<BlockId> vacant_;
  // Lists the blocks that were chosen for eviction before they were stored, oldest first. Each
  // entry includes the block's access time, so that outdated entries can be detected.
  std::deque<std::pair<BlockId, Ticks>> awaited_victims_;
  std::map<AdaptivePolicy::Share, Share> shares_{{0, {}}};
  std::set<Tenant> at_quota_;
  AdaptivePolicy::Share last_share_ = 0;  // The previous victim came from this partition.
  // Holds, for each recent prompt, the hash of its last block and the time of its lookup.
  // is_repeat() uses this as a hash table in which a collision overwrites the older entry.
  std::vector<std::pair<uint64_t, Nanos>> ends_ = decltype(ends_)(1024);
  Ticks now_ = 0;
  size_t scrubbed_ = 0;
};

}  // namespace kvstore
