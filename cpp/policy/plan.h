// The policy "adaptive": which blocks a store should keep, in all its tiers and on all its nodes.
// A leading master, a single node and a simulation run this same class.
//
//   a match names a chain → its blocks are *wanted*, also those that are not put yet
//   more are wanted than the store holds → adaptive.h names a victim, which is *unwanted*
//
// The store hears both verdicts, and follows them only while the plan is *in force*, which it is
// while it measures more hits than LRU (policy_selector.h). Otherwise it runs beside LRU as a simulation. Its
// size is the number of its blocks that the store really holds, less some victims that are named
// ahead. So block sizes, ranks, replicas and blocks that no match names all count without being
// known here. A tenant at its quota replaces its own blocks, and so has a *share* of its own.
//
// The plan is soft state and may be wrong, which costs only hits. A call that has thrown bad_alloc
// is half done, so its owner then begins a new plan.
// Threads: one at a time. It reads no clock: times are arguments.
#pragma once

#include "policy/adaptive.h"
#include "policy/lru_shadow.h"
#include "policy/policy_selector.h"
#include "values/causes.h"
#include "values/chain.h"

namespace kvstore {

class Plan {
 public:
  // Whom it plans for. A key stands for all shards of its block, which is held if they all are.
  class Store {
   public:
    virtual ~Store() = default;
    virtual bool holds(const BlockKey& key) = 0;
    // Gives the verdict to the holders, and returns which blocks are held.
    virtual std::vector<bool> classify(std::span<const BlockKey> keys, bool retain) = 0;
  };
  using Tenant = AdaptivePolicy::Share;  // Zero stands for none.
  Plan(Store& store, uint64_t seed) : store_(store), seed_(seed) {}

  // The caller has the chain's first `skip` blocks, and asks for the rest. `needs_tail`: a part of
  // the chain gives no hit.
  void matched(std::span<const BlockKey> chain, size_t skip, Tenant tenant, Nanos time,
               bool needs_tail = false);
  // A put adds blocks behind the first of these keys. They count only if a match has named that.
  void extended(std::span<const BlockKey> keys);
  // A shard has come into a tier, or left one. Returns the verdict for its block, if there is one.
  std::optional<bool> moved(const BlockKey& key, bool arrived);
  void set_at_quota(std::set<Tenant> tenants) { at_quota_ = std::move(tenants); }
  bool is_at_quota(Tenant tenant) const { return at_quota_.contains(tenant); }

  struct Room {
    uint64_t free_blocks = 0;  // that the store takes before it evicts
    double ssd_share = 0;      // of its capacity
  };
  void set_room(const Room& room) { room_ = room; }
  std::optional<BlockKey> evict_one();  // Names a victim if too many blocks are wanted.
  void scrub();  // Asks for some blocks again, since a dead node does not report what it has lost.

  bool is_active() const { return selector_.is_active() && policy_.size() > 0; }
  double gain() const { return selector_.gain(); }
  Nanos horizon() const;  // LRU would have evicted what was last used before this time.
  Nanos oldest_use() const;
  std::string audit() const;

  static bool is_shard(const BlockKey& key) {  // A key that a program has made may stand alone.
    constexpr uint16_t kShardsMax = 256;
    return rank_of(key) < world_size_of(key) && world_size_of(key) <= kShardsMax;
  }

 private:
  using BlockId = AdaptivePolicy::BlockId;
  using Link = AdaptivePolicy::Link;
  enum class State : uint8_t { kVacant, kAwaited, kHeld, kLost };
  // A block has one while it is wanted, held or awaited.
  struct Record {
    BlockKey key;  // of its first shard
    Tenant tenant = 0;
    State state = State::kVacant;
    bool named = false;  // by the running call
  };
  struct Share {
    LruShadow lru;
    size_t num_held = 0;
    double shortfall = 0;  // the part of those that is named ahead for the wanted ones it has lost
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
  std::unordered_map<uint64_t, BlockId> ids_;  // by name
  std::deque<Record> records_;                 // by id
  std::vector<BlockId> vacant_;
  // The oldest first. With another last use, the block was named again or its id was reused.
  std::deque<std::pair<BlockId, Ticks>> awaited_victims_;
  std::map<AdaptivePolicy::Share, Share> shares_{{0, {}}};
  std::set<Tenant> at_quota_;
  AdaptivePolicy::Share last_share_ = 0;  // of a victim
  // The last blocks of recent prompts, and their times. A later name overwrites one.
  std::vector<std::pair<uint64_t, Nanos>> ends_ = decltype(ends_)(1024);
  Ticks now_ = 0;
  size_t scrubbed_ = 0;
};

}  // namespace kvstore
