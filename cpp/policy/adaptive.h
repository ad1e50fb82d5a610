// The order of the policy "adaptive": by learned hit density. plan.h feeds it, and acts on it.
//
// Prompts name whole chains, so its blocks form trees, and only a leaf is a victim: tails go before
// heads. The victim is the leaf that promises the fewest hits (reuse_model.h), which may be that of
// a new prompt whose grace has ended (grace.h). Of each class only the oldest and the newest leaf
// are compared. A model with windows or states has no hit without a prompt's tail, so the rest of
// such a prompt goes next.
//
// A *turn* is one prompt, which may be named in several pieces. A block's class is that of its last
// turn: the pause before it, and the number of blocks that it added. Evicted blocks go on teaching
// the model as ghosts.
// Threads: one at a time. It reads no clock.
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
  using Share = uint16_t;    // Victims are chosen among the blocks of one.
  static constexpr BlockId kNoBlock = UINT32_MAX;
  struct Link {
    BlockId id = kNoBlock;
    uint64_t name = 0;  // a hash of its key
    // What use() has found: whether it had the block, and the last use that it knew of.
    bool was_kept = false;
    std::optional<Ticks> since{};
  };

  // Takes in a prompt. One whose first `skip` blocks end a turn goes on with that turn.
  // REQUIRES: `now` is later than at the last use, and no block is named twice.
  void use(std::span<Link> chain, size_t skip, Share share, Ticks now, bool needs_tail);
  // Adds a block to its parent's turn, and returns the time of that. It is a victim at once if its
  // parent is one. REQUIRES: the parent was used before, and the block is not kept.
  Ticks extend(BlockId parent, const Link& link);
  void move(BlockId id, Share share);

  std::optional<BlockId> victim(Share share);
  void evict(BlockId id, uint64_t name);  // REQUIRES: it is a leaf.

  bool keeps(BlockId id) const { return id < blocks_.size() && blocks_[id].kept; }
  Share share_of(BlockId id) const { return blocks_[id].share; }
  Ticks last_use(BlockId id) const { return blocks_[id].since; }
  size_t size() const { return num_kept_; }
  size_t size(Share share) { return shares_[share].num_kept; }
  void set_horizon(Ticks horizon) { horizon_ = horizon; }  // LRU has nothing that is older.
  Ticks oldest_use() const;                                // of any leaf
  std::string audit() const;

 private:
  using Class = ReuseModel::Class;
  struct Block {  // It stays as it is when it is evicted.
    Ticks since = 0;
    BlockId parent = kNoBlock;
    uint32_t num_children = 0;
    Share share = 0;
    Class of = 0;
    bool kept = false, in_grace = false, needs_tail = false;
    bool is_leaf() const { return kept && !in_grace && num_children == 0; }
  };
  using Leaves = std::set<std::pair<Ticks, BlockId>>;
  struct OfShare {
    std::map<Class, Leaves> leaves;  // A class may have none.
    size_t num_kept = 0;
    Leaves::value_type rest{0, kNoBlock};  // the last victim's time, and its parent
  };
  struct Turn {
    uint64_t last_name = 0;
    Ticks pause = 0;  // before it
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

  std::vector<Block> blocks_;  // by id
  std::map<Share, OfShare> shares_;
  std::vector<Turn> turns_ = std::vector<Turn>(4096);  // by their last block
  Grace grace_{0};
  std::unordered_map<BlockId, uint64_t> protected_;  // by which put
  Ghosts ghosts_;
  ReuseModel model_;
  Ticks now_ = 0, horizon_ = 0;
  bool evicting_ = false;
  size_t num_kept_ = 0;
  double turn_blocks_ = 1;                                     // The mean length of a turn.
  size_t new_turns_ = 0, new_blocks_ = 0, new_evictions_ = 0;  // since the training
};

}  // namespace kvstore
