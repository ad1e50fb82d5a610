#include "policy/policy_cache.h"

#include <algorithm>

namespace kvstore {
namespace {

constexpr SizeClass kOnlyClass = 0;

BlockKey key_of(uint64_t name) { return std::bit_cast<BlockKey>(std::array<uint64_t, 4>{name}); }
uint64_t name_of(const BlockKey& key) { return std::bit_cast<std::array<uint64_t, 4>>(key)[0]; }

}  // namespace

PolicyCache::Used PolicyCache::use(std::span<const uint64_t> names, uint64_t time) {
  Used used;
  const auto missing =
      std::ranges::find_if(names, [this](uint64_t name) { return !ids_.contains(name); });
  used.hits = static_cast<size_t>(missing - names.begin());
  // Do what a real client does: look up the prefix, read the cached blocks, then put the prompt.
  if (plan_) plan_for(names, time);
  if (used.hits > 0) ++batch_;
  for (size_t depth = 0; depth < used.hits; ++depth)
    policy_.touch(ids_.at(names[depth]), kOnlyClass, make_stamp(batch_, depth), true);
  ++batch_;
  for (size_t depth = 0; depth < names.size(); ++depth) {
    const Stamp stamp = make_stamp(batch_, depth);
    const auto held = ids_.find(names[depth]);
    if (held != ids_.end()) {
      policy_.touch(held->second, kOnlyClass, stamp, depth >= used.hits);
      continue;
    }
    uint32_t id = static_cast<uint32_t>(names_.size());
    if (vacant_.empty()) {
      names_.push_back(names[depth]);
    } else {
      id = vacant_.back();
      vacant_.pop_back();
      names_[id] = names[depth];
    }
    ids_.emplace(names[depth], id);
    policy_.insert(id, kOnlyClass, stamp, names[depth], false);
  }
  // Tell the adaptive policy that the prompt's blocks are stored. Start with the last block,
  // because blocks that are reported earlier are evicted earlier.
  for (size_t depth = plan_ ? names.size() : 0; depth-- > 0;)
    set_hint(ids_.at(names[depth]), plan_->moved(key_of(names[depth]), true));
  while (ids_.size() > capacity_) evict(&used.evicted);
  return used;
}

void PolicyCache::remove_if(const std::function<bool(uint64_t name)>& goes) {
  std::erase_if(ids_, [&](const auto& held) {
    const auto [name, id] = held;
    if (!goes(name)) return false;
    policy_.erase(id, kOnlyClass);
    vacant_.push_back(id);
    return true;
  });
  if (plan_ == nullptr) return;
  plan_ = std::make_unique<Plan>(*this, 0);
  std::ranges::fill(hints_, 0);
  evict_first_.clear();
}

void PolicyCache::plan_for(std::span<const uint64_t> names, uint64_t time) {
  std::vector<BlockKey> keys(names.size());
  std::ranges::transform(names, keys.begin(), key_of);
  plan_->set_room({capacity_ - std::min(capacity_, ids_.size()), ssd_share_});
  plan_->matched(keys, 0, 0, static_cast<Nanos>(time * 1'000));
  while (plan_->evict_one()) continue;
}

bool PolicyCache::holds(const BlockKey& key) { return ids_.contains(name_of(key)); }

std::vector<bool> PolicyCache::classify(std::span<const BlockKey> keys, bool retain) {
  std::vector<bool> held(keys.size());
  for (size_t i = 0; i < keys.size(); ++i) {
    const auto at = ids_.find(name_of(keys[i]));
    held[i] = at != ids_.end();
    if (held[i]) set_hint(at->second, retain);
  }
  return held;
}

void PolicyCache::set_hint(uint32_t id, std::optional<bool> retain) {
  hints_.resize(names_.size());
  if (hints_[id] > kRetain) evict_first_.erase(hints_[id]);
  hints_[id] = !retain ? 0 : *retain ? kRetain : ++last_hint_;
  if (hints_[id] > kRetain) evict_first_.emplace(hints_[id], id);
}

void PolicyCache::evict(std::vector<uint64_t>* evicted) {
  unsigned list = rule_.first(kOnlyClass);
  while (!policy_.victim(kOnlyClass, list)) list = (list + 1) % rule_.num_lists();
  uint32_t id = *policy_.victim(kOnlyClass, list);
  if (follows_plan() && hints_[id] != 0 && !evict_first_.empty()) id = evict_first_.begin()->second;
  policy_.erase(id, kOnlyClass);
  policy_.evicted(id, names_[id]);
  ids_.erase(names_[id]);
  evicted->push_back(names_[id]);
  vacant_.push_back(id);
  if (plan_ == nullptr) return;
  set_hint(id, std::nullopt);
  plan_->moved(key_of(names_[id]), false);
}

}  // namespace kvstore
