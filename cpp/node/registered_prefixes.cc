#include "node/registered_prefixes.h"

#include "eviction/quotas.h"
#include "values/chain.h"

namespace kvstore {
namespace {

// A long prompt is marked as used again after writes fill 1/64 of the pool. This renews its
// protection from eviction, which would end at 1/32 (policy/grace.h).
constexpr uint64_t kRefreshPoolDivisor = 64;
// In used_bytes(), reading 8 bytes counts the same as writing 1 byte. Writes matter more because
// they cause evictions.
constexpr uint64_t kReadBytesPerWrittenByte = 8;

// Returns the limit on the total number of keys in registered prefixes. Each key takes 34 to 68
// bytes.
size_t keys_max(uint64_t pool_bytes) {
  return std::clamp<size_t>(pool_bytes >> 14, 1 << 20, 1 << 23);
}

uint64_t name_of(const Namespace& space, uint64_t id) { return id ^ mix(space.id + uint64_t{1}); }
size_t weight_of(const RegisteredPrefix& chain) { return chain.keys.size() + 8; }

}  // namespace

uint64_t RegisteredPrefixes::used_bytes() const {
  return used_bytes_.load(std::memory_order_relaxed) / kReadBytesPerWrittenByte +
         table_.counters().committed_bytes.load();
}

void RegisteredPrefixes::note_touches(const Namespace& space, size_t blocks) {
  if (blocks == 0) return;
  const int64_t mean_bytes = space.bytes.load() / std::max<int64_t>(1, space.blocks.load());
  note_use(blocks * static_cast<uint64_t>(mean_bytes));
}

// Returns whether the prefix's access times need refreshing. A short prefix is always refreshed,
// since that is cheap. A long one is refreshed only after enough time or traffic.
bool RegisteredPrefixes::is_stale(const RegisteredPrefix& chain, const Namespace& space,
                                  Nanos now) const {
  const Tenant* const tenant = space.tenant.load();
  const uint64_t room = tenant != nullptr && tenant->dram.has_quota()
                            ? static_cast<uint64_t>(tenant->dram.bytes())
                            : pool_bytes_;
  const Nanos ttl =
      planned_.is_active(clock_.current()) ? timing.cluster.chain_stamp : timing.cluster.chain_ttl;
  // Randomize the threshold, so that the TP ranks do not always refresh their blocks in the same
  // order. In a fixed order, LRU would always evict the same rank's blocks first.
  const uint64_t most =
      room / kRefreshPoolDivisor - mix(chain.batch) % (room / kRefreshPoolDivisor / 2 + 1);
  return chain.keys.size() < kLongChainBlocks || now - chain.stamped_at >= ttl ||
         used_bytes() - chain.used_bytes >= most;
}

RegisteredPrefix RegisteredPrefixes::begin(bool hands_over, Nanos now) {
  return {{}, {}, clock_.next(now), now, used_bytes(), 0, hands_over};
}

std::optional<RegisteredPrefix> RegisteredPrefixes::resume(const Namespace& space, uint64_t id,
                                                           bool hands_over, Nanos now) {
  std::unique_lock lock(mutex_);
  const auto at = by_name_.find(name_of(space, id));
  if (at == by_name_.end()) return std::nullopt;
  RegisteredPrefix chain = take(at->second);
  lock.unlock();
  if (chain.hands_over == hands_over && !is_stale(chain, space, now)) return chain;
  RegisteredPrefix fresh = begin(hands_over, now);
  stripes_.for_keys(chain.keys, space, [&](size_t i, const BlockName& name) {
    fresh.num_held += table_.touch(name, make_stamp(fresh.batch, chain.depths[i]), false) ? 1 : 0;
    return true;
  });
  if (hands_over) planned_.hand_over(chain.keys, space);
  fresh.has_lost = chain.has_lost || fresh.num_held < chain.num_held;
  fresh.keys = std::move(chain.keys);
  fresh.depths = std::move(chain.depths);
  return fresh;
}

bool RegisteredPrefixes::add(RegisteredPrefix& chain, const BlockName& name, size_t depth,
                             bool used) {
  const bool held = table_.touch(name, make_stamp(chain.batch, depth), used);
  if (!chain.keys.empty() && chain.keys.back() == name.key && chain.depths.back() == depth)
    return held;
  append(chain, name.key, depth, held);
  return held;
}

// Records the key even if its block is missing, because a client may still be writing that block.
void RegisteredPrefixes::append(RegisteredPrefix& chain, const BlockKey& key, size_t depth,
                                bool held) {
  chain.keys.push_back(key);
  chain.depths.push_back(static_cast<uint16_t>(depth));
  chain.num_held += held ? 1 : 0;
}

void RegisteredPrefixes::keep(const Namespace& space, RegisteredPrefix chain, Nanos now) {
  if (chain.keys.empty() || chain.keys.size() > kBatchBlocksMax) return;
  const uint64_t name = name_of(space, chain_id(chain.keys.back(), chain.depths.back()));
  std::list<Kept> one;
  one.push_back({name, now, std::move(chain)});
  const std::lock_guard lock(mutex_);
  if (const auto same = by_name_.find(name); same != by_name_.end()) take(same->second);
  by_name_.emplace(name, one.begin());
  num_keys_ += weight_of(one.front().chain);
  kept_.splice(kept_.end(), one);
  while (num_keys_ > keys_max(pool_bytes_) || now - kept_.front().since > timing.cluster.chain_ttl)
    take(kept_.begin());
}

RegisteredPrefix RegisteredPrefixes::take(std::list<Kept>::iterator kept) {
  RegisteredPrefix chain = std::move(kept->chain);
  num_keys_ -= weight_of(chain);
  by_name_.erase(kept->name);
  kept_.erase(kept);
  return chain;
}

}  // namespace kvstore
