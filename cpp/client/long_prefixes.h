// Keeps a chain's head from growing older than the blocks that a put adds to it, on whichever nodes
// the head is. Otherwise those blocks would outlive it, and be of no use.
//
// A long head is located once, and each holder is told its part (node/registered_prefixes.h). A put that
// goes on from the last one then sends each holder only the id of that part. A short head is touched
// whole, and so is every head in a cluster with a process before wire 4.
// Threads: any; a LongPrefix belongs to one put, from touch_long() to keep().
#pragma once

#include <map>
#include <mutex>
#include <numeric>
#include <unordered_map>

#include "client/put_placement.h"
#include "transfer/transport.h"
#include "values/timing.h"
#include "wire/wire_chains.h"

namespace kvstore {

// `Map` is ClusterMap, or the simulation's, which does the I/O.
template <class Map>
class LongPrefixes {
 public:
  using MemberPtr = typename Map::MemberPtr;
  struct LongPrefix {
    struct Holder {
      uint64_t id = 0;    // of its part
      size_t blocks = 0;  // that it was seen to hold
      bool took_last_put = false;
    };
    // A holder that has left the map does not stay connected for this.
    std::map<typename MemberPtr::weak_type, Holder, std::owner_less<>> holders;
    Nanos expires = 0;

    Holder at(const MemberPtr& member) const {
      const auto found = holders.find(member);
      return found == holders.end() ? Holder() : found->second;
    }
    // A member has answered this part of the put.
    void on_put(const MemberPtr& member, const PutRequest& part, std::span<const Status> statuses) {
      const auto held = static_cast<size_t>(std::ranges::count_if(statuses, is_held));
      if (held > 0 || holders.contains(member))
        holders[member] = {part.end_id(), at(member).blocks + held, held > 0};
    }
  };

  explicit LongPrefixes(Map& map) : map_(map) {}

  // Before a put. It returns nothing, and does nothing, unless the put's head counts as long.
  std::optional<LongPrefix> touch_long(const PutRequest& request, const CallLimits& limits);
  // Adds blocks of the put to a holder's part, as used. Returns which of them it holds.
  std::vector<bool> add(LongPrefix& prefix, const MemberPtr& member, KeySpan keys, size_t depth,
                        const CallLimits& limits);
  void keep(LongPrefix prefix, const PutRequest& request);

  // After any other put. The node at `except` has touched its part already.
  void touch_whole(KeySpan prefix, const std::string& except, const CallLimits& limits);

 private:
  static constexpr size_t kPrefixesMax = 4096;  // in one generation

  static std::vector<size_t> depths_of(KeySpan keys, size_t first = 0) {
    std::vector<size_t> depths(keys.size());
    std::iota(depths.begin(), depths.end(), first);
    return depths;
  }

  static wire::Chain registration(std::vector<BlockKey> keys, std::span<const size_t> depths) {
    return {0, std::move(keys), {depths.begin(), depths.end()}};
  }

  // Its holders are looked for again soon, but not by every put.
  static void doubt(LongPrefix& prefix) {
    prefix.expires = std::min(prefix.expires, monotonic_now() + timing.cluster.location_ttl);
  }

  using Parts = std::map<MemberPtr, std::vector<size_t>>;
  Parts locate_parts(KeySpan prefix, std::span<const size_t> depths, const CallLimits& limits,
                     bool* is_whole);
  LongPrefix name(KeySpan prefix, const CallLimits& limits);
  std::vector<bool> send_to(LongPrefix& prefix, const MemberPtr& member, wire::Chain message,
                            const CallLimits& limits);
  CallLimits brief(const CallLimits& limits) const;

