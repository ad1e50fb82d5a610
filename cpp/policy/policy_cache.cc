#include "policy/policy_cache.h"

#include <algorithm>

namespace kvstore {
namespace {

constexpr SizeClass kOnlyClass = 0;
constexpr uint64_t kRequestMicroseconds = 64;  // between requests of the same time

uint64_t scrambled(uint64_t name) {
  name = (name + 1) * 0x9E3779B97F4A7C15ULL;
  name = (name ^ name >> 29) * 0xBF58476D1CE4E5B9ULL;
  return name ^ name >> 32;
}

}  // namespace

PolicyCache::Used PolicyCache::use(std::span<const uint64_t> names, uint64_t time) {
  Used used;
  const auto missing =
      std::ranges::find_if(names, [this](uint64_t name) { return !ids_.contains(name); });
  used.hits = static_cast<size_t>(missing - names.begin());
  // As a client does it: a look-up, if there is something to read, then a put of the whole chain.
  if (adaptive_) batch_ = std::max(batch_ + kRequestMicroseconds, kFirstBatch + time);
  if (used.hits > 0) ++batch_;
  if (adaptive_) adaptive_->read(links_of(names.first(used.hits)), batch_, false);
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
    if (adaptive_) adaptive_->insert(dense_entry(id), kOnlyClass, batch_);
  }
  if (adaptive_) {
    adaptive_->put(links_of(names), used.hits, batch_, false);
    if (used.hits < names.size()) adaptive_->protect(dense_entry(ids_.at(names.back())));
    adaptive_->resize(capacity_);
    adaptive_->committed(names.size() - used.hits, batch_);
  }
  while (ids_.size() > capacity_) evict(&used.evicted);
  return used;
}

void PolicyCache::remove_if(const std::function<bool(uint64_t name)>& goes) {
  std::erase_if(ids_, [&](const auto& held) {
    const auto [name, id] = held;
    if (!goes(name)) return false;
    if (adaptive_) adaptive_->erase(dense_entry(id), scrambled(name), false);
    policy_.erase(id, kOnlyClass);
    vacant_.push_back(id);
    return true;
  });
}

std::vector<ChainLink> PolicyCache::links_of(std::span<const uint64_t> names) const {
  std::vector<ChainLink> links(names.size());
  std::ranges::transform(names, links.begin(), [this](uint64_t name) {
    return ChainLink{scrambled(name), dense_entry(ids_.at(name))};
  });
  return links;
}

void PolicyCache::evict(std::vector<uint64_t>* evicted) {
  unsigned list = rule_.first(kOnlyClass);
  while (!policy_.victim(kOnlyClass, list)) list = (list + 1) % rule_.num_lists();
  const auto worst = adaptive_ ? adaptive_->victim(kOnlyClass) : std::nullopt;
  const uint32_t id = worst ? dense_id(worst->entry) : *policy_.victim(kOnlyClass, list);
  if (adaptive_) adaptive_->erase(dense_entry(id), scrambled(names_[id]), true);
  policy_.erase(id, kOnlyClass);
  policy_.evicted(id, names_[id]);
  ids_.erase(names_[id]);
  evicted->push_back(names_[id]);
  vacant_.push_back(id);
}

}  // namespace kvstore
