#include "policy/adaptive.h"

#include <cmath>

namespace kvstore {
namespace {

constexpr size_t kGhostsPerBlock = 5, kGhostsMin = 32768;
// The policy learns a reuse rate for each group of similar prompts. A group with fewer than
// kPriorTurns prompts has too little data, so it relies mostly on the rates of related groups.
constexpr double kPriorTurns = 4;
// Reuse statistics decay with a half-life of at least this many prompts.
constexpr double kHalfLifeTurns = 2000;
constexpr size_t kTurnsPerTraining = 64, kEvictionsPerTraining = 1024;
// A prefix counts as shared once it has this many different continuations. A system prompt is a
// typical example. Shared prefixes get their own reuse statistics, so that they do not distort the
// statistics of conversations.
constexpr uint32_t kSharedChildren = 3;
constexpr ReuseModel::Class kSharedClass = ReuseModel::kClasses - 2;

}  // namespace

// This class reports to the ReuseModel how long each block was idle before an access. It merges
// consecutive identical reports into one call.
class AdaptivePolicy::Waits {
 public:
  Waits(ReuseModel& model, Ticks now) : model_(model), now_(now) {}
  void end(Wait wait, bool reused) {
    if (wait != wait_ || reused != reused_) flush();
    wait_ = wait;
    reused_ = reused;
    ++blocks_;
  }
  void flush() {
    if (blocks_ > 0)
      model_.end_wait(wait_.of, wait_.since, now_, std::exchange(blocks_, 0), reused_);
  }

