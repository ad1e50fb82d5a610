#include "policy/plan.h"

namespace kvstore {
namespace {

// Blocks are marked for eviction in advance, because the marks take time to reach the nodes. These
// constants say what fraction of each tier is marked. The SSD's fraction is larger, because the SSD
// frees space in large chunks.
constexpr double kDramAhead = 1.0 / 48, kSsdAhead = 1.0 / 16;
// If too few blocks were marked for eviction, the Plan class adds a safety margin of up to 1/8 of
// the cache. The margin shrinks by about 1/4 each time the cache's contents are replaced.
constexpr double kShortfallMax = 1.0 / 8, kShortfallFills = 4;
constexpr size_t kAwaitedVictimsMax = 1 << 17, kScrubbedAtOnce = 512;
constexpr Nanos kRepeatWithin = 2 * kMillisecond, kSavedWithin = 30'000 * kMillisecond;

Nanos time_of(Ticks ticks) { return static_cast<Nanos>(ticks << kTickBits) * 1'000; }

}  // namespace

// ---- records -----------------------------------------------------------------------------------

Plan::Link Plan::link_of(const BlockKey& key) {
  const uint64_t name = name_of(key);
  if (const auto at = ids_.find(name); at != ids_.end()) return {at->second, name};
  if (vacant_.empty()) {
    records_.emplace_back();
    vacant_.push_back(static_cast<BlockId>(records_.size() - 1));
  }
  const BlockId id = ids_[name] = vacant_.back();
  vacant_.pop_back();
  records_[id] = {first_shard(key), 0, State::kLost};
  return {id, name};
}

void Plan::set_state(BlockId id, State state) {
  const State before = std::exchange(records_[id].state, state);
  if ((before == State::kHeld) == (state == State::kHeld)) return;
  size_t& num_held = shares_[policy_.share_of(id)].num_held;
  num_held = state == State::kHeld ? num_held + 1 : num_held - 1;
}

void Plan::forget_if_needless(BlockId id) {
  if (records_[id].state != State::kLost || policy_.keeps(id)) return;
  vacant_.push_back(id);
  ids_.erase(name_of(records_[id].key));
  records_[id].state = State::kVacant;
}

void Plan::classify(std::span<const BlockId> ids, bool retain) {
  if (ids.empty()) return;
  std::vector<BlockKey> keys;
  keys.reserve(ids.size());
  for (const BlockId id : ids) keys.push_back(records_[id].key);
  const std::vector<bool> held = store_.classify(keys, retain);
  for (size_t i = 0; i < ids.size(); ++i) {
    if (held[i]) set_state(ids[i], State::kHeld);
    if (!held[i] && records_[ids[i]].state == State::kHeld) set_state(ids[i], State::kLost);
    if (!retain && records_[ids[i]].state == State::kAwaited)
      awaited_victims_.emplace_back(ids[i], policy_.last_use(ids[i]));
    forget_if_needless(ids[i]);
  }
  for (; awaited_victims_.size() > kAwaitedVictimsMax; awaited_victims_.pop_front()) {
    const auto [id, since] = awaited_victims_.front();
    // This queue entry is outdated if its block has been stored or looked up in the meantime.
    if (records_[id].state != State::kAwaited || policy_.last_use(id) != since) continue;
    set_state(id, State::kLost);
    forget_if_needless(id);
  }
}

// ---- prompts -----------------------------------------------------------------------------------

// Returns whether this lookup duplicates an earlier one for the same request. The router and every
// engine rank may look up the same prompt, and those duplicates must not count as reuse.
bool Plan::is_repeat(const BlockKey& end, Nanos time) {
  const uint64_t name = name_of(end);
  auto& [last_name, last_time] = recent_lookups_[name % recent_lookups_.size()];
  const bool same = std::exchange(last_name, name) == name;
  if (const Nanos pause = time - std::exchange(last_time, time); same && pause < kRepeatWithin)
    return true;
  const auto at = ids_.find(name);
  return at != ids_.end() && records_[at->second].state == State::kAwaited &&
         time - time_of(policy_.last_use(at->second)) < kSavedWithin;
}

void Plan::matched(std::span<const BlockKey> chain, size_t skip, Tenant tenant, Nanos time,
                   bool needs_tail) {
  // Ignore a lookup of a single key, because that is a standalone object and not a prompt.
  if (skip >= chain.size() || chain.size() < 2) return;
  if (is_repeat(chain.back(), time)) return;
  now_ = std::max(now_ + 1, static_cast<Ticks>(time / 1'000) >> kTickBits);
  const AdaptivePolicy::Share share = share_of(tenant);
  std::vector<Link> links;
  links.reserve(chain.size());
  for (const BlockKey& key : chain) {
    const Link link = link_of(key);
    // A repeated key means that the prompt is malformed. Ignore the rest of the prompt.
    if (std::exchange(records_[link.id].named, true)) break;
    if (records_[link.id].state == State::kHeld && policy_.share_of(link.id) != share) {
      --shares_[policy_.share_of(link.id)].num_held;
      ++shares_[share].num_held;
    }
    links.push_back(link);
  }
  skip = std::min(skip, links.size() - 1);
  policy_.use(links, skip, share, now_, needs_tail);
  count_hits(links, skip, tenant, needs_tail);
  shares_[share].lru.add(now_, links.size());
  std::vector<BlockId> added;
  for (const Link& link : links) {
    Record& record = records_[link.id];
    record.named = false;
    record.tenant = tenant;
    if (record.state == State::kLost) record.state = State::kAwaited;
    if (!link.was_kept) added.push_back(link.id);
  }
  classify(added, true);
}

// Counts this prompt's hits under the adaptive policy and under LRU, so that the better policy can
// be chosen.
void Plan::count_hits(std::span<const Link> links, size_t skip, Tenant tenant, bool needs_tail) {
  Share& own = shares_[share_of(tenant)];
  // Tenants share one simulated LRU cache, but a tenant gets its own while it is at its quota. This
  // tenant may have blocks in both caches, so search both.
  Share& other = shares_[share_of(tenant) == 0 && shares_.contains(tenant) ? tenant : 0];
  own.lru.trim(capacity_of(own));
  size_t plan_end = skip, lru_end = skip, never_seen = 0;
  for (size_t depth = 0; depth < links.size(); ++depth) {
    const Link& link = links[depth];
    const bool in_lru = link.since && (own.lru.take(*link.since) || other.lru.take(*link.since));
    const State state = records_[link.id].state;
    // Decide whether the block is a hit under the adaptive policy. If that policy is in use, check
    // whether the block is really stored. If not, check whether the policy would have kept it.
    const bool in_plan =
        is_active() && state != State::kAwaited ? state == State::kHeld : link.was_kept;
    if (depth >= skip && !link.since) ++never_seen;
    if (depth == lru_end && in_lru) ++lru_end;
    if (depth == plan_end && in_plan) ++plan_end;
  }
  // With sliding-window attention or recurrent state, a cached prompt is useless without its last
  // blocks. If they were evicted, count no hits.
  for (size_t* const end : {&plan_end, &lru_end}) {
    if (needs_tail && *end < links.size() && links[*end].since) *end = skip;
  }
  double capacity = 0;
  for (const auto& [number, share] : shares_) capacity += static_cast<double>(share.num_held);
  selector_.count({static_cast<double>(links.size() - skip), static_cast<double>(never_seen),
                   static_cast<double>(plan_end) - static_cast<double>(lru_end)},
                  capacity);
  policy_.set_horizon(shares_[largest_share()].lru.horizon());
}

void Plan::extended(std::span<const BlockKey> keys) {
  const auto first = keys.empty() ? ids_.end() : ids_.find(name_of(keys.front()));
  if (first == ids_.end()) return;
  BlockId parent = first->second;
  std::vector<BlockId> retain, evict_first;
  for (const BlockKey& key : keys.subspan(1)) {
    const size_t known = ids_.size();
    const Link link = link_of(key);
    if (ids_.size() > known) {
      const Ticks since = policy_.extend(parent, link);
      shares_[policy_.share_of(link.id)].lru.join(since);
      records_[link.id].tenant = records_[parent].tenant;
      records_[link.id].state = State::kAwaited;
      (policy_.keeps(link.id) ? retain : evict_first).push_back(link.id);
    }
    parent = link.id;
  }
  classify(retain, true);
  classify(evict_first, false);
}

// ---- the store ---------------------------------------------------------------------------------

std::optional<bool> Plan::moved(const BlockKey& key, bool arrived) {
  const auto at = ids_.find(name_of(key));
  if (at == ids_.end()) return std::nullopt;
  const BlockId id = at->second;
  const bool retain = policy_.keeps(id);
  if (arrived) set_state(id, State::kHeld);
  if (!arrived && records_[id].state == State::kHeld && !store_.holds(key)) {
    note_loss(policy_.share_of(id), retain);
    set_state(id, State::kLost);
    forget_if_needless(id);
  }
  return retain;
}

// Records that a block has left the cache. `retain` is true if the policy wanted to keep it.
void Plan::note_loss(AdaptivePolicy::Share number, bool retain) {
  Share& share = shares_[number];
  const double block = 1 / static_cast<double>(share.num_held);
  share.shortfall *= 1 - block / kShortfallFills;
  // If a node had to evict a block that we wanted to keep, we have marked too few blocks for
  // eviction. Mark more from now on, unless the cause was a prompt too long for the cache.
  if (retain && is_active() && policy_.size(number) <= share.num_held)
    share.shortfall = std::min(kShortfallMax, share.shortfall + block);
}

void Plan::scrub() {
  for (size_t blocks = std::min(kScrubbedAtOnce, records_.size()); blocks > 0; --blocks) {
    const auto id = static_cast<BlockId>(scrubbed_++ % records_.size());
    const Record& record = records_[id];
    if (record.state == State::kVacant) continue;
    const State unless_held = record.state == State::kAwaited ? record.state : State::kLost;
    set_state(id, unless_held);
    policy_.move(id, shares_.try_emplace(share_of(record.tenant)).first->first);
    if (store_.holds(record.key)) set_state(id, State::kHeld);
    forget_if_needless(id);
  }
}

bool Plan::needs_victim(AdaptivePolicy::Share number) {
  const Share& share = shares_[number];
  const double ahead = std::lerp(kDramAhead, kSsdAhead, room_.ssd_share) + share.shortfall;
  return static_cast<double>(policy_.size(number)) >
         (1 - ahead) * static_cast<double>(capacity_of(share));
}

std::optional<BlockKey> Plan::evict_one() {
  const auto victim_of = [&](AdaptivePolicy::Share number) {
    last_share_ = number;
    return needs_victim(number) ? policy_.victim(number) : std::nullopt;
  };
  std::optional<BlockId> victim = victim_of(last_share_);
  for (auto at = shares_.begin(); !victim && at != shares_.end(); ++at)
    victim = victim_of(at->first);
  if (!victim) return std::nullopt;
  const BlockKey key = records_[*victim].key;
  policy_.evict(*victim, name_of(key));
  classify({&*victim, 1}, false);
  return key;
}

AdaptivePolicy::Share Plan::largest_share() const {
  const auto num_held = [](const auto& share) { return share.second.num_held; };
  return std::ranges::max_element(shares_, {}, num_held)->first;
}

Nanos Plan::horizon() const { return time_of(shares_.at(largest_share()).lru.horizon()); }

Nanos Plan::oldest_use() const { return time_of(policy_.oldest_use()); }

std::string Plan::audit() const {
  std::map<AdaptivePolicy::Share, size_t> held;
  for (const auto& [name, id] : ids_) {
    if (records_[id].state == State::kVacant) return "the plan names a vacant record";
    if (records_[id].state == State::kHeld) ++held[policy_.share_of(id)];
  }
  for (const auto& [number, share] : shares_) {
    if (held[number] != share.num_held) return "the plan miscounts the held blocks";
  }
  return ids_.size() + vacant_.size() == records_.size() ? policy_.audit()
                                                         : "the plan has lost an id";
}

}  // namespace kvstore
