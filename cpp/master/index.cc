#include "master/index.h"

#include <algorithm>

namespace kvstore {
namespace {

constexpr uint32_t kAbsent = UINT32_MAX;
constexpr uint32_t kCapacityMin = 128;  // of a table: a young index does not grow all the time
constexpr size_t kAhead = 12;           // keys between fetching a table, its entry, and using that

// Four fifths full at most, and two thirds after growing: 56 to 68 bytes a key.
bool is_full(uint64_t keys, uint64_t capacity) { return keys * 5 > capacity * 4; }

}  // namespace

Index::Index(uint64_t seed, OnLost on_lost)
    : seed_(seed),
      on_lost_(std::move(on_lost)),
      tables_(std::make_unique<Table[]>(kTables)),
      lives_(std::make_unique<std::atomic<Life*>[]>(kLifeBlocksMax)) {}

Index::~Index() {
  for (size_t i = 0; i < kLifeBlocksMax; ++i) delete[] lives_[i].load();
}

// ---- lives -------------------------------------------------------------------------------------

Index::Life& Index::life(Incarnation incarnation) const {
  return lives_[incarnation / kLivesInBlock].load(
      std::memory_order_acquire)[incarnation % kLivesInBlock];
}

bool Index::live(Incarnation incarnation) const {
  return incarnation != kNone && life(incarnation & ~kOnDisk).live.load(std::memory_order_acquire);
}

Index::Incarnation Index::begin(NodeNumber node) {
  const std::lock_guard lock(lives_mutex_);
  if (num_lives_ == kLivesInBlock * kLifeBlocksMax) return kNone;
  const Incarnation fresh = num_lives_++;
  std::atomic<Life*>& block = lives_[fresh / kLivesInBlock];
  if (block.load() == nullptr) block.store(new Life[kLivesInBlock], std::memory_order_release);
  life(fresh).node = node;
  life(fresh).live.store(true, std::memory_order_release);
  lives_of_[node].push_back(fresh);
  return fresh;
}

void Index::end(Incarnation incarnation) {
  if (incarnation == kNone) return;
  const std::lock_guard lock(lives_mutex_);
  life(incarnation).live.store(false, std::memory_order_release);
  std::erase(lives_of_[life(incarnation).node], incarnation);
}

void Index::strike_off(NodeNumber node) {
  const std::lock_guard lock(lives_mutex_);
  for (const Incarnation incarnation : lives_of_[node])
    life(incarnation).live.store(false, std::memory_order_release);
  lives_of_.erase(node);
}

void Index::hide(NodeNumber node) {
  const std::lock_guard lock(lives_mutex_);
  for (const Incarnation incarnation : lives_of_[node]) life(incarnation).hidden.store(true);
}

// ---- one of the tables -------------------------------------------------------------------------

uint64_t Index::hash(const BlockKey& key) const { return hash_key(key, seed_); }

uint32_t Index::home(uint64_t hash, uint32_t capacity) {
  return static_cast<uint32_t>((hash >> 16 & UINT32_MAX) * capacity >> 32);
}

uint32_t Index::find(const Table& table, uint64_t hash, const BlockKey& key) const {
  const auto capacity = static_cast<uint32_t>(table.tags.size());
  if (capacity == 0) return kAbsent;
  for (uint32_t at = home(hash, capacity); table.tags[at] != 0;
       at = at + 1 == capacity ? 0 : at + 1)
    if (table.tags[at] == tag_of(hash) && table.entries[at].key == key) return at;
  return kAbsent;
}

void Index::place(Table& table, uint64_t hash, const Entry& entry) {
  const auto capacity = static_cast<uint32_t>(table.tags.size());
  uint32_t at = home(hash, capacity);
  while (table.tags[at] != 0) at = at + 1 == capacity ? 0 : at + 1;
  table.tags[at] = tag_of(hash);
  table.entries[at] = entry;
  ++table.num_keys;
}

bool Index::held(const Table& table, const Entry& entry) const {
  const auto lives = [&](Incarnation incarnation) { return live(incarnation); };
  if (std::ranges::any_of(entry.replicas, lives)) return true;
  const auto more = table.more.find(entry.key);
  return more != table.more.end() && std::ranges::any_of(more->second, lives);
}

// Makes the table anew with room for one more key, and without the entries of dead nodes.
void Index::rebuild(Table& table) {
  std::vector<Entry> entries;
  std::vector<uint8_t> tags;
  uint64_t keys = 1;
  for (size_t at = 0; at < table.tags.size(); ++at) {
    if (table.tags[at] != 0 && !held(table, table.entries[at])) {
      if (on_lost_) on_lost_(table.entries[at].key);
      table.more.erase(table.entries[at].key);
      table.tags[at] = 0;
    }
    keys += table.tags[at] != 0 ? 1 : 0;
  }
  const auto capacity = static_cast<uint32_t>(std::max<uint64_t>(kCapacityMin, keys * 3 / 2));
  tags.swap(table.tags);
  entries.swap(table.entries);
  table.tags.assign(capacity, 0);
  table.entries.resize(capacity);
  table.num_keys = 0;
  for (size_t at = 0; at < tags.size(); ++at) {
    if (tags[at] != 0) place(table, hash(entries[at].key), entries[at]);
  }
  table.tags_at.store(table.tags.data(), std::memory_order_relaxed);
  table.entries_at.store(table.entries.data(), std::memory_order_relaxed);
  table.capacity.store(capacity, std::memory_order_relaxed);
}

// By backward shift: no tombstones.
void Index::erase(Table& table, uint32_t at) {
  const auto capacity = static_cast<uint32_t>(table.tags.size());
  const auto after = [&](uint32_t place) { return place + 1 == capacity ? 0 : place + 1; };
  const auto distance = [&](uint32_t from, uint32_t to) {
    return to >= from ? to - from : to + capacity - from;
  };
  uint32_t hole = at;
  for (uint32_t next = after(at); table.tags[next] != 0; next = after(next)) {
    const uint32_t start = home(hash(table.entries[next].key), capacity);
    if (distance(start, next) < distance(hole, next)) continue;
    table.tags[hole] = table.tags[next];
    table.entries[hole] = table.entries[next];
    hole = next;
  }
  table.tags[hole] = 0;
  --table.num_keys;
}

// ---- reports -----------------------------------------------------------------------------------

void Index::apply(std::span<const Event> events) {
  const auto key_of = [&](size_t i) -> const BlockKey& { return events[i].block.key; };
  for_each(events.size(), key_of, [&](size_t i, uint64_t hashed) {
    const auto& [block, incarnation] = events[i];
    if (!live(incarnation)) return true;
    Table& table = table_of(hashed);
    const std::lock_guard lock(table.mutex);
    if (block.tier == TierKind::kNone) {
      remove(table, hashed, block.key, incarnation);
    } else {
      add(table, hashed, block.key, incarnation, block.tier);
    }
    return true;
  });
}

void Index::add(Table& table, uint64_t hashed, const BlockKey& key, Incarnation incarnation,
                TierKind tier) {
  const Incarnation replica = tier == TierKind::kDisk ? incarnation | kOnDisk : incarnation;
  const uint32_t at = find(table, hashed, key);
  if (at == kAbsent) {
    if (is_full(table.num_keys + uint64_t{1}, table.tags.size())) rebuild(table);
    place(table, hashed, {key, {replica, kNone, kNone}});
    return;
  }
  auto& replicas = table.entries[at].replicas;
  auto place_for =
      std::ranges::find_if(replicas, [&](Incarnation i) { return is_of(i, incarnation); });
  if (place_for == replicas.end() && !table.more.contains(key))
    place_for = std::ranges::find_if(replicas, [&](Incarnation i) { return !live(i); });
  if (place_for != replicas.end()) {
    *place_for = replica;
    return;
  }
  std::vector<Incarnation>& more = table.more[key];
  std::erase_if(more, [&](Incarnation i) { return !live(i) || is_of(i, incarnation); });
  more.push_back(replica);
}

void Index::remove(Table& table, uint64_t hashed, const BlockKey& key, Incarnation incarnation) {
  const uint32_t at = find(table, hashed, key);
  if (at == kAbsent) return;
  const auto its = [&](Incarnation i) { return is_of(i, incarnation); };
  std::ranges::replace_if(table.entries[at].replicas, its, kNone);
  if (const auto more = table.more.find(key); more != table.more.end()) {
    std::erase_if(more->second, its);
    if (more->second.empty()) table.more.erase(more);
  }
  if (!held(table, table.entries[at])) {
    table.more.erase(key);
    erase(table, at);
  }
}

// ---- questions ---------------------------------------------------------------------------------

void Index::prefetch_entry(uint64_t hashed) const {
  const Table& table = table_of(hashed);
  const uint32_t at = home(hashed, table.capacity.load(std::memory_order_relaxed));
  __builtin_prefetch(table.tags_at.load(std::memory_order_relaxed) + at);
  const auto* const entry =
      reinterpret_cast<const uint8_t*>(table.entries_at.load(std::memory_order_relaxed) + at);
  __builtin_prefetch(entry);
  __builtin_prefetch(entry + 64);
}

// Calls use(i, hash of key i) in order until it is false. Meanwhile it brings into the cache what
// later keys need: first their tables, then their entries.
template <class KeyOf, class Use>
void Index::for_each(size_t count, KeyOf&& key_of, Use&& use) const {
  std::array<uint64_t, 2 * kAhead> hashes;
  for (size_t i = 0; i < count + hashes.size(); ++i) {
    if (i >= hashes.size() && !use(i - hashes.size(), hashes[i % hashes.size()])) return;
    if (i >= kAhead && i - kAhead < count) prefetch_entry(hashes[(i - kAhead) % hashes.size()]);
    if (i >= count) continue;
    const uint64_t hashed = hashes[i % hashes.size()] = hash(key_of(i));
    const auto* const table = reinterpret_cast<const uint8_t*>(&table_of(hashed));
    __builtin_prefetch(table);
    __builtin_prefetch(table + 64);
  }
}

// REQUIRES: the table's mutex held.
Holders Index::holders_at(const Table& table, uint32_t at, bool hidden_too) const {
  Holders found;
  const auto take = [&](Incarnation replica, bool on_disk) {
    if (!live(replica) || ((replica & kOnDisk) != 0) != on_disk) return;
    const Life& of = life(replica & ~kOnDisk);
    if (!hidden_too && of.hidden.load(std::memory_order_relaxed)) return;
    const NodeNumber node = of.node;
    if (std::ranges::find(found.nodes, node) != found.nodes.end()) return;
    found.nodes.push_back(node);
    found.on_disk += on_disk ? 1 : 0;
  };
  const auto more = table.more.find(table.entries[at].key);
  for (const bool on_disk : {false, true}) {
    for (const Incarnation replica : table.entries[at].replicas) take(replica, on_disk);
    if (more == table.more.end()) continue;
    for (const Incarnation replica : more->second) take(replica, on_disk);
  }
  return found;
}

Holders Index::holders(const BlockKey& key, uint64_t hashed, bool hidden_too) const {
  const Table& table = table_of(hashed);
  const std::lock_guard lock(table.mutex);
  const uint32_t at = find(table, hashed, key);
  return at == kAbsent ? Holders() : holders_at(table, at, hidden_too);
}

bool Index::is_lost(const BlockKey& key) const {
  const uint64_t hashed = hash(key);
  const Table& table = table_of(hashed);
  const std::lock_guard lock(table.mutex);
  const uint32_t at = find(table, hashed, key);
  return at != kAbsent && holders_at(table, at).nodes.empty();
}

std::vector<std::pair<BlockKey, Holders>> Index::list(size_t number) const {
  const Table& table = tables_[number];
  const std::lock_guard lock(table.mutex);
  std::vector<std::pair<BlockKey, Holders>> all;
  for (uint32_t at = 0; at < table.tags.size(); ++at) {
    if (table.tags[at] == 0) continue;
    Holders found = holders_at(table, at);
    if (!found.nodes.empty()) all.emplace_back(table.entries[at].key, std::move(found));
  }
  return all;
}

std::vector<Holders> Index::locate(std::span<const BlockKey> keys, bool run) const {
  std::vector<Holders> found;
  const auto key_of = [&](size_t i) -> const BlockKey& { return keys[i]; };
  for_each(keys.size(), key_of, [&](size_t i, uint64_t hashed) {
    found.push_back(holders(keys[i], hashed));
    if (!run || !found.back().nodes.empty()) return true;
    found.pop_back();
    return false;
  });
  return found;
}

std::vector<Holders> Index::locate_with_hidden(std::span<const BlockKey> keys) const {
  std::vector<Holders> found;
  const auto key_of = [&](size_t i) -> const BlockKey& { return keys[i]; };
  for_each(keys.size(), key_of, [&](size_t i, uint64_t hashed) {
    found.push_back(holders(keys[i], hashed, true));
    return true;
  });
  return found;
}

std::vector<NodeRun> Index::match(std::span<const BlockKey> keys) const {
  std::vector<NodeRun> runs;
  const auto key_of = [&](size_t i) -> const BlockKey& { return keys[i]; };
  for_each(keys.size(), key_of, [&](size_t i, uint64_t hashed) {
    const std::vector<NodeNumber> nodes = holders(keys[i], hashed).nodes;
    if (i == 0) {
      for (const NodeNumber node : nodes) runs.push_back({node, 0});
    }
    bool any = false;
    for (NodeRun& run : runs) {
      if (run.blocks != i || std::ranges::find(nodes, run.node) == nodes.end()) continue;
      ++run.blocks;
      any = true;
    }
    return any;
  });
  std::ranges::stable_sort(runs, std::greater(), &NodeRun::blocks);
  return runs;
}

// ---- upkeep ------------------------------------------------------------------------------------

bool Index::sweep() {
  Table& table = tables_[swept_];
  const std::lock_guard lock(table.mutex);
  const auto dead = [&](size_t at) {
    return table.tags[at] != 0 && !held(table, table.entries[at]);
  };
  for (size_t at = 0; at < table.tags.size(); ++at) {
    if (!dead(at)) continue;
    rebuild(table);
    break;
  }
  swept_ = (swept_ + 1) % kTables;
  return swept_ == 0;
}

IndexUsage Index::usage() const {
  IndexUsage usage;
  for (size_t i = 0; i < kTables; ++i) {
    const Table& table = tables_[i];
    const std::lock_guard lock(table.mutex);
    usage.keys += table.num_keys;
    for (const auto& [key, more] : table.more) usage.replicas += more.size();
    usage.bytes += table.tags.size() * (1 + sizeof(Entry));
  }
  return usage;
}

}  // namespace kvstore
