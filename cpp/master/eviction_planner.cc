#include "master/eviction_planner.h"

#include "values/causes.h"
#include "values/chain.h"
#include "values/timing.h"

namespace kvstore {
namespace {

// Victims are named ahead for this share of the nodes' memory, since verdicts take time to arrive.
constexpr uint64_t kAheadShare = 48;
// No more than this share of one node counts as spare, because one NIC cannot take all puts.
constexpr uint64_t kNodeShare = 8;
constexpr size_t kWorkPerExchange = 16384;  // on matches, and as much on victims
constexpr size_t kUnwantedMax = 1 << 16;    // in one generation
// Matches that no put follows leave blocks in the plan, so it may be larger than the nodes.
constexpr uint64_t kPlanFactor = 2, kPlanBlocksMin = 1 << 16;
constexpr SizeClass kAnySize = 0;
constexpr uint16_t kShardsMax = 256;

// A key that a program has made itself may end in any bytes, and then stands alone.
bool is_shard(const BlockKey& key) {
  return rank_of(key) < world_size_of(key) && world_size_of(key) <= kShardsMax;
}

// A key stands for all shards of its block, and each of them is looked up.
size_t work_for(const BlockKey& key) { return is_shard(key) ? (world_size_of(key) + 7U) / 8 : 1; }

uint64_t spare_bytes_of(const MemberVerdicts& node) {
  const uint64_t most = node.capacity_bytes / kNodeShare;
  const uint64_t free = std::min(node.load.free_bytes, node.capacity_bytes);
  return free + std::min(most, std::min(most, node.load.spare_bytes) + node.coming_bytes.load());
}

void count_coming(MemberVerdicts& node) {
  node.coming_bytes.store((node.num_unsent + node.num_sent) * node.block_bytes);
}

void leave_plan(MemberVerdicts& node) {
  node.capacity_bytes = node.num_unsent = node.num_sent = 0;
  node.unsent = {};
  count_coming(node);
}

uint64_t batch_at(Nanos time) { return static_cast<uint64_t>(time / 1'000); }
Nanos time_of(Ticks ticks) { return static_cast<Nanos>(ticks << kTickBits) * 1'000; }

}  // namespace

// ---- matches -----------------------------------------------------------------------------------

void EvictionPlanner::matched(wire::Prompt prompt, Nanos now, bool at_standby) {
  size_t work = 0;
  std::erase_if(prompt.keys,
                [&](const BlockKey& key) { return (work += work_for(key)) > kBatchBlocksMax; });
  if (prompt.keys.size() < 2) return;  // A single key is an object, not a chain.
  if (!at_standby) prompt.whole = !index_.locate({&prompt.keys.back(), 1}, true).empty();
  const std::lock_guard lock(queue_mutex_);
  if (num_queued_ + prompt.keys.size() > wire::kPromptKeysMax) return;
  num_queued_ += prompt.keys.size();
  queue_.push_back({std::move(prompt), now});
}

std::vector<wire::Prompt> EvictionPlanner::take_prompts() {
  const std::lock_guard lock(queue_mutex_);
  std::vector<wire::Prompt> prompts;
  for (Queued& each : std::exchange(queue_, {})) prompts.push_back(std::move(each.prompt));
  num_queued_ = 0;
  return prompts;
}

// A router, an engine and its ranks match the same request before it is put. That is no reuse, so
// a prompt counts once among those that have waited together, and not while its end is awaited.
void EvictionPlanner::take_matches() {
  std::unordered_set<uint64_t> ends;
  for (size_t work = 0; work < kWorkPerExchange;) {
    std::unique_lock lock(queue_mutex_);
    if (queue_.empty()) return;
    const Queued next = std::move(queue_.front());
    queue_.pop_front();
    num_queued_ -= next.prompt.keys.size();
    lock.unlock();
    const std::span<const BlockKey> chain = next.prompt.keys;
    const uint64_t end = name_of(chain.back());
    if (!ends.insert(end).second) continue;
    for (const BlockKey& key : chain) work += work_for(key);
    if (next.prompt.whole || std::exchange(plan_->awaited_at(end), end) != end)
      enter(chain, next.time);
  }
}

uint64_t EvictionPlanner::name_of(const BlockKey& key) const {
  const uint64_t mixed =
      hash_key(is_shard(key) ? with_rank(key, 0) : key, seed_) * 0xBF58476D1CE4E5B9ULL;
  return mixed ^ mixed >> 29;
}

// To the policy a match is a read of the known blocks, and a put of the rest.
void EvictionPlanner::enter(std::span<const BlockKey> chain, Nanos time) {
  Plan& plan = *plan_;
  std::vector<ChainLink> links;
  links.reserve(chain.size());
  size_t known = 0;
  for (const BlockKey& key : chain) {
    ChainLink& link = links.emplace_back(name_of(key));
    const auto at = plan.ids.find(link.name);
    if (at == plan.ids.end()) continue;
    link.entry = dense_entry(at->second);
    known += known + 1 == links.size() ? 1 : 0;
  }
  plan.policy.read(std::span(links).first(known), batch_at(time), false);
  std::vector<BlockKey> added;
  for (size_t i = known; i < chain.size(); ++i) {
    const auto [at, is_new] = plan.ids.try_emplace(links[i].name);
    if (is_new) {
      if (plan.vacant.empty()) {
        plan.vacant.push_back(static_cast<uint32_t>(plan.keys.size()));
        plan.keys.emplace_back();
      }
      at->second = plan.vacant.back();
      plan.vacant.pop_back();
      plan.keys[at->second] = added.emplace_back(chain[i]);
      plan.policy.insert(dense_entry(at->second), kAnySize, batch_at(time));
    }
    links[i].entry = dense_entry(at->second);
  }
  plan.policy.put(links, known, batch_at(time), false);
  plan.policy.matched(links.back().name);
  send_to_holders(added, true);
}

// ---- verdicts ----------------------------------------------------------------------------------

// A verdict that finds no room is lost. The node then evicts that block by its age.
void EvictionPlanner::send(MemberVerdicts& node, const BlockKey& key, bool wanted) {
  if (node.capacity_bytes == 0 || node.unsent.size() == wire::kVerdictsMax) return;
  node.unsent.push_back({key, wanted});
  if (wanted) return;
  spare_bytes_ -= spare_bytes_of(node);
  ++node.num_unsent;
  count_coming(node);
  spare_bytes_ += spare_bytes_of(node);
}

// Returns whether all shards of these blocks are held.
bool EvictionPlanner::send_to_holders(std::span<const BlockKey> blocks, bool wanted) {
  std::vector<BlockKey> shards;
  for (const BlockKey& key : blocks) {
    if (!is_shard(key)) shards.push_back(key);
    for (uint16_t rank = 0; is_shard(key) && rank < world_size_of(key); ++rank)
      shards.push_back(with_rank(key, rank));
  }
  bool all_held = true;
  const std::vector<Holders> found = index_.locate(shards, false);
  for (size_t i = 0; i < shards.size(); ++i) {
    all_held &= !found[i].nodes.empty();
    for (const NodeNumber number : found[i].nodes) {
      if (const auto at = members_->find(number); at != members_->end())
        send(at->second->verdicts, shards[i], wanted);
    }
  }
  return all_held;
}

void EvictionPlanner::note_arrival(MemberVerdicts& node, const BlockKey& key) {
  const uint64_t name = name_of(key);
  if (plan_->awaited_at(name) == name) plan_->awaited_at(name) = 0;
  if (plan_->ids.contains(name)) return send(node, key, true);
  if (plan_->unwanted.contains(name) || plan_->unwanted_before.contains(name))
    send(node, key, false);
}

// Returns the work done, which is zero if there is no victim.
size_t EvictionPlanner::evict_one() {
  Plan& plan = *plan_;
  const auto victim = plan.policy.victim(kAnySize);
  if (!victim) return 0;
  const uint32_t id = dense_id(victim->entry);
  const uint64_t name = name_of(plan.keys[id]);
  plan.policy.erase(victim->entry, name, true);
  plan.ids.erase(name);
  plan.vacant.push_back(id);
  if (!send_to_holders({&plan.keys[id], 1}, false)) {
    if (plan.unwanted.size() == kUnwantedMax)
      plan.unwanted_before = std::exchange(plan.unwanted, {});
    plan.unwanted.insert(name);
  }
  return work_for(plan.keys[id]);
}

// ---- reports -----------------------------------------------------------------------------------

void EvictionPlanner::add_up_room(Nanos now) {
  capacity_bytes_ = spare_bytes_ = blocks_ = 0;
  for (const auto& [number, member] : *members_) {
    MemberVerdicts& node = member->verdicts;
    if (now - node.reported_at > timing.plan_silence) leave_plan(node);
    capacity_bytes_ += node.capacity_bytes;
    spare_bytes_ += spare_bytes_of(node);
    blocks_ += node.block_bytes == 0 ? 0 : node.capacity_bytes / node.block_bytes;
  }
}

wire::EvictionPlan EvictionPlanner::exchange(const MemberTable& members, NodeNumber number,
                                             const NodeRoom& room,
                                             std::span<const BlockKey> arrived, bool leads,
                                             Nanos now) {
  has_nodes_.store(true, std::memory_order_relaxed);
  const std::lock_guard lock(mutex_);
  MemberVerdicts& node = members.at(number)->verdicts;
  if (!leads) {
    plan_.reset();
    leave_plan(node);
    return {};
  }
  if (plan_ == nullptr) plan_ = std::make_unique<Plan>();
  members_ = &members;
  node.capacity_bytes = room.capacity_bytes;
  node.block_bytes = room.block_bytes;
  node.load = room.load;
  node.reported_at = now;
  node.num_sent = 0;
  count_coming(node);
  add_up_room(now);
  take_matches();
  for (const BlockKey& key : arrived) note_arrival(node, key);
  for (size_t work = 0, last = 1; last > 0 && work < kWorkPerExchange; work += last) {
    const bool too_large = plan_->ids.size() > kPlanFactor * blocks_ + kPlanBlocksMin;
    last = too_large || spare_bytes_ < capacity_bytes_ / kAheadShare ? evict_one() : 0;
  }
  node.num_sent = std::exchange(node.num_unsent, 0);
  wire::EvictionPlan reply{std::exchange(node.unsent, {})};
  const Ticks horizon = plan_->policy.horizon();
  if (horizon == 0) return reply;
  reply.in_force = true;
  reply.horizon = std::max<Nanos>(0, now - time_of(horizon));
  reply.oldest = std::max<Nanos>(0, now - time_of(plan_->policy.oldest_use()));
  return reply;
}

}  // namespace kvstore
