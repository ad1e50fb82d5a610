#include "policy/policy.h"

#include <algorithm>

namespace kvstore {
namespace {

constexpr unsigned kUsesMax = 15;  // LFU's access counts saturate at this value.
constexpr size_t kAnchors = 512, kAnchoredDepthMin = 64;

size_t depth_of(Stamp stamp) { return static_cast<uint16_t>(~stamp); }

}  // namespace

unsigned PolicyRule::num_lists() const {
  if (planned) return 3;
  if (kind == PolicyKind::kLru || kind == PolicyKind::kAdaptive) return 1;
  return kind == PolicyKind::kTwoQueues ? 2 : kUsesMax;
}

unsigned PolicyRule::first(SizeClass size_class) const {
  const auto& held = held_[size_class];
  return held[1].load(std::memory_order_relaxed) >= held[0].load(std::memory_order_relaxed) &&
                 kind == PolicyKind::kTwoQueues
             ? 1
             : 0;
}

Stamp Policy::order(Stamp stamp) const {
  if (rule_.kind != PolicyKind::kLengthAware) return stamp;
  const uint64_t batch = stamp >> kDepthBits;
  const uint64_t depth = make_stamp(0, 0) - (stamp & make_stamp(0, 0));
  return make_stamp(batch - std::min(batch, rule_.batches_per_block * depth), depth);
}

Policy::Anchor* Policy::anchor_of(Stamp stamp) {
  if (anchors_.empty() || depth_of(stamp) < kAnchoredDepthMin) return nullptr;
  return &anchors_[mix(stamp >> kDepthBits) % kAnchors];
}

// Finds where to insert a block into a list that is sorted by access time. Returns the id of the
// next newer block, or kNone if there is none.
uint32_t Policy::find_newer_neighbor(const List& list, Stamp wanted) const {
  const auto at = [this](uint32_t id) { return order(nodes_[id].stamp); };
  if (list.newest == kNone || at(list.newest) <= wanted) return kNone;
  if (at(list.oldest) >= wanted) return list.oldest;
  // Start at the previous insert position, because a prompt's blocks sort next to each other.
  if (list.hint != kNone && at(list.hint) >= wanted) {
    uint32_t next = list.hint;
    while (at(nodes_[next].older) > wanted) next = nodes_[next].older;
    return next;
  }
  // Search from both ends of the list at once. The search is usually short, because concurrent
  // requests insert their blocks only slightly out of order.
  uint32_t from_new = list.newest;
  uint32_t from_old = list.oldest;
  while (true) {
    if (at(nodes_[from_new].older) <= wanted) return from_new;
    from_new = nodes_[from_new].older;
    if (at(from_old) > wanted) return from_old;
    from_old = nodes_[from_old].newer;
  }
}

void Policy::make_room(uint32_t id, Stamp stamp) {
  if (id >= nodes_.size()) {
    list_numbers_.resize(id + 1);
    nodes_.resize(id + 1);
  }
  if (depth_of(stamp) >= kAnchoredDepthMin) anchors_.resize(kAnchors);
}

void Policy::insert(uint32_t id, SizeClass size_class, Stamp stamp, uint64_t name, bool returns) {
  make_room(id, stamp);
  const bool two = rule_.kind == PolicyKind::kTwoQueues;
  // If a block is stored again soon after its eviction, the 2q policy treats it as reused.
  list_numbers_[id] = two && (take_ghost(name) || returns) ? 1 : 0;
  put_back(id, size_class, stamp, false);
}

void Policy::put_back(uint32_t id, SizeClass size_class, Stamp stamp, bool used) {
  if (moves_to_next_list(id, used)) ++list_numbers_[id];
  List& list = list_of(id, size_class);
  if (Anchor* const anchor = anchor_of(stamp)) {
    if (anchor->list == &list && (nodes_[anchor->id].stamp ^ stamp) >> kDepthBits == 0)
      list.hint = anchor->id;
    *anchor = {id, &list};
  }
  const uint32_t newer = find_newer_neighbor(list, order(stamp));
  const uint32_t older = newer == kNone ? list.newest : nodes_[newer].older;
  nodes_[id] = {stamp, newer, older};
  (newer == kNone ? list.newest : nodes_[newer].older) = id;
  (older == kNone ? list.oldest : nodes_[older].newer) = id;
  list.hint = id;
  ++size_;
  count(id, size_class, 1);
}

void Policy::touch(uint32_t id, SizeClass size_class, Stamp stamp, bool used) {
  if (stamp <= nodes_[id].stamp && !moves_to_next_list(id, used)) return;
  erase(id, size_class);
  put_back(id, size_class, std::max(stamp, nodes_[id].stamp), used);
}

void Policy::erase(uint32_t id, SizeClass size_class) {
  List& list = list_of(id, size_class);
  const Node& node = nodes_[id];
  (node.newer == kNone ? list.newest : nodes_[node.newer].older) = node.older;
  (node.older == kNone ? list.oldest : nodes_[node.older].newer) = node.newer;
  if (list.hint == id) list.hint = node.newer;
  if (Anchor* const anchor = anchor_of(node.stamp); anchor != nullptr && anchor->id == id)
    *anchor = {};
  --size_;
  count(id, size_class, -1);
}

void Policy::count(uint32_t id, SizeClass size_class, int change) {
  if (rule_.kind != PolicyKind::kTwoQueues) return;
  rule_.held_[size_class][list_numbers_[id]].fetch_add(change, std::memory_order_relaxed);
  rule_.all_held_.fetch_add(change, std::memory_order_relaxed);
}

// ---- 2q's ghost list ----------------------------------------------------------------------------

void Policy::evicted(uint32_t id, uint64_t name) {
  if (rule_.kind != PolicyKind::kTwoQueues || list_numbers_[id] == 1) return;
  const int64_t now = rule_.gone_.fetch_add(1, std::memory_order_relaxed) + 1;
  gone_[name] = now;
  gone_in_order_.emplace_back(now, name);
  const int64_t forgotten = now - rule_.all_held_.load(std::memory_order_relaxed);
  if (rule_.forgotten_.load(std::memory_order_relaxed) < forgotten)
    rule_.forgotten_.store(forgotten, std::memory_order_relaxed);
  while (!gone_in_order_.empty() && gone_in_order_.front().first <= forgotten) {
    const auto [number, oldest] = gone_in_order_.front();
    gone_in_order_.pop_front();
    const auto at = gone_.find(oldest);
    if (at != gone_.end() && at->second == number) gone_.erase(at);
  }
}

bool Policy::take_ghost(uint64_t name) {
  const auto at = gone_.find(name);
  if (at == gone_.end()) return false;
  const bool soon = at->second > rule_.forgotten_.load(std::memory_order_relaxed);
  gone_.erase(at);
  return soon;
}

// ---- victim selection ---------------------------------------------------------------------------

std::optional<uint32_t> Policy::victim(SizeClass size_class, unsigned list) const {
  const uint32_t id = lists_[size_class * num_lists_ + list].oldest;
  return id == kNone ? std::nullopt : std::optional(id);
}

Stamp Policy::oldest(SizeClass size_class, unsigned list) const {
  const auto id = victim(size_class, list);
  return id ? order(nodes_[*id].stamp) : kNoStamp;
}

std::string Policy::audit() const {
  size_t seen = 0;
  for (const List& list : lists_) {
    Stamp last = kNoStamp;
    for (uint32_t id = list.newest; id != kNone; id = nodes_[id].older) {
      if (order(nodes_[id].stamp) > last) return "a list of the policy is out of order";
      last = order(nodes_[id].stamp);
      if (++seen > size_) return "the policy's lists are longer than its count";
    }
  }
  return seen == size_ ? std::string() : "the policy's lists are shorter than its count";
}

}  // namespace kvstore
