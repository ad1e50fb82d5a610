#include "client/chain_heads.h"

#include <numeric>

#include "values/timing.h"

namespace kvstore {
namespace {

constexpr size_t kHeadsMax = 4096;  // in one generation

std::vector<size_t> depths_of(KeySpan keys, size_t first = 0) {
  std::vector<size_t> depths(keys.size());
  std::iota(depths.begin(), depths.end(), first);
  return depths;
}

wire::Chain naming(std::vector<BlockKey> keys, std::span<const size_t> depths) {
  return {0, std::move(keys), {depths.begin(), depths.end()}};
}

// Its holders are looked for again soon, but not by every put.
void doubt(LongHead& head) {
  head.expires = std::min(head.expires, monotonic_now() + timing.location_life);
}

}  // namespace

// A holder that is slow must not use up the put's time.
CallLimits ChainHeads::brief(const CallLimits& limits) const {
  CallLimits own = limits.for_chunk();
  own.deadline = std::min(own.deadline, monotonic_now() + map_.master().options().locate);
  return own;
}

ChainHeads::Parts ChainHeads::locate_parts(KeySpan head, std::span<const size_t> depths,
                                           const CallLimits& limits, bool* is_whole) {
  Parts parts;
  if (depths.empty()) return parts;
  for (const ClusterMap::Run& run : map_.locate(pick(head, depths), false, map_.wait_of(limits))) {
    for (const MemberPtr& member : run.holders)
      std::ranges::copy(depths.first(run.blocks), std::back_inserter(parts[member]));
    depths = depths.subspan(run.blocks);
    *is_whole = *is_whole && !run.holders.empty() && run.late.empty();
  }
  *is_whole = *is_whole && depths.empty();
  return parts;
}

// ---- long heads --------------------------------------------------------------------------------

std::optional<LongHead> ChainHeads::touch_long(const PutRequest& request,
                                               const CallLimits& limits) {
  if (!request.has_long_head() || !map_.all_speak(4)) return std::nullopt;
  std::unique_lock lock(mutex_);
  auto known = heads_.extract(request.head_id());
  if (!known) known = older_heads_.extract(request.head_id());
  lock.unlock();
  const auto goes_on = [&](const auto& holder) {
    const MemberPtr member = holder.first.lock();
    const auto client = member == nullptr ? nullptr : map_.client_of(*member, 0);
    return client != nullptr && client->chain({holder.second.id}, brief(limits)).known;
  };
  if (known && monotonic_now() < known.mapped().expires &&
      std::ranges::all_of(known.mapped().holders, goes_on))
    return std::move(known.mapped());
  return name(request.keys.first(request.skip), limits);
}

// The holder of the head's last block often has it all, which spares the master a look at each key.
LongHead ChainHeads::name(KeySpan head, const CallLimits& limits) {
  LongHead named{{}, monotonic_now() + timing.chain_life};
  std::vector<size_t> left = depths_of(head);
  MemberPtr likely;
  if (map_.master().options().replicas == 1) {
    for (const ClusterMap::Run& run : map_.locate(head.last(1), true, map_.wait_of(limits)))
      likely = run.reader_of(0);
  }
  if (likely != nullptr) {
    const auto held = tell(named, likely, naming({head.begin(), head.end()}, left), limits);
    std::erase_if(left, [&](size_t depth) { return held[depth]; });
  }
  bool is_whole = true;
  for (const auto& [member, depths] : locate_parts(head, left, limits, &is_whole)) {
    if (member != likely) tell(named, member, naming(pick(head, depths), depths), limits);
  }
  if (!is_whole) doubt(named);
  return named;
}

std::vector<bool> ChainHeads::add(LongHead& head, const MemberPtr& member, KeySpan keys,
                                  size_t depth, const CallLimits& limits) {
  wire::Chain message = naming({keys.begin(), keys.end()}, depths_of(keys, depth));
  message.used = true;
  return tell(head, member, std::move(message), limits);
}

std::vector<bool> ChainHeads::tell(LongHead& head, const MemberPtr& member, wire::Chain message,
                                   const CallLimits& limits) {
  const size_t count = message.keys.size();
  const uint64_t id = chain_id(message.keys.back(), message.depths.back());
  const auto client = member == nullptr ? nullptr : map_.client_of(*member);
  message.after = head.at(member).id;
  const wire::Chained answer =
      client == nullptr ? wire::Chained() : client->chain(std::move(message), brief(limits));
  if (answer.held.size() != count) {
    doubt(head);
    return std::vector<bool>(count);
  }
  if (!answer.known) head.expires = 0;
  LongHead::Holder& holder = head.holders[member];
  holder.id = id;
  holder.blocks += static_cast<size_t>(std::ranges::count(answer.held, 1));
  return {answer.held.begin(), answer.held.end()};
}

void ChainHeads::keep(LongHead head, const PutRequest& request) {
  const std::lock_guard lock(mutex_);
  if (heads_.size() == kHeadsMax) older_heads_ = std::exchange(heads_, {});
  heads_[request.end_id()] = std::move(head);
}

// ---- other heads -------------------------------------------------------------------------------

// The location cache knows one holder of each block.
void ChainHeads::touch_whole(KeySpan head, const std::string& except, const CallLimits& limits) {
  if (head.empty() || map_.size() < 2 || early_end(limits) != Status::kOk) return;
  std::map<uint32_t, std::vector<size_t>> cached;
  for (size_t depth = 0; depth < head.size(); ++depth)
    cached[map_.cached(head[depth])].push_back(depth);
  Parts parts;
  if (bool is_whole = true;
      cached.contains(ClusterMap::kUnknown) || map_.master().options().replicas > 1) {
    parts = locate_parts(head, depths_of(head), limits, &is_whole);
  } else {
    for (auto& [number, depths] : cached) parts[map_.member(number)] = std::move(depths);
  }
  for (const auto& [member, depths] : parts) {
    if (member == nullptr || member->node.address == except) continue;
    if (const auto client = map_.client_of(*member, 0))
      client->touch(pick(head, std::span(depths)), brief(limits));
  }
}

}  // namespace kvstore
