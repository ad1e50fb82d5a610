#include "eviction/prompts.h"

#include "transfer/group_match.h"

namespace kvstore {

wire::Prompt prompt_of_groups(std::span<const BlockKey> chain, std::span<const wire::Group> groups,
                              uint16_t rank) {
  const wire::Group& first = groups.front();
  std::vector<BlockKey> own = keys_of_group(chain, first, {rank, first.sizes.front()});
  if (groups.size() == 1 || own.empty()) return {std::move(own)};
  // `end` is the position in `chain` where the first KV cache group's last full block ends.
  const size_t end = own.size() * first.step;
  std::vector<std::pair<size_t, BlockKey>> by_end;
  for (size_t i = 0; i + 1 < own.size(); ++i) by_end.emplace_back((i + 1) * first.step, own[i]);
  for (const wire::Group& group : groups.subspan(1)) {
    size_t block = group.window == 0 ? 0 : (end - std::min<size_t>(end, group.window)) / group.step;
    // Sliding-window blocks are useless after the next turn of a conversation. A prompt is evicted
    // from its end, so sort these blocks towards the end.
    for (const BlockKey& key :
         keys_of_group(chain, group, {0, group.sizes.front()}, block, end / group.step))
      by_end.emplace_back(group.window == 0 ? ++block * group.step : end + 1, key);
  }
  std::ranges::stable_sort(by_end, {}, &std::pair<size_t, BlockKey>::first);
  // Engines always save the last block of the first KV cache group. Make it the prompt's final key.
  std::vector<BlockKey> all(by_end.size() + 1, own.back());
  std::ranges::transform(by_end, all.begin(), &std::pair<size_t, BlockKey>::second);
  const auto has_window = [](const wire::Group& group) { return group.window > 0; };
  return {.keys = std::move(all), .needs_tail = std::ranges::any_of(groups, has_window)};
}

size_t num_shards(const BlockKey& key) { return Plan::is_shard(key) ? world_size_of(key) : 1; }

wire::EvictionPlan terms_of(const Plan& plan, Nanos now) {
  wire::EvictionPlan terms{{}, plan.is_active()};
  terms.gain_ppm = std::llround(plan.gain() * 1e6);
  if (!terms.is_active) return terms;
  terms.horizon = std::max<Nanos>(0, now - plan.horizon());
  terms.oldest = std::max<Nanos>(0, now - plan.oldest_use());
  return terms;
}

void Prompts::add(wire::Prompt prompt, Nanos now) {
  size_t work = 0;
  std::erase_if(prompt.keys,
                [&](const BlockKey& key) { return (work += work_for(key)) > kBatchBlocksMax; });
  if (prompt.keys.size() < 2) return;  // A single key is a standalone object, not a prompt.
  const std::lock_guard lock(mutex_);
  const size_t keys = num_keys() + prompt.keys.size();
  if (keys > wire::kPromptKeysMax) return;
  queue_.push_back({std::move(prompt), now});
  num_keys_.store(keys, std::memory_order_relaxed);
}

std::vector<wire::Prompt> Prompts::take_all() {
  const std::lock_guard lock(mutex_);
  std::vector<wire::Prompt> prompts;
  for (Queued& each : std::exchange(queue_, {})) prompts.push_back(std::move(each.prompt));
  num_keys_.store(0, std::memory_order_relaxed);
  return prompts;
}

void Prompts::feed(Plan& plan, size_t work_max,
                   const std::function<Plan::Tenant(const std::string&)>& tenant) {
  for (size_t work = 0; work < work_max;) {
    std::unique_lock lock(mutex_);
    if (queue_.empty()) return;
    const auto [prompt, time] = std::move(queue_.front());
    queue_.pop_front();
    num_keys_.fetch_sub(prompt.keys.size(), std::memory_order_relaxed);
    lock.unlock();
    last_fed_at_ = time;
    work += prompt.keys.size() * work_for(prompt.keys.front());
    if (prompt.extends) {
      plan.extended(prompt.keys);
    } else {
      plan.matched(prompt.keys, prompt.skip, tenant(prompt.tenant), time, prompt.needs_tail);
    }
  }
}

}  // namespace kvstore