 private:
  ReuseModel& model_;
  const Ticks now_;
  Wait wait_;
  bool reused_ = false;
  int64_t blocks_ = 0;
};

// Classifies a prompt by the time since the conversation's previous turn, and by its number of new
// blocks. Both are bucketed logarithmically, to suit any request rate and block size.
AdaptivePolicy::Class AdaptivePolicy::Turn::class_of() const {
  constexpr unsigned kSizes = ReuseModel::kGroupClasses, kPauses = 20;
  const bool follows = seen > 1 && seen + 1 >= added;
  const auto by_three =
      static_cast<unsigned>(std::log(static_cast<double>(pause + 1)) / std::log(3));
  const unsigned by_four = std::bit_width(std::max(1U, added) - 1) / 2;
  return static_cast<Class>((follows ? 1 + std::min(by_three, kPauses - 1) : 0) * kSizes +
                            std::min(by_four, kSizes - 1));
}

// ---- the trees and their leaves ----------------------------------------------------------------

void AdaptivePolicy::change(BlockId id, auto&& edit) {
  Block& block = blocks_[id];
  if (block.is_leaf()) shares_[block.share].leaves[block.of].erase({block.since, id});
  edit(block);
  if (block.is_leaf()) shares_[block.share].leaves[block.of].emplace(block.since, id);
}

void AdaptivePolicy::set_parent(BlockId id, BlockId parent) {
  const BlockId before = std::exchange(blocks_[id].parent, parent);
  if (before == parent) return;
  if (before != kNoBlock) change(before, [](Block& one) { --one.num_children; });
  if (parent != kNoBlock) change(parent, [](Block& one) { ++one.num_children; });
}

void AdaptivePolicy::keep(BlockId id, BlockId parent, Share share, Wait wait) {
  if (!blocks_[id].kept || blocks_[id].share != share) {
    if (blocks_[id].kept) {
      --shares_[blocks_[id].share].num_kept;
    } else {
      ++num_kept_;
    }
    ++shares_[share].num_kept;
  }
  set_parent(id, parent);
  change(id, [&](Block& one) {
    one.since = wait.since;
    one.of = wait.of;
    one.share = share;
    one.kept = true;
  });
}

void AdaptivePolicy::move(BlockId id, Share share) {
  Block& block = blocks_[id];
  if (block.kept) keep(id, block.parent, share, {block.of, block.since});
  block.share = share;
}

void AdaptivePolicy::evict(BlockId id, uint64_t name) {
  change(id, [](Block& one) { one.kept = false; });
  if (const Block& gone = blocks_[id]; gone.needs_tail)
    shares_[gone.share].rest = {gone.since, gone.parent};
  set_parent(id, kNoBlock);
  --num_kept_;
  --shares_[blocks_[id].share].num_kept;
  ++new_evictions_;
  add_ghost(name, {blocks_[id].of, blocks_[id].since});
}

void AdaptivePolicy::add_ghost(uint64_t name, Wait wait) {
  const auto forget = [&](Wait old) { model_.end_wait(old.of, old.since, now_, 1, false); };
  const size_t wanted = std::max(kGhostsMin, kGhostsPerBlock * num_kept_);
  if (2 * ghosts_.capacity() <= wanted) ghosts_.reset(wanted, now_, forget);
  if (const auto old = ghosts_.add(name, wait, now_)) forget(*old);
}

// ---- prompts -----------------------------------------------------------------------------------

// A long prompt may arrive in several calls, for example blocks 0-9 and then blocks 0-19. The
// repeated blocks do not count as reused.
void AdaptivePolicy::use(std::span<Link> chain, size_t skip, Share share, Ticks now,
                         bool needs_tail) {
  now_ = now;
  const bool goes_on = skip > 0 && turn_at(chain[skip - 1].name).last_name == chain[skip - 1].name;
  Turn turn = goes_on ? std::exchange(turn_at(chain[skip - 1].name), {}) : Turn{};
  Waits waits(model_, now);
  size_t added = 0;
  for (size_t depth = 0; depth < chain.size(); ++depth) {
    Link& link = chain[depth];
    if (link.id >= blocks_.size()) blocks_.resize(link.id + 1);
    Block& block = blocks_[link.id];
    block.needs_tail = needs_tail;
    link.was_kept = block.kept;
    added += block.kept ? 0 : 1;
    const auto wait = block.kept ? Wait{block.of, block.since} : ghosts_.take(link.name, now);
    const bool counts = depth >= skip || !goes_on;
    if (counts) ++(wait || depth < skip ? turn.seen : turn.added);
    if (!wait) continue;
    link.since = wait->since;
    waits.end(*wait, counts);
    if (counts) turn.pause = now - wait->since;
  }
  waits.flush();
  turn.last_name = chain.back().name;
  turn_at(turn.last_name) = turn;
  begin_waits(chain, share, turn);
  const size_t covered = std::clamp<size_t>(Grace::prefix_max(num_kept_ - added), 1, chain.size());
  protect(chain[covered - 1].id, added);
  new_blocks_ += goes_on ? chain.size() - skip : chain.size();
  if (!goes_on && ++new_turns_ >= kTurnsPerTraining) train();
}

// Adds the prompt's blocks to the prefix tree, and starts measuring the time until their next
// access.
void AdaptivePolicy::begin_waits(std::span<const Link> chain, Share share, const Turn& turn) {
  // Link each block to its parent, starting at the end of the prompt. Going forwards would briefly
  // make each block a leaf, and needlessly queue it for eviction.
  for (size_t depth = chain.size(); depth-- > 0;)
    set_parent(chain[depth].id, depth == 0 ? kNoBlock : chain[depth - 1].id);
  size_t num_shared = chain.size();
  while (num_shared > 0 && blocks_[chain[num_shared - 1].id].num_children < kSharedChildren)
    --num_shared;
  const Class own = turn.class_of();
  if (num_shared > 0) model_.begin_wait(kSharedClass, now_, static_cast<int64_t>(num_shared));
  model_.begin_wait(own, now_, static_cast<int64_t>(chain.size() - num_shared));
  for (size_t depth = 0; depth < chain.size(); ++depth) {
    const BlockId id = chain[depth].id;
    keep(id, blocks_[id].parent, share, {depth < num_shared ? kSharedClass : own, now_});
  }
}

Ticks AdaptivePolicy::extend(BlockId parent, const Link& link) {
  if (link.id >= blocks_.size()) blocks_.resize(link.id + 1);
  const Block parent_block = blocks_[parent];
  blocks_[link.id].needs_tail = parent_block.needs_tail;
  if (const auto wait = ghosts_.take(link.name, now_))
    model_.end_wait(wait->of, wait->since, now_, 1, true);
  model_.join_wait(parent_block.of, parent_block.since, now_);
  keep(link.id, parent_block.kept ? parent : kNoBlock, parent_block.share,
       {parent_block.of, parent_block.since});
  if (parent_block.kept) {
    protect(link.id, 1);
  } else {
    evict(link.id, link.name);
  }
  return parent_block.since;
}

void AdaptivePolicy::train() {
  const auto turns = static_cast<double>(new_turns_);
  mean_prompt_blocks_ +=
      (static_cast<double>(new_blocks_) - turns * mean_prompt_blocks_) / (turns + 256);
  const double half_life =
      std::max(kHalfLifeTurns, static_cast<double>(num_kept_) / mean_prompt_blocks_);
  model_.train(now_, kPriorTurns * mean_prompt_blocks_, std::exp2(-turns / half_life),
               (now_ - horizon_) / 2);
  new_turns_ = new_blocks_ = new_evictions_ = 0;
}

// ---- grace periods ------------------------------------------------------------------------------

// Protects the block from eviction for a short grace period. The earlier blocks of its prompt are
// then safe too, because only leaves of the prefix tree are evicted.
void AdaptivePolicy::protect(BlockId id, size_t added) {
  change(id, [](Block& one) { one.in_grace = true; });
  if (std::exchange(protected_[id], grace_.next()) != grace_.next()) grace_.hold(grace_.next(), id);
  grace_.resize(num_kept_);
  grace_.commit(added, now_ << kTickBits, [this](BlockId one, uint64_t put) { release(one, put); });
}

void AdaptivePolicy::release(BlockId id, uint64_t put) {
  const auto at = protected_.find(id);
  if (at == protected_.end() || at->second != put) return;
  protected_.erase(at);
  change(id, [](Block& one) { one.in_grace = false; });
}

// ---- victim selection ---------------------------------------------------------------------------

// Returns the next block to evict. New blocks are normally protected from eviction. If nothing else
// can be evicted, they lose that protection, oldest first.
std::optional<AdaptivePolicy::BlockId> AdaptivePolicy::victim(Share share) {
  if (!std::exchange(evicting_, true) || new_evictions_ > kEvictionsPerTraining) train();
  if (const auto [since, id] = shares_[share].rest; id != kNoBlock && blocks_[id].is_leaf() &&
                                                    blocks_[id].since == since &&
                                                    blocks_[id].share == share)
    return id;
  while (true) {
    const auto found = worst_leaf(share);
    if (found || size(share) == 0 || !grace_.oldest()) return found;
    grace_.end_oldest([this](BlockId id, uint64_t put) { release(id, put); });
  }
}

std::optional<AdaptivePolicy::BlockId> AdaptivePolicy::worst_leaf(Share share) {
  std::optional<std::pair<float, Leaves::value_type>> worst;
  for (const auto& [of, leaves] : shares_[share].leaves) {
    if (leaves.empty()) continue;
    for (const auto& leaf : {*leaves.begin(), *leaves.rbegin()}) {
      const std::pair rank(model_.density(of, now_ - leaf.first), leaf);
      if (!worst || rank < *worst) worst = rank;
    }
  }
  return worst ? std::optional(worst->second.second) : std::nullopt;
}

Ticks AdaptivePolicy::oldest_use() const {
  Ticks oldest = now_;
  for (const auto& [share, own] : shares_) {
    for (const auto& [of, leaves] : own.leaves)
      oldest = leaves.empty() ? oldest : std::min(oldest, leaves.begin()->first);
  }
  return oldest;
}

std::string AdaptivePolicy::audit() const {
  size_t kept = 0, leaves = 0, in_shares = 0;
  int64_t children = 0;
  for (const Block& one : blocks_) {
    kept += one.kept ? 1 : 0;
    leaves += one.is_leaf() ? 1 : 0;
    children += int64_t{one.num_children} - (one.parent == kNoBlock ? 0 : 1);
    if (one.parent != kNoBlock && !(one.kept && blocks_[one.parent].kept))
      return "the adaptive policy has evicted a parent";
  }
  for (const auto& [share, own] : shares_) {
    in_shares += own.num_kept;
    for (const auto& [of, queue] : own.leaves) leaves -= queue.size();
  }
  if (kept != num_kept_ || kept != in_shares) return "the adaptive policy miscounts its blocks";
  if (children != 0) return "the adaptive policy miscounts children";
  return leaves == 0 ? "" : "a leaf is missing from the adaptive policy's queues";
}

}  // namespace kvstore
