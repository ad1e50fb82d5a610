// The policy "adaptive": eviction by learned hit density.
//
// Puts name whole chains, so the held blocks form trees, and only a leaf is a victim: tails go before
// heads. The victim is the leaf that promises the fewest hits (reuse_model.h), which may be that of
// a new prompt whose grace has ended (grace.h). Of each class only the oldest and the newest leaf
// are compared.
//
// A request reaches a node as several calls: a match, a get, and puts that each extend the one
// before. Together they are a *turn*. A block's class is that of its last turn: the pause before it,
// and the number of blocks that it added. Evicted blocks go on teaching the model as ghosts.
//
// A block that no chain has named is *loose*, and goes when LRU would have evicted it.
// Threads: one at a time. It reads no clock: times are batches that count microseconds.
#pragma once

#include <bitset>
#include <map>
#include <set>
#include <span>
#include <unordered_map>

#include "memory/pool.h"
#include "policy/ghosts.h"
#include "policy/grace.h"

namespace kvstore {

// A block as a call names it.
struct ChainLink {
  uint64_t name = 0;          // a hash of its key and namespace
  EntryRef entry = kNoEntry;  // if it is in DRAM
  bool demoted = false;       // It is in the lower tier.
};

// For a caller that numbers its blocks from zero, and has no stripes.
inline EntryRef dense_entry(uint32_t id) { return id % kStripes << kEntryBits | id / kStripes; }
inline uint32_t dense_id(EntryRef entry) {
  return (entry & kEntryMask) * kStripes + (entry >> kEntryBits);
}

class AdaptivePolicy {
 public:
  explicit AdaptivePolicy(uint64_t pool_size = 0) : grace_(pool_size) {}

  // ---- blocks
  void insert(EntryRef entry, SizeClass size_class, uint64_t batch);
  void erase(EntryRef entry, uint64_t name, bool evicted);
  void set_parked(EntryRef entry, bool parked);  // A parked block is busy, and so no victim.

  // ---- calls
  void matched(uint64_t last_name);  // It ends the turn that put this block.
  void touched(std::span<const ChainLink> blocks, uint64_t batch);
  // The blocks of a `handover` stay until a read that is none, for a minute at most.
  void read(std::span<const ChainLink> blocks, uint64_t batch, bool handover);
  // A chain that begins at a later depth keeps its ancestors, which are not used again.
  void put(std::span<const ChainLink> chain, size_t skip, uint64_t batch, bool handover,
           size_t first_depth = 0);
  bool turn_ends_in(uint64_t name) { return turn_at(name).last_name == name; }
  // Puts loose blocks behind those of their call's batch, from this place on.
  void place_loose(std::span<const ChainLink> blocks, size_t place);

  // ---- grace
  void protect(EntryRef entry);  // It and its ancestors share the grace of the next commit.
  void resize(uint64_t pool_size) { grace_.resize(pool_size); }
  void committed(uint64_t size, uint64_t batch);

  // ---- who goes
  struct Victim {
    EntryRef entry;
    Ticks since;
    uint16_t generation;
    bool orphan;
    bool operator==(const Victim&) const = default;
  };
  std::optional<Victim> victim(SizeClass size_class, std::span<const EntryRef> passed = {});
  bool unchanged(const Victim& victim);
  size_t size() const { return num_held_; }
  Ticks horizon() const { return horizon_; }  // It is zero until something has been learned.
  Ticks oldest_use() const;                   // of any leaf
  std::string audit();

 private:
  using Class = ReuseModel::Class;
  // Leaves are queued by their class, or else in one of these.
  enum Queue : uint8_t { kLoose = ReuseModel::kClasses, kOrphans, kHandovers, kQueues };
  struct Block {
    Ticks since : 48 = 0;
    uint16_t place = 0;  // of a loose block in the call that used it last
    EntryRef parent = kNoEntry;
    uint32_t num_children = 0;
    uint16_t generation = 0, parent_generation = 0;  // An entry is reused; its children stay.
    Class of = kLoose;
    SizeClass size_class = 0;
    bool held : 1 = false;
    bool parked : 1 = false;
    bool unseen : 1 = false;  // No call has named it yet, so it may still have a ghost.
    bool orphan : 1 =
        false;  // An ancestor was evicted while the chain was put: no match gets here.
    bool handover : 1 = false;  // It waits for its first read.
    bool visited : 1 = false;   // by the running call
    bool in_grace : 1 = false;
    bool is_leaf() const { return held && !parked && !in_grace && num_children == 0; }
  };
  struct Leaf {
    Leaf(const Block& leaf, EntryRef ref)
        : since(leaf.since), rank(UINT16_MAX - leaf.place), entry(ref) {}
    auto operator<=>(const Leaf&) const = default;
    Ticks since;
    uint16_t rank;  // As with LRU, the last block of a call goes first.
    EntryRef entry;
  };
  using Leaves = std::set<Leaf>;
  struct Size {
    std::array<Leaves, kQueues> queues;
    std::vector<Class> classes;  // whose queues may have leaves
    std::bitset<ReuseModel::kClasses> listed;
    int64_t num_in_grace = 0;
  };
  struct Turn {
    uint64_t last_name = 0;
    Ticks pause = 0;  // before it
    uint32_t seen = 0, added = 0;
    Class class_of() const;
  };
  struct Named {  // a block or ghost of the running call, and its new flags
    const ChainLink& link;
    Block* held;
    bool orphan, handover;
  };
  class Waits;

  Block& block(EntryRef entry);
  Block* held_block(EntryRef entry);
  Block* parent_of(const Block& child);
  static uint8_t queue_of(const Block& leaf);
  void enqueue(EntryRef entry);
  void dequeue(EntryRef entry);
  void change(EntryRef entry, auto&& edit);
  void set_parent(EntryRef entry, EntryRef parent);
  void use_loose(EntryRef entry, size_t place);
  Ticks advance(uint64_t batch);
  Turn& turn_at(uint64_t name) { return turns_[(name >> 20) % turns_.size()]; }
  std::optional<Wait> take_wait(const ChainLink& link, Block* held);
  void add_ghost(uint64_t name, Wait wait);
  void begin_waits(std::span<const Named> named, const Turn& turn);
  void end_call(bool begins_turn);
  void train();
  void release(EntryRef entry, uint64_t put);
  void set_in_grace(EntryRef entry, bool in_grace);
  std::optional<Victim> worst_leaf(SizeClass size_class, std::span<const EntryRef> passed);
  Victim as_victim(EntryRef entry);

  std::array<std::vector<Block>, kStripes> blocks_;  // by entry
  std::map<SizeClass, Size> sizes_;
  std::vector<Turn> turns_ = std::vector<Turn>(4096);  // by their last block
  Grace grace_;
  std::unordered_map<EntryRef, uint64_t> protected_;  // by which put
  Ghosts ghosts_;
  ReuseModel model_;
  Ticks now_ = 0;
  Ticks horizon_ = 0;  // LRU would have evicted what was last used before it.
  bool evicting_ = false;
  size_t num_held_ = 0, num_chained_ = 0;
  double turn_blocks_ = 1;  // The mean length of a turn.
  size_t new_turns_ = 0, new_calls_ = 0, new_blocks_ = 0, new_evictions_ = 0;  // since the training
};

}  // namespace kvstore
