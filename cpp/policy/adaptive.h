// AdaptivePolicy chooses which blocks to evict, on behalf of the Plan class (plan.h). It learns
// from past prompts how likely each block is to be reused (reuse_model.h). It then evicts the block
// with the fewest expected hits per second.
//
// The blocks form prefix trees, and only leaf blocks can be evicted. Leaves from similar prompts
// form a group. To find a victim quickly, the policy looks only at the oldest and the newest leaf
// of each group.
//
// With sliding-window attention or recurrent state, a prompt is useless without its last blocks.
// Once those are evicted, the rest of that prompt is evicted next.
//
// A *turn* is one prompt of a conversation. Turns are classified by the pause before them and by
// their number of new blocks. A block takes the class of the last turn that used it.
//
// Evicted blocks are remembered (ghosts.h), so that later requests for them still count as reuse.
// Threads: one at a time. The class reads no clock.
#pragma once

#include <map>
#include <set>
#include <span>
#include <unordered_map>

#include "policy/ghosts.h"
#include "policy/grace.h"

namespace kvstore {

class AdaptivePolicy {
 public:
  using BlockId = uint32_t;  // The caller numbers the blocks from zero.
  // A Share identifies a partition of the cache. Victims are chosen within one partition.
  using Share = uint16_t;
  static constexpr BlockId kNoBlock = UINT32_MAX;
  struct Link {
    BlockId id = kNoBlock;
    uint64_t name = 0;  // The name is a hash of the block's key.
    // use() sets `was_kept` if the policy was already keeping the block before this access.
    bool was_kept = false;
    // use() sets `since` to the block's previous access time, if known.
    std::optional<Ticks> since{};
  };

  // Records an access to a prompt's blocks. A long prompt may take several calls; `skip` is the
  // number of blocks that the earlier calls covered.
  // REQUIRES: `now` is later than in the previous call, and no block appears twice in `chain`.
  void use(std::span<Link> chain, size_t skip, Share share, Ticks now, bool needs_tail);
  // Appends a block to a prompt whose last block is `parent`. Returns the parent's access time. If
  // the parent was evicted, the new block is evicted at once.
  // REQUIRES: the policy has seen `parent` before, and is not yet keeping the new block.
  Ticks extend(BlockId parent, const Link& link);
  void move(BlockId id, Share share);

  std::optional<BlockId> victim(Share share);
  void evict(BlockId id, uint64_t name);  // REQUIRES: the block is a leaf of the prefix tree.

  bool keeps(BlockId id) const { return id < blocks_.size() && blocks_[id].kept; }
  Share share_of(BlockId id) const { return blocks_[id].share; }
  Ticks last_use(BlockId id) const { return blocks_[id].since; }
  size_t size() const { return num_kept_; }
  size_t size(Share share) { return shares_[share].num_kept; }
  // `horizon` is the last-access time of the oldest block that an LRU cache would hold.
  void set_horizon(Ticks horizon) { horizon_ = horizon; }
  Ticks oldest_use() const;  // Returns the earliest last-access time of any leaf block.
  std::string audit() const;

 private:
  using Class = ReuseModel::Class;
  struct Block {  // The fields `since` and `of` stay valid after the block is evicted.
    Ticks since = 0;
    BlockId parent = kNoBlock;
    uint32_t num_children = 0;
    Share share = 0;
    Class of = 0;
    bool kept = false, in_grace = false, needs_tail = false;
    bool is_leaf() const { return kept && !in_grace && num_children == 0; }
  };
  using Leaves = std::set<std::pair<Ticks, BlockId>>;
  struct ShareState {
    // `leaves` groups the evictable blocks by the kind of prompt that last used them. A group may
    // be empty.
    std::map<Class, Leaves> leaves;
    size_t num_kept = 0;
    // With sliding-window attention, a prompt is useless once its last block is evicted. `rest`
    // points to what remains of that prompt, so that it is evicted next.
    Leaves::value_type rest{0, kNoBlock};
  };
  struct Turn {
    uint64_t last_name = 0;
    Ticks pause = 0;  // `pause` is the time since the conversation's previous prompt.
    uint32_t seen = 0, added = 0;
    Class class_of() const;
  };
  class Waits;

  void change(BlockId id, auto&& edit);
  void keep(BlockId id, BlockId parent, Share share, Wait wait);
  void set_parent(BlockId id, BlockId parent);
  Turn& turn_at(uint64_t name) { return turns_[(name >> 20) % turns_.size()]; }
  void add_ghost(uint64_t name, Wait wait);
  void begin_waits(std::span<const Link> chain, Share share, const Turn& turn);
  void protect(BlockId id, size_t added);
  void release(BlockId id, uint64_t put);
  void train();
  std::optional<BlockId> worst_leaf(Share share);

  std::vector<Block> blocks_;  // This vector is indexed by BlockId.
  std::map<Share, ShareState> shares_;
  // Recent prompts are indexed by the hash of their last block.
  std::vector<Turn> turns_ = std::vector<Turn>(4096);
  Grace grace_{0};
  // `protected_` lists the blocks that are briefly protected from eviction (grace.h). Each block
  // maps to the sequence number of its latest grace period.
  std::unordered_map<BlockId, uint64_t> protected_;
  Ghosts ghosts_;
  ReuseModel model_;
  Ticks now_ = 0, horizon_ = 0;
  bool evicting_ = false;
  size_t num_kept_ = 0;
  double mean_prompt_blocks_ = 1;  // Tracks the mean prompt length, in blocks.
  size_t new_turns_ = 0, new_blocks_ = 0, new_evictions_ = 0;  // train() resets these counters.
};

}  // namespace kvstore
