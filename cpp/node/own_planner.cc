#include "node/own_planner.h"

#include "values/notices.h"

#include "values/system.h"

namespace kvstore {
namespace {

constexpr Nanos kStepPause = 100 * kMillisecond;
// The eviction plan is updated whenever newly written data reaches 1/256 of the pool's size.
constexpr uint64_t kStepShare = 256;
constexpr size_t kUnplannedKeysMax = wire::kPromptKeysMax / 4;
constexpr size_t kVictimsPerStep = 4096;
// A node keeps one log of block changes for each master. A standalone node has no masters, so log 0
// is free for this planner to use.
constexpr size_t kLog = 0;

}  // namespace

void OwnPlanner::add(wire::Prompt prompt, Nanos now) {
  if (!on_ || prompt.keys.size() < 2) return;
  prompts_.add(std::move(prompt), now);
  const Nanos due = due_.load(std::memory_order_relaxed);
  if (due == kNever || now >= due || prompts_.num_keys() > kUnplannedKeysMax) step(now);
}

void OwnPlanner::before_put(Nanos now) {
  if (prompts_.num_keys() > 0 || now >= due_.load(std::memory_order_relaxed) ||
      blocks_.table.counters().committed_bytes.load() >= due_bytes_.load(std::memory_order_relaxed))
    step(now);
}

void OwnPlanner::step(Nanos now) {
  const std::lock_guard lock(mutex_);
  now_ = std::max(now_, now);
  try {
    if (plan_ == nullptr) plan_ = std::make_unique<Plan>(*this, random_id().high);
    spaces_ = blocks_.hints.spaces();
    take_changes();
    plan_->set_room(room());
    // Limit the number of evictions, so that one call cannot take too long. The policy may ask for
    // very many, for example after a clear.
    size_t victims_left = kVictimsPerStep + prompts_.num_keys();
    prompts_.feed(*plan_, SIZE_MAX, [](const std::string&) { return Plan::Tenant{0}; });
    if (now_ - scrubbed_at_ >= kStepPause) {
      // Make the policy forget blocks that no longer exist. It can miss some removals when the
      // node's change log overflows.
      plan_->scrub();
      scrubbed_at_ = now_;
    }
    while (victims_left > 0 && plan_->evict_one()) --victims_left;
    blocks_.hints.apply(terms_of(*plan_, now_), now_);
  } catch (const std::bad_alloc&) {
    plan_.reset();
    add_notice("warning", "the adaptive policy ran out of memory, and has reset its statistics");
  }
  due_.store(now_ + kStepPause);
  due_bytes_.store(blocks_.table.counters().committed_bytes.load() + pool_bytes_ / kStepShare);
}

// Tells the eviction policy which blocks the node has added or dropped.
void OwnPlanner::take_changes() {
  for (uint32_t number = 0; number < kStripes; ++number) {
    const StripeChanges changes =
        blocks_.change_log.take(blocks_.stripes.lock_number(number), kLog);
    for (const BlockEvent& event : changes.events) {
      const auto retain = plan_->moved(event.key, event.tier != TierKind::kNone);
      if (retain && event.tier == TierKind::kMemory)
        blocks_.hints.classify(event.key, retain, spaces_, now_, std::nullopt);
    }
  }
}

Plan::Room OwnPlanner::room() const {
  const Tier* const tier = blocks_.tier_index.tier();
  const uint64_t ssd_bytes = tier == nullptr ? 0 : tier->usage().capacity_bytes;
  return {free_blocks(blocks_.free_bytes(), blocks_.mean_block_bytes()),
          static_cast<double>(ssd_bytes) / static_cast<double>(ssd_bytes + pool_bytes_)};
}

bool OwnPlanner::holds(const BlockKey& key) {
  for (size_t rank = 0; rank < num_shards(key); ++rank) {
    if (!blocks_.hints.classify(shard_of(key, rank), std::nullopt, spaces_, now_, std::nullopt))
      return false;
  }
  return true;
}

std::vector<bool> OwnPlanner::classify(std::span<const BlockKey> keys, bool retain) {
  std::vector<bool> held(keys.size(), true);
  const uint64_t batch = retain ? blocks_.clock.next(now_) : 0;
  for (size_t i = 0; i < keys.size(); ++i) {
    for (size_t rank = 0; rank < num_shards(keys[i]); ++rank) {
      if (!blocks_.hints.classify(shard_of(keys[i], rank), retain, spaces_, now_,
                                  EvictionHints::stamp_in(batch, i)))
        held[i] = false;
    }
  }
  return held;
}

std::string OwnPlanner::audit() {
  const std::lock_guard lock(mutex_);
  return plan_ == nullptr ? "" : plan_->audit();
}

}  // namespace kvstore