  Map& map_;
  std::mutex mutex_;
  // By chain_id(), in two generations. Guarded by mutex_.
  std::unordered_map<uint64_t, LongPrefix> prefixes_, older_prefixes_;
};

// A holder that is slow must not use up the put's time.
template <class Map>
CallLimits LongPrefixes<Map>::brief(const CallLimits& limits) const {
  CallLimits own = limits.for_chunk();
  own.deadline = std::min(own.deadline, monotonic_now() + map_.master().options().locate);
  return own;
}

template <class Map>
auto LongPrefixes<Map>::locate_parts(KeySpan prefix, std::span<const size_t> depths,
                                     const CallLimits& limits, bool* is_whole) -> Parts {
  Parts parts;
  if (depths.empty()) return parts;
  for (const auto& run : map_.locate(pick(prefix, depths), false, map_.wait_of(limits))) {
    for (const MemberPtr& member : run.holders)
      std::ranges::copy(depths.first(run.blocks), std::back_inserter(parts[member]));
    depths = depths.subspan(run.blocks);
    *is_whole = *is_whole && !run.holders.empty() && run.late.empty();
  }
  *is_whole = *is_whole && depths.empty();
  return parts;
}

// ---- long heads --------------------------------------------------------------------------------

template <class Map>
auto LongPrefixes<Map>::touch_long(const PutRequest& request,
                                   const CallLimits& limits) -> std::optional<LongPrefix> {
  if (!request.has_long_prefix() || !map_.all_speak(4)) return std::nullopt;
  std::unique_lock lock(mutex_);
  auto known = prefixes_.extract(request.prefix_id());
  if (!known) known = older_prefixes_.extract(request.prefix_id());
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
template <class Map>
auto LongPrefixes<Map>::name(KeySpan prefix, const CallLimits& limits) -> LongPrefix {
  LongPrefix registered{{}, monotonic_now() + timing.cluster.chain_ttl};
  std::vector<size_t> left = depths_of(prefix);
  MemberPtr likely;
  if (map_.master().options().replicas == 1) {
    for (const auto& run : map_.locate(prefix.last(1), true, map_.wait_of(limits)))
      likely = run.reader_of(0);
  }
  if (likely != nullptr) {
    const auto held =
        send_to(registered, likely, registration({prefix.begin(), prefix.end()}, left), limits);
    std::erase_if(left, [&](size_t depth) { return held[depth]; });
  }
  bool is_whole = true;
  for (const auto& [member, depths] : locate_parts(prefix, left, limits, &is_whole)) {
    if (member != likely)
      send_to(registered, member, registration(pick(prefix, depths), depths), limits);
  }
  if (!is_whole) doubt(registered);
  return registered;
}

template <class Map>
std::vector<bool> LongPrefixes<Map>::add(LongPrefix& prefix, const MemberPtr& member, KeySpan keys,
                                         size_t depth, const CallLimits& limits) {
  wire::Chain message = registration({keys.begin(), keys.end()}, depths_of(keys, depth));
  message.used = true;
  return send_to(prefix, member, std::move(message), limits);
}

template <class Map>
std::vector<bool> LongPrefixes<Map>::send_to(LongPrefix& prefix, const MemberPtr& member,
                                             wire::Chain message, const CallLimits& limits) {
  const size_t count = message.keys.size();
  const uint64_t id = chain_id(message.keys.back(), message.depths.back());
  const auto client = member == nullptr ? nullptr : map_.client_of(*member);
  message.after = prefix.at(member).id;
  const wire::Chained answer =
      client == nullptr ? wire::Chained() : client->chain(std::move(message), brief(limits));
  if (answer.held.size() != count) {
    doubt(prefix);
    return std::vector<bool>(count);
  }
  if (!answer.known) prefix.expires = 0;
  auto& holder = prefix.holders[member];
  holder.id = id;
  holder.blocks += static_cast<size_t>(std::ranges::count(answer.held, 1));
  return {answer.held.begin(), answer.held.end()};
}

template <class Map>
void LongPrefixes<Map>::keep(LongPrefix prefix, const PutRequest& request) {
  const std::lock_guard lock(mutex_);
  if (prefixes_.size() == kPrefixesMax) older_prefixes_ = std::exchange(prefixes_, {});
  prefixes_[request.end_id()] = std::move(prefix);
}

// ---- other heads -------------------------------------------------------------------------------

// The location cache knows one holder of each block.
template <class Map>
void LongPrefixes<Map>::touch_whole(KeySpan prefix, const std::string& except,
                                    const CallLimits& limits) {
  if (prefix.empty() || map_.size() < 2 || early_end(limits) != Status::kOk) return;
  std::map<uint32_t, std::vector<size_t>> cached;
  for (size_t depth = 0; depth < prefix.size(); ++depth)
    cached[map_.cached(prefix[depth])].push_back(depth);
  Parts parts;
  if (bool is_whole = true;
      cached.contains(Map::kUnknown) || map_.master().options().replicas > 1) {
    parts = locate_parts(prefix, depths_of(prefix), limits, &is_whole);
  } else {
    for (auto& [number, depths] : cached) parts[map_.member(number)] = std::move(depths);
  }
  for (const auto& [member, depths] : parts) {
    if (member == nullptr || member->node.address == except) continue;
    if (const auto client = map_.client_of(*member, 0))
      client->touch(pick(prefix, std::span(depths)), brief(limits));
  }
}

}  // namespace kvstore
