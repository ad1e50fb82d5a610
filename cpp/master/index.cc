#include "master/index.h"

#include <algorithm>
#include <optional>
#include <thread>

#include "values/causes.h"

namespace kvstore {
namespace {

constexpr uint32_t kAbsent = UINT32_MAX;
// Hash tables have at least this capacity, to avoid frequent resizes while the index is small.
constexpr uint32_t kCapacityMin = 128;
// A lookup prefetches index entries this many keys ahead.
constexpr size_t kPrefetchDistance = 12;

// sweep() releases the table's mutex after this many entries.
constexpr uint32_t kSweepStep = 2048;
constexpr std::chrono::microseconds kSweepPause{20};

// A table's load factor is 2/3 after a resize, and may grow to 4/5. Including the empty slots, each
// entry then takes 61 to 74 bytes.
bool is_full(uint64_t keys, uint64_t capacity) { return keys * 5 > capacity * 4; }

// Returns the tensor-parallel rank and world size that are encoded in the key's last bytes. Returns
// {0, 0} if they are out of range, as they may be in an application-defined key.
Shard shard_of(const BlockKey& key) {
  const Shard shard{rank_of(key), world_size_of(key)};
  return shard.rank < shard.world_size && shard.world_size <= kGroupedRanksMax ? shard
                                                                               : Shard{0, 0};
}

BlockKey entry_key(const BlockKey& key) {
  return shard_of(key).world_size > 1 ? with_shard(key, {}) : key;
}

BlockKey shard_key(const BlockKey& of_entry, const ShardReplica& replica) {
  return replica.world_size > 1 ? with_shard(of_entry, {replica.rank, replica.world_size})
                                : of_entry;
}

Shard shard_of(const ShardReplica& replica) { return {replica.rank, replica.world_size}; }

bool has_shard(std::span<const ShardReplica> replicas, Shard shard) {
  return std::ranges::any_of(replicas, [&](const ShardReplica& one) { return one.is_of(shard); });
}

}  // namespace

Index::Index(uint64_t seed, OnLost on_lost)
    : seed_(seed),
      on_lost_(std::move(on_lost)),
      tables_(std::make_unique<Table[]>(kTables)),
      incarnations_(std::make_unique<std::atomic<IncarnationState*>[]>(kIncarnationBlocksMax)) {}

Index::~Index() {
  for (size_t i = 0; i < kIncarnationBlocksMax; ++i) delete[] incarnations_[i].load();
}

// ---- incarnations -------------------------------------------------------------------------------

Index::IncarnationState& Index::state_of(Incarnation incarnation) const {
  return incarnations_[incarnation / kIncarnationsInBlock].load(
      std::memory_order_acquire)[incarnation % kIncarnationsInBlock];
}

bool Index::live(Incarnation incarnation) const {
  return incarnation != kNone && state_of(incarnation).live.load(std::memory_order_acquire);
}

Index::Incarnation Index::begin(NodeNumber node) {
  const std::lock_guard lock(incarnations_mutex_);
  if (num_incarnations_ == kIncarnationsInBlock * kIncarnationBlocksMax) return kNone;
  const Incarnation fresh = num_incarnations_++;
  std::atomic<IncarnationState*>& block = incarnations_[fresh / kIncarnationsInBlock];
  if (block.load() == nullptr)
    block.store(new IncarnationState[kIncarnationsInBlock], std::memory_order_release);
  state_of(fresh).node = node;
  state_of(fresh).live.store(true, std::memory_order_release);
  incarnations_of_[node].push_back(fresh);
  return fresh;
}

void Index::end(Incarnation incarnation) {
  if (incarnation == kNone) return;
  const std::lock_guard lock(incarnations_mutex_);
  state_of(incarnation).live.store(false, std::memory_order_release);
  std::erase(incarnations_of_[state_of(incarnation).node], incarnation);
  may_have_dead_.store(true);
}

void Index::expire_node(NodeNumber node) {
  const std::lock_guard lock(incarnations_mutex_);
  for (const Incarnation incarnation : incarnations_of_[node])
    state_of(incarnation).live.store(false, std::memory_order_release);
  incarnations_of_.erase(node);
  may_have_dead_.store(true);
}

void Index::hide(NodeNumber node) {
  const std::lock_guard lock(incarnations_mutex_);
  for (const Incarnation incarnation : incarnations_of_[node])
    state_of(incarnation).hidden.store(true);
}

// ---- one of the tables -------------------------------------------------------------------------

uint64_t Index::hash(const BlockKey& key) const { return hash_key(entry_key(key), seed_); }

uint32_t Index::home(uint64_t hash, uint32_t capacity) {
  return static_cast<uint32_t>((hash >> 16 & UINT32_MAX) * capacity >> 32);
}

uint32_t Index::find(const Table& table, uint64_t hash, const BlockKey& key) const {
  const auto capacity = static_cast<uint32_t>(table.tags.size());
  if (capacity == 0) return kAbsent;
  const BlockKey wanted = entry_key(key);
  for (uint32_t at = home(hash, capacity); table.tags[at] != 0;
       at = at + 1 == capacity ? 0 : at + 1)
    if (table.tags[at] == tag_of(hash) && table.entries[at].key == wanted) return at;
  return kAbsent;
}

uint32_t Index::place(Table& table, uint64_t hash, Entry entry) {
  const auto capacity = static_cast<uint32_t>(table.tags.size());
  uint32_t at = home(hash, capacity);
  while (table.tags[at] != 0) at = at + 1 == capacity ? 0 : at + 1;
  table.tags[at] = tag_of(hash);
  table.entries[at] = std::move(entry);
  ++table.num_entries;
  return at;
}

// Rehashes the table to a capacity of 1.5 times its number of entries.
void Index::resize(Table& table) {
  const auto capacity =
      static_cast<uint32_t>(std::max<uint64_t>(kCapacityMin, uint64_t{table.num_entries} * 3 / 2));
  std::vector<Entry> entries(capacity);
  std::vector<uint8_t> tags(capacity);
  tags.swap(table.tags);
  entries.swap(table.entries);
  table.num_entries = 0;
  for (size_t at = 0; at < tags.size(); ++at) {
    if (tags[at] == 0) continue;
    const uint64_t hashed = hash(entries[at].key);
    place(table, hashed, std::move(entries[at]));
  }
  table.tags_at.store(table.tags.data(), std::memory_order_relaxed);
  table.entries_at.store(table.entries.data(), std::memory_order_relaxed);
  table.capacity.store(capacity, std::memory_order_relaxed);
}

// Erases by shifting later entries backward, so the table needs no tombstones.
void Index::erase(Table& table, uint32_t at) {
  const auto capacity = static_cast<uint32_t>(table.tags.size());
  const auto after = [&](uint32_t place) { return place + 1 == capacity ? 0 : place + 1; };
  const auto distance = [&](uint32_t from, uint32_t to) {
    return to >= from ? to - from : to + capacity - from;
  };
  uint32_t hole = at;
  table.heap_bytes -= table.entries[at].replicas.heap_bytes();
  table.entries[at] = {};
  for (uint32_t next = after(at); table.tags[next] != 0; next = after(next)) {
    const uint32_t start = home(hash(table.entries[next].key), capacity);
    if (distance(start, next) < distance(hole, next)) continue;
    table.tags[hole] = table.tags[next];
    table.entries[hole] = std::move(table.entries[next]);
    hole = next;
  }
  table.tags[hole] = 0;
  --table.num_entries;
}

// ---- reports -----------------------------------------------------------------------------------

void Index::apply(std::span<const Event> events) {
  const auto key_of = [&](size_t i) -> const BlockKey& { return events[i].block.key; };
  for_each(events.size(), key_of, [&](size_t i, uint64_t hashed) {
    if (!live(events[i].incarnation)) return true;
    Table& table = table_of(hashed);
    const std::lock_guard lock(table.mutex);
    events[i].block.tier == TierKind::kNone ? remove(table, hashed, events[i])
                                            : add(table, hashed, events[i]);
    return true;
  });
}

void Index::add(Table& table, uint64_t hashed, const Event& event) {
  const Shard shard = shard_of(event.block.key);
  const ShardReplica fresh{event.incarnation, static_cast<uint8_t>(shard.rank),
                           static_cast<uint8_t>(shard.world_size),
                           event.block.tier == TierKind::kDisk};
  uint32_t at = find(table, hashed, event.block.key);
  if (at == kAbsent) {
    if (is_full(table.num_entries + uint64_t{1}, table.tags.size())) resize(table);
    at = place(table, hashed, {entry_key(event.block.key), {}});
  }
  ShardList& replicas = table.entries[at].replicas;
  ShardReplica* replaced = nullptr;
  bool is_known = false;
  for (ShardReplica& one : replicas.all()) {
    if (!one.is_of(shard)) continue;
    is_known = true;
    if (one.incarnation == fresh.incarnation || (replaced == nullptr && !live(one.incarnation)))
      replaced = &one;
  }
  if (replaced != nullptr) {
    *replaced = fresh;
    return;
  }
  const size_t bytes = replicas.heap_bytes(), count = replicas.all().size();
  replicas.add(fresh);
  table.heap_bytes += replicas.heap_bytes() - bytes;
  table.num_shards += is_known ? 0 : replicas.all().size() - count;
}

void Index::remove(Table& table, uint64_t hashed, const Event& event) {
  const uint32_t at = find(table, hashed, event.block.key);
  const Shard shard = shard_of(event.block.key);
  if (at == kAbsent || !has_shard(table.entries[at].replicas.all(), shard)) return;
  ShardList& replicas = table.entries[at].replicas;
  replicas.erase_if([&](const ShardReplica& one) {
    return one.is_of(shard) && (one.incarnation == event.incarnation || !live(one.incarnation));
  });
  table.num_shards -= has_shard(replicas.all(), shard) ? 0 : 1;
  if (replicas.all().empty()) erase(table, at);
}

// ---- lookups ------------------------------------------------------------------------------------

void Index::prefetch_entry(uint64_t hashed) const {
  const Table& table = table_of(hashed);
  const uint32_t at = home(hashed, table.capacity.load(std::memory_order_relaxed));
  __builtin_prefetch(table.tags_at.load(std::memory_order_relaxed) + at);
  const auto* const entry =
      reinterpret_cast<const uint8_t*>(table.entries_at.load(std::memory_order_relaxed) + at);
  __builtin_prefetch(entry);
  __builtin_prefetch(entry + 64);
}

void Index::prefetch_replicas(uint64_t hashed, const BlockKey& key) const {
  const Table& table = table_of(hashed);
  const std::lock_guard lock(table.mutex);
  const uint32_t at = find(table, hashed, key);
  if (at == kAbsent) return;
  const ShardReplica* const replicas = table.entries[at].replicas.all().data();
  __builtin_prefetch(replicas);
  __builtin_prefetch(replicas + 7);
}

// Calls use(i, hash) for each key in order, while prefetching for later keys. Stops when `use`
// returns false.
template <class KeyOf, class Use>
void Index::for_each(size_t count, KeyOf&& key_of, Use&& use) const {
  std::array<uint64_t, 2 * kPrefetchDistance> hashes;
  for (size_t i = 0; i < count + hashes.size(); ++i) {
    if (i >= hashes.size() && !use(i - hashes.size(), hashes[i % hashes.size()])) return;
    if (i >= kPrefetchDistance && i - kPrefetchDistance < count)
      prefetch_entry(hashes[(i - kPrefetchDistance) % hashes.size()]);
    if (const size_t soon = i - kPrefetchDistance * 3 / 2;
        soon < count && shard_of(key_of(soon)).world_size > 2)
      prefetch_replicas(hashes[soon % hashes.size()], key_of(soon));
    if (i >= count) continue;
    const uint64_t hashed = hashes[i % hashes.size()] = hash(key_of(i));
    const auto* const table = reinterpret_cast<const uint8_t*>(&table_of(hashed));
    __builtin_prefetch(table);
    __builtin_prefetch(table + 64);
  }
}

// Returns null if lookups must ignore this replica, because it is stale or its node is restarting.
// With hidden_too=true, only stale replicas are ignored.
const Index::IncarnationState* Index::visible(const ShardReplica& replica, bool hidden_too) const {
  const IncarnationState& of = state_of(replica.incarnation);
  const bool shown = of.live.load(std::memory_order_acquire) &&
                     (hidden_too || !of.hidden.load(std::memory_order_relaxed));
  return shown ? &of : nullptr;
}

// REQUIRES: the table's mutex is held.
void Index::holders_in(const Entry& entry, Shard shard, bool hidden_too, Holders* found) const {
  for (const uint8_t on_disk : {uint8_t{0}, uint8_t{1}}) {
    for (const ShardReplica& replica : entry.replicas.all()) {
      if (replica.on_disk != on_disk || !replica.is_of(shard)) continue;
      const IncarnationState* const of = visible(replica, hidden_too);
      if (of == nullptr || std::ranges::count(found->nodes, of->node) > 0) continue;
      found->nodes.push_back(of->node);
      found->on_disk += on_disk;
    }
  }
}

void Index::holders(const BlockKey& key, uint64_t hashed, bool hidden_too, Holders* found) const {
  found->nodes.clear();
  found->on_disk = 0;
  const Table& table = table_of(hashed);
  const std::lock_guard lock(table.mutex);
  const uint32_t at = find(table, hashed, key);
  if (at != kAbsent) holders_in(table.entries[at], shard_of(key), hidden_too, found);
}

bool Index::is_lost(const BlockKey& key) const {
  const uint64_t hashed = hash(key);
  const Table& table = table_of(hashed);
  const std::lock_guard lock(table.mutex);
  const uint32_t at = find(table, hashed, key);
  if (at == kAbsent || !has_shard(table.entries[at].replicas.all(), shard_of(key))) return false;
  Holders found;
  holders_in(table.entries[at], shard_of(key), false, &found);
  return found.nodes.empty();
}

std::vector<std::pair<BlockKey, Holders>> Index::list(size_t number) const {
  const Table& table = tables_[number];
  const std::lock_guard lock(table.mutex);
  std::vector<std::pair<BlockKey, Holders>> all;
  for (const Entry& entry : table.entries) {
    const auto replicas = entry.replicas.all();
    for (size_t i = 0; i < replicas.size(); ++i) {
      if (has_shard(replicas.first(i), shard_of(replicas[i]))) continue;
      Holders found;
      holders_in(entry, shard_of(replicas[i]), false, &found);
      if (!found.nodes.empty())
        all.emplace_back(shard_key(entry.key, replicas[i]), std::move(found));
    }
  }
  return all;
}

void Index::for_holders(std::span<const BlockKey> keys,
                        const std::function<bool(const Holders&)>& visit) const {
  Holders found;
  const auto key_of = [&](size_t i) -> const BlockKey& { return keys[i]; };
  for_each(keys.size(), key_of, [&](size_t i, uint64_t hashed) {
    holders(keys[i], hashed, false, &found);
    return visit(found);
  });
}

std::vector<Holders> Index::locate(std::span<const BlockKey> keys, bool run) const {
  std::vector<Holders> all;
  for_holders(keys, [&](const Holders& found) {
    if (run && found.nodes.empty()) return false;
    all.push_back(found);
    return true;
  });
  return all;
}

std::vector<Holders> Index::locate_with_hidden(std::span<const BlockKey> keys) const {
  std::vector<Holders> all(keys.size());
  locate_with_hidden(keys, [&](size_t i, const Holders& found) { all[i] = found; });
  return all;
}

void Index::locate_with_hidden(std::span<const BlockKey> keys,
                               const std::function<void(size_t, const Holders&)>& use) const {
  Holders found;
  const auto key_of = [&](size_t i) -> const BlockKey& { return keys[i]; };
  for_each(keys.size(), key_of, [&](size_t i, uint64_t hashed) {
    holders(keys[i], hashed, true, &found);
    use(i, found);
    return true;
  });
}

// REQUIRES: the table's mutex is held.
uint16_t Index::writer_of(const Entry& entry, const WritersWanted& wanted,
                          std::vector<NodeNumber>* holders) const {
  const size_t known = holders->size();
  for (const uint16_t size : wanted.sizes) {
    uint64_t ranks = 0;
    // `last` lets the loop avoid checking the same node twice in a row.
    std::optional<NodeNumber> last;
    for (const ShardReplica& replica : entry.replicas.all()) {
      const IncarnationState* const of = replica.world_size == size ? visible(replica) : nullptr;
      if (of == nullptr) continue;
      if (of->node != last) {
        if (std::ranges::count(wanted.without, of->node) > 0) continue;
        last = of->node;
        if (std::ranges::find(*holders, of->node) == holders->end()) holders->push_back(of->node);
      }
      ranks |= uint64_t{1} << replica.rank;
    }
    if (std::popcount(ranks) == size) return size;
    holders->resize(known);
  }
  return 0;
}

void Index::find_writers(std::span<const BlockKey> keys, const WritersWanted& wanted,
                         std::span<uint16_t> writers, std::vector<NodeNumber>* holders) const {
  const auto key_of = [&](size_t i) -> const BlockKey& { return keys[i]; };
  for_each(keys.size(), key_of, [&](size_t i, uint64_t hashed) {
    const Table& table = table_of(hashed);
    const std::lock_guard lock(table.mutex);
    const uint32_t at = find(table, hashed, keys[i]);
    writers[i] = at == kAbsent ? uint16_t{0} : writer_of(table.entries[at], wanted, holders);
    return writers[i] != 0 || !wanted.run;
  });
}

std::vector<NodeRun> Index::match(std::span<const BlockKey> keys) const {
  std::vector<NodeRun> runs;
  uint32_t blocks = 0;
  for_holders(keys, [&](const Holders& found) {
    if (blocks++ == 0) {
      for (const NodeNumber node : found.nodes) runs.push_back({node, 0});
    }
    bool any = false;
    for (NodeRun& run : runs) {
      if (run.blocks + 1 != blocks || std::ranges::count(found.nodes, run.node) == 0) continue;
      ++run.blocks;
      any = true;
    }
    return any;
  });
  std::ranges::stable_sort(runs, std::greater(), &NodeRun::blocks);
  return runs;
}

// ---- maintenance --------------------------------------------------------------------------------

// Removes the stale replicas from the entry at position `at`, and returns whether there were any.
// An entry that becomes empty is erased, so a different entry may be at that position afterwards.
bool Index::drop_dead(Table& table, uint32_t at) {
  Entry& entry = table.entries[at];
  const auto is_dead = [&](const ShardReplica& one) { return !live(one.incarnation); };
  bool any = false;
  while (true) {
    const auto replicas = entry.replicas.all();
    const auto found = std::ranges::find_if(replicas, is_dead);
    if (found == replicas.end()) break;
    const ShardReplica dead = *found;
    entry.replicas.erase_if([&](const ShardReplica& one) { return one == dead; });
    any = true;
    if (has_shard(entry.replicas.all(), shard_of(dead))) continue;
    --table.num_shards;
    if (on_lost_) on_lost_(shard_key(entry.key, dead));
  }
  if (any && entry.replicas.all().empty()) erase(table, at);
  return any;
}

// One pass over the index can miss stale entries, because other threads may move them. The sweep is
// therefore repeated until a pass finds none.
bool Index::sweep() {
  if (swept_ == 0 && !may_have_dead_.exchange(false)) return true;
  Table& table = tables_[swept_];
  std::unique_lock lock(table.mutex);
  for (uint32_t at = 0, steps = 1; at < table.tags.size(); ++steps) {
    if (drop_dead(table, at)) {
      may_have_dead_.store(true);
    } else {
      ++at;
    }
    if (steps % kSweepStep != 0) continue;
    lock.unlock();
    // Sleep briefly, so that waiting threads can take the lock.
    std::this_thread::sleep_for(kSweepPause);
    lock.lock();
  }
  if (table.tags.size() > std::max<uint64_t>(kCapacityMin, uint64_t{table.num_entries} * 3))
    resize(table);
  swept_ = (swept_ + 1) % kTables;
  return swept_ == 0;
}

IndexUsage Index::usage() const {
  IndexUsage usage;
  for (size_t i = 0; i < kTables; ++i) {
    const Table& table = tables_[i];
    const std::lock_guard lock(table.mutex);
    usage.keys += table.num_shards;
    usage.blocks += table.num_entries;
    usage.bytes += table.tags.size() * (1 + sizeof(Entry)) + table.heap_bytes;
  }
  return usage;
}

}  // namespace kvstore
