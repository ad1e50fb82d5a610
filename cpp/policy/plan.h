// The Plan class applies the adaptive eviction policy across all tiers and nodes. It decides in
// advance which blocks to keep and which to evict. It runs on the leading master, on a standalone
// node, and in the simulator.
//
// The Plan class sends two kinds of hint to the nodes:
//   - *retain*, for the blocks of a prompt that a client has just looked up.
//   - *evict first*, for blocks whose space will soon be needed.
// The nodes ignore the hints whenever plain LRU works better (policy_selector.h).
//
// The Plan class measures the cache's capacity as the number of stored blocks plus the number that
// still fit. It therefore need not know about block sizes or replicas.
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
    // Tells the nodes to keep these blocks if `retain` is true, and otherwise to evict them first.
    // Returns, for each key, whether the block is stored.
    virtual std::vector<bool> classify(std::span<const BlockKey> keys, bool retain) = 0;
  };
  using Tenant = AdaptivePolicy::Share;  // Zero means no tenant.
  Plan(Store& store, uint64_t seed) : store_(store), seed_(seed) {}

  // Records that an engine looked up a prompt. `skip` is the number of leading blocks that the
  // engine already has. Set `needs_tail` for a model that cannot reuse a prompt without its last
  // blocks, such as a sliding-window model.
  void matched(std::span<const BlockKey> chain, size_t skip, Tenant tenant, Nanos time,
               bool needs_tail = false);
  // Records that a put appended blocks to a prompt. keys[0] is the block just before the new ones.
  // The call is ignored if that block is unknown.
  void extended(std::span<const BlockKey> keys);
  // Call this when a node stores or drops one rank's shard of a block. Returns whether the policy
  // wants to keep the block, or nullopt if the block is unknown.
  std::optional<bool> moved(const BlockKey& key, bool arrived);
  void set_at_quota(std::set<Tenant> tenants) { at_quota_ = std::move(tenants); }
  bool is_at_quota(Tenant tenant) const { return at_quota_.contains(tenant); }

  struct Room {
    uint64_t free_blocks = 0;  // `free_blocks` is the number of blocks that still fit.
    double ssd_share = 0;      // `ssd_share` is the SSD's fraction of the total capacity.
  };
  void set_room(const Room& room) { room_ = room; }
  // Marks one more block for eviction, and returns its key. Returns nullopt if enough blocks are
  // already marked, or if none can be evicted.
  std::optional<BlockKey> evict_one();
  // Blocks can vanish without notice, for example when a node dies. Each call checks another batch
  // of blocks to see whether they are still stored.
  void scrub();

  bool is_active() const { return selector_.is_active() && policy_.size() > 0; }
  double gain() const { return selector_.gain(); }
  Nanos horizon() const;  // LRU would have evicted any block last accessed before this time.
  Nanos oldest_use() const;
  std::string audit() const;

  // Returns whether the key looks like the key of one TP rank's shard of a block. A shard's key
  // ends in a valid rank and world size.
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
    BlockKey key;  // A block has one key per TP rank. This field holds the key for rank 0.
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
  bool needs_victim(AdaptivePolicy::Share number);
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
  // The policy may choose to evict a block that has been looked up but not yet stored. This queue
  // holds such blocks. Its length is limited, because some of them are never stored.
  std::deque<std::pair<BlockId, Ticks>> awaited_victims_;
  std::map<AdaptivePolicy::Share, Share> shares_{{0, {}}};
  std::set<Tenant> at_quota_;
  // `last_share_` is the partition of the cache in which evict_one() last looked for a victim.
  AdaptivePolicy::Share last_share_ = 0;
  // `recent_lookups_` is a small hash table for detecting repeated lookups of a prompt. It maps the
  // hash of the prompt's last block to the time of the lookup. A collision overwrites the older
  // entry.
  std::vector<std::pair<uint64_t, Nanos>> recent_lookups_ = decltype(recent_lookups_)(1024);
  Ticks now_ = 0;
  size_t scrubbed_ = 0;
};

}  // namespace kvstore
