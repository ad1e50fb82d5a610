#include "policy/adaptive.h"

#include <cmath>
#include <ranges>

namespace kvstore {
namespace {

constexpr size_t kGhostsPerBlock = 5, kGhostsMin = 32768;
constexpr double kPriorTurns = 4;  // A class with fewer leans on its neighbours.
// What was learned fades over this many turns, or over as many as the cache holds.
constexpr double kHalfLifeTurns = 2000;
constexpr size_t kTurnsPerTraining = 64, kCallsPerTraining = 4096, kEvictionsPerTraining = 1024;
constexpr Ticks kHandoverTicks = 60'000'000 >> kTickBits;
// A prefix from which so many chains branch, such as a system prompt, says nothing about one of them.
constexpr uint32_t kSharedChildren = 3;
constexpr ReuseModel::Class kSharedClass = ReuseModel::kClasses - 2;

}  // namespace

// Ends waits in the model. Neighbours in a chain have the same one, and are counted together.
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

// Both scales are logarithmic, so neither the traffic's pace nor the size of blocks matters.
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

AdaptivePolicy::Block& AdaptivePolicy::block(EntryRef entry) {
  return blocks_[entry >> kEntryBits][entry & kEntryMask];
}

AdaptivePolicy::Block* AdaptivePolicy::held_block(EntryRef entry) {
  if (entry == kNoEntry || (entry & kEntryMask) >= blocks_[entry >> kEntryBits].size())
    return nullptr;
  return block(entry).held ? &block(entry) : nullptr;
}

AdaptivePolicy::Block* AdaptivePolicy::parent_of(const Block& child) {
  Block* const parent = held_block(child.parent);
  const bool same = parent != nullptr && parent->generation == child.parent_generation;
  return same && parent->num_children > 0 ? parent : nullptr;
}

uint8_t AdaptivePolicy::queue_of(const Block& leaf) {
  if (leaf.orphan) return kOrphans;
  return leaf.handover ? uint8_t{kHandovers} : leaf.of;
}

void AdaptivePolicy::enqueue(EntryRef entry) {
  const Block& leaf = block(entry);
  if (!leaf.is_leaf()) return;
  Size& size = sizes_[leaf.size_class];
  const uint8_t queue = queue_of(leaf);
  size.queues[queue].emplace_hint(size.queues[queue].end(), leaf, entry);
  if (queue >= kLoose || size.listed[queue]) return;
  size.classes.push_back(queue);
  size.listed[queue] = true;
}

void AdaptivePolicy::dequeue(EntryRef entry) {
  const Block& leaf = block(entry);
  if (leaf.is_leaf()) sizes_[leaf.size_class].queues[queue_of(leaf)].erase({leaf, entry});
}

void AdaptivePolicy::change(EntryRef entry, auto&& edit) {
  dequeue(entry);
  edit(block(entry));
  enqueue(entry);
}

void AdaptivePolicy::set_parent(EntryRef entry, EntryRef parent) {
  Block& child = block(entry);
  const EntryRef before = parent_of(child) == nullptr ? kNoEntry : child.parent;
  if (before == parent) return;
  if (before != kNoEntry) change(before, [](Block& one) { --one.num_children; });
  child.parent = parent;
  if (parent == kNoEntry) return;
  change(parent, [](Block& one) { ++one.num_children; });
  child.parent_generation = block(parent).generation;
}

void AdaptivePolicy::insert(EntryRef entry, SizeClass size_class, uint64_t batch) {
  std::vector<Block>& stripe = blocks_[entry >> kEntryBits];
  const size_t id = entry & kEntryMask;
  if (id >= stripe.capacity()) stripe.reserve(id + id / 8 + 16);
  if (id >= stripe.size()) stripe.resize(id + 1);
  advance(batch);
  stripe[id] = {.since = batch >> kTickBits,
                .generation = static_cast<uint16_t>(stripe[id].generation + 1),
                .size_class = size_class,
                .held = true,
                .unseen = true};
  ++num_held_;
  enqueue(entry);
}

void AdaptivePolicy::erase(EntryRef entry, uint64_t name, bool evicted) {
  Block* const gone = held_block(entry);
  if (gone == nullptr) return;
  change(entry, [](Block& one) { one.held = false; });
  set_in_grace(entry, false);
  --num_held_;
  set_parent(entry, kNoEntry);
  new_evictions_ += evicted ? 1 : 0;
  if (gone->of == kLoose) return;
  --num_chained_;
  if (evicted) return add_ghost(name, {gone->of, gone->since});
  model_.end_wait(gone->of, gone->since, now_, 1, false);
}

void AdaptivePolicy::set_parked(EntryRef entry, bool parked) {
  if (held_block(entry) != nullptr) change(entry, [&](Block& one) { one.parked = parked; });
}

void AdaptivePolicy::add_ghost(uint64_t name, Wait wait) {
  const auto forget = [&](Wait old) { model_.end_wait(old.of, old.since, now_, 1, false); };
  const size_t wanted = std::max(kGhostsMin, kGhostsPerBlock * num_held_);
  if (2 * ghosts_.capacity() <= wanted) ghosts_.reset(wanted, now_, forget);
  if (const auto old = ghosts_.add(name, wait, now_)) forget(*old);
}

// ---- calls -------------------------------------------------------------------------------------

Ticks AdaptivePolicy::advance(uint64_t batch) { return now_ = std::max(now_, batch >> kTickBits); }

void AdaptivePolicy::use_loose(EntryRef entry, size_t place) {
  change(entry, [&](Block& one) {
    one.since = now_;
    one.place = static_cast<uint16_t>(std::min<size_t>(place, UINT16_MAX));
  });
}

// Returns the wait of a block that is named now, and removes its ghost.
std::optional<Wait> AdaptivePolicy::take_wait(const ChainLink& link, Block* held) {
  if (held == nullptr) return ghosts_.take(link.name, now_);
  if (held->of != kLoose) return Wait{held->of, held->since};
  const bool unseen = held->unseen;
  held->unseen = false;
  return unseen ? ghosts_.take(link.name, now_) : std::nullopt;
}

void AdaptivePolicy::matched(uint64_t last_name) {
  if (turn_ends_in(last_name)) turn_at(last_name) = {};
}

void AdaptivePolicy::read(std::span<const ChainLink> blocks, uint64_t batch, bool handover) {
  const Ticks now = advance(batch);
  Turn turn;
  std::vector<Named> named;
  Waits waits(model_, now);
  for (const ChainLink& link : blocks) {
    Block* const held = held_block(link.entry);
    if (held == nullptr || held->visited) continue;
    const auto wait = take_wait(link, held);
    if (!wait) {
      use_loose(link.entry, static_cast<size_t>(&link - blocks.data()));
      continue;
    }
    // A block that was just promoted has no relatives yet.
    if (held->of == kLoose && !named.empty()) set_parent(link.entry, named.back().link.entry);
    waits.end(*wait, true);
    held->visited = true;
    named.push_back({link, held, false, handover});
    turn = {link.name, now - wait->since, turn.seen + 1};
  }
  waits.flush();
  if (named.empty()) return;
  begin_waits(named, turn);
  new_blocks_ += named.size();
  end_call(true);
}

void AdaptivePolicy::touched(std::span<const ChainLink> blocks, uint64_t batch) {
  const Ticks now = advance(batch);
  Waits waits(model_, now);
  for (const ChainLink& link : blocks) {
    const Block* const held = held_block(link.entry);
    if (held == nullptr) continue;
    if (held->of == kLoose) {
      use_loose(link.entry, static_cast<size_t>(&link - blocks.data()));
    } else if (held->since != now) {
      waits.end({held->of, held->since}, false);
      model_.begin_wait(held->of, now, 1);
      change(link.entry, [&](Block& one) { one.since = now; });
    }
  }
  waits.flush();
  end_call(false);
}

void AdaptivePolicy::place_loose(std::span<const ChainLink> blocks, size_t place) {
  for (const ChainLink& link : blocks) {
    const auto own = static_cast<uint16_t>(std::min<size_t>(place++, UINT16_MAX));
    const Block* const held = held_block(link.entry);
    if (held != nullptr && held->of == kLoose)
      change(link.entry, [&](Block& one) { one.place = own; });
  }
}

// A put that goes on with a turn names its head again, which is no reuse.
void AdaptivePolicy::put(std::span<const ChainLink> chain, size_t skip, uint64_t batch,
                         bool handover, size_t first_depth) {
  if (chain.size() < 2 && !handover) return touched(chain, batch);
  if (chain.empty()) return;
  const Ticks now = advance(batch);
  const bool goes_on = skip > 0 && turn_ends_in(chain[skip - 1].name);
  Turn turn = goes_on ? std::exchange(turn_at(chain[skip - 1].name), {}) : Turn{};
  std::vector<Named> named;
  named.reserve(chain.size());
  Waits waits(model_, now);
  EntryRef parent = kNoEntry;
  bool orphan = false;
  for (size_t depth = 0; depth < chain.size(); ++depth) {
    const ChainLink& link = chain[depth];
    Block* const held = held_block(link.entry);
    if (held != nullptr && held->visited) continue;  // A key that is named twice makes no cycle.
    const auto wait = take_wait(link, held);
    const bool counts = depth >= skip || !goes_on;
    if (wait) waits.end(*wait, counts);
    if (wait && counts) turn.pause = now - wait->since;
    if (counts) ++(wait || depth < skip ? turn.seen : turn.added);
    if (!counts) orphan = held == nullptr ? !link.demoted : held->orphan;
    if (held == nullptr) {
      if (wait) named.push_back({link, nullptr, false, false});
      continue;
    }
    held->visited = true;
    if (depth > 0 || first_depth == 0) set_parent(link.entry, parent);
    parent = link.entry;
    const bool awaited = handover || held->handover;  // No block is both that and an orphan.
    named.push_back({link, held, orphan && !awaited, awaited});
  }
  waits.flush();
  turn.last_name = chain.back().name;
  begin_waits(named, turn);
  new_blocks_ += goes_on ? chain.size() - skip : chain.size();
  end_call(!goes_on);
}

// Gives the blocks of a call their turn's class.
void AdaptivePolicy::begin_waits(std::span<const Named> named, const Turn& turn) {
  int64_t num_shared = std::ssize(named);
  for (; num_shared > 0; --num_shared) {
    const Block* const held = named[static_cast<size_t>(num_shared) - 1].held;
    if (held != nullptr && held->num_children >= kSharedChildren) break;
  }
  const Class own = turn.class_of();
  if (num_shared > 0) model_.begin_wait(kSharedClass, now_, num_shared);
  model_.begin_wait(own, now_, std::ssize(named) - num_shared);
  for (const Named& each : named) {
    const Class of = num_shared-- > 0 ? kSharedClass : own;
    if (each.held == nullptr) {
      add_ghost(each.link.name, {of, now_});
      continue;
    }
    change(each.link.entry, [&](Block& one) {
      num_chained_ += one.of == kLoose ? 1 : 0;
      one.of = of;
      one.since = now_;
      one.place = 0;
      one.visited = false;
      one.orphan = each.orphan;
      one.handover = each.handover;
    });
  }
  turn_at(turn.last_name) = turn;
}

void AdaptivePolicy::end_call(bool begins_turn) {
  new_turns_ += begins_turn ? 1 : 0;
  if (new_turns_ >= kTurnsPerTraining || ++new_calls_ >= kCallsPerTraining) train();
}

void AdaptivePolicy::train() {
  const auto turns = static_cast<double>(new_turns_);
  turn_blocks_ += (static_cast<double>(new_blocks_) - turns * turn_blocks_) / (turns + 256);
  const double half_life =
      std::max(kHalfLifeTurns, static_cast<double>(num_chained_) / turn_blocks_);
  model_.train(now_, kPriorTurns * turn_blocks_, std::exp2(-turns / half_life),
               (now_ - horizon_) / 2);
  horizon_ = model_.lru_horizon(static_cast<int64_t>(num_chained_));
  new_turns_ = new_calls_ = new_blocks_ = new_evictions_ = 0;
}

// ---- grace -------------------------------------------------------------------------------------

void AdaptivePolicy::protect(EntryRef entry) {
  if (held_block(entry) == nullptr) return;
  set_in_grace(entry, true);
  if (std::exchange(protected_[entry], grace_.next()) != grace_.next())
    grace_.hold(grace_.next(), entry);
}

void AdaptivePolicy::committed(uint64_t size, uint64_t batch) {
  grace_.commit(size, batch, [this](EntryRef entry, uint64_t put) { release(entry, put); });
}

void AdaptivePolicy::release(EntryRef entry, uint64_t put) {
  const auto at = protected_.find(entry);
  if (at == protected_.end() || at->second != put) return;
  protected_.erase(at);
  set_in_grace(entry, false);
}

void AdaptivePolicy::set_in_grace(EntryRef entry, bool in_grace) {
  if (block(entry).in_grace == in_grace) return;
  sizes_[block(entry).size_class].num_in_grace += in_grace ? 1 : -1;
  change(entry, [&](Block& one) { one.in_grace = in_grace; });
}

// ---- who goes ----------------------------------------------------------------------------------

// Small puts onto long chains can put a whole pool in grace. The oldest graces then end early, since
// LRU would take handovers and the heads of pinned blocks first.
std::optional<AdaptivePolicy::Victim> AdaptivePolicy::victim(SizeClass size_class,
                                                             std::span<const EntryRef> passed) {
  const Size& size = sizes_[size_class];
  const Leaves& loose = size.queues[kLoose];
  while (true) {
    const auto found = worst_leaf(size_class, passed);
    const auto oldest = grace_.oldest();
    if (found || size.num_in_grace == 0 || !oldest) return found;
    if (!loose.empty() && loose.begin()->since < *oldest >> kTickBits &&
        std::ranges::count(passed, loose.begin()->entry) == 0)
      return as_victim(loose.begin()->entry);
    grace_.end_oldest([this](EntryRef entry, uint64_t put) { release(entry, put); });
  }
}

std::optional<AdaptivePolicy::Victim> AdaptivePolicy::worst_leaf(SizeClass size_class,
                                                                 std::span<const EntryRef> passed) {
  Size& size = sizes_[size_class];
  if (!std::exchange(evicting_, true) || new_evictions_ > kEvictionsPerTraining) train();
  Leaves& handovers = size.queues[kHandovers];
  while (!handovers.empty() && handovers.begin()->since + kHandoverTicks < now_)
    change(handovers.begin()->entry, [](Block& one) { one.handover = false; });
  const auto first_of = [&](const auto& leaves) -> const Leaf* {
    const auto at = std::ranges::find_if(
        leaves, [&](const Leaf& leaf) { return std::ranges::count(passed, leaf.entry) == 0; });
    return at == leaves.end() ? nullptr : &*at;
  };
  const Leaf* worst = first_of(size.queues[kOrphans]);
  const Leaf* const loose = first_of(size.queues[kLoose]);
  if (worst == nullptr && loose != nullptr && loose->since < horizon_) worst = loose;
  if (worst != nullptr) return as_victim(worst->entry);
  std::erase_if(size.classes,
                [&](Class of) { return !(size.listed[of] = !size.queues[of].empty()); });
  float least = 0;
  bool loose_is_oldest = loose != nullptr;
  for (const Class of : size.classes) {
    for (const Leaf* const leaf :
         {first_of(size.queues[of]), first_of(std::views::reverse(size.queues[of]))}) {
      if (leaf == nullptr) continue;
      loose_is_oldest = loose_is_oldest && loose->since < leaf->since;
      const float density = model_.density(of, now_ - leaf->since);
      if (worst != nullptr && std::pair(least, *worst) <= std::pair(density, *leaf)) continue;
      worst = leaf;
      least = density;
    }
  }
  // LRU would have evicted it, which the horizon shows only after the next training.
  if (worst != nullptr && loose_is_oldest) worst = loose;
  // Beside protected chains alone, a loose block may be the newest one's, whose put is not told yet.
  if (worst == nullptr && handovers.empty() && size.num_in_grace == 0) worst = loose;
  return worst == nullptr ? std::nullopt : std::optional(as_victim(worst->entry));
}

AdaptivePolicy::Victim AdaptivePolicy::as_victim(EntryRef entry) {
  const Block& leaf = block(entry);
  return {entry, leaf.since, leaf.generation, leaf.orphan};
}

bool AdaptivePolicy::unchanged(const Victim& victim) {
  const Block& leaf = block(victim.entry);
  return leaf.is_leaf() && !leaf.handover && as_victim(victim.entry) == victim;
}

Ticks AdaptivePolicy::oldest_use() const {
  Ticks oldest = now_;
  for (const auto& [size_class, size] : sizes_) {
    for (const Leaves& leaves : size.queues)
      oldest = leaves.empty() ? oldest : std::min(oldest, leaves.begin()->since);
  }
  return oldest;
}

std::string AdaptivePolicy::audit() {
  size_t held = 0, leaves = 0;
  int64_t chained = 0, children = 0, waiting = model_.num_waiting();
  for (const std::vector<Block>& stripe : blocks_) {
    for (const Block& one : stripe) {
      if (!one.held) continue;
      ++held;
      if (one.orphan && one.handover) return "a handover is an orphan";
      leaves += one.is_leaf() ? 1 : 0;
      chained += one.of == kLoose ? 0 : 1;
      children += int64_t{one.num_children} - (parent_of(one) == nullptr ? 0 : 1);
    }
  }
  for (const auto& [size_class, size] : sizes_) {
    for (const Leaves& queue : size.queues) leaves -= queue.size();
  }
  ghosts_.for_each(now_, [&](Wait) { --waiting; });
  if (held != num_held_ || chained != static_cast<int64_t>(num_chained_))
    return "the adaptive policy miscounts its blocks";
  if (children != 0) return "the adaptive policy miscounts children";
  if (waiting != chained) return "the adaptive policy's model miscounts the waiting blocks";
  return leaves == 0 ? "" : "a leaf is missing from the adaptive policy's queues";
}

}  // namespace kvstore
