// A put often appends blocks to a stored prefix, and those blocks are useless if the prefix is
// evicted. LongPrefixes therefore marks the prefix as recently used during the put.
//
// A long prefix has many keys, so the client avoids sending them with every put:
//   1. The first put sends the keys, and each node caches them under an id.
//   2. Later puts send only that id (see node/registered_prefixes.h).
//
// The client has to resend a prefix's keys in two cases: a node has forgotten them, or the client's
// cached block locations have expired.
//
// If a prefix is short, every put simply sends all its keys. The same happens if any server is
// older than wire version 4.
//
// Threads: all methods are thread-safe. A put has exclusive use of the LongPrefix that touch_long()
// returns, until it hands that object back with keep().
#pragma once

#include <map>
#include <mutex>
#include <numeric>
#include <unordered_map>

#include "cluster_client/put_placement.h"
#include "transfer/transport.h"
#include "values/timing.h"
#include "wire/wire_chains.h"

namespace kvstore {

// `Map` does the I/O. It is ClusterMap, or a fake in the simulation.
template <class Map>
class LongPrefixes {
 public:
  using MemberPtr = typename Map::MemberPtr;
  struct LongPrefix {
    struct Holder {
      uint64_t id = 0;    // The node has cached the prefix's keys under this id.
      size_t blocks = 0;  // `blocks` counts the prefix's blocks on this node.
      bool took_last_put = false;
    };
    // The pointers are weak, so that they do not keep a connection to a removed node open.
    std::map<typename MemberPtr::weak_type, Holder, std::owner_less<>> holders;
    Nanos expires = 0;

    Holder at(const MemberPtr& member) const {
      const auto found = holders.find(member);
      return found == holders.end() ? Holder() : found->second;
    }
    // Updates the prefix's id and block count for one node, after a put to that node.
    void on_put(const MemberPtr& member, const PutRequest& part, std::span<const Status> statuses) {
      const auto held = static_cast<size_t>(std::ranges::count_if(statuses, is_held));
      if (held > 0 || holders.contains(member))
        holders[member] = {part.end_id(), at(member).blocks + held, held > 0};
    }
  };

  explicit LongPrefixes(Map& map) : map_(map) {}

  // Marks a long prefix as recently used. This method does nothing and returns nullopt if the
  // prefix is short, or if any server is older than wire version 4.
  std::optional<LongPrefix> touch_long(const PutRequest& request, const CallLimits& limits);
  // Appends already stored blocks to a prefix, and marks them as used on the given node. Returns
  // one flag per block, which is true if the node has that block.
  std::vector<bool> add(LongPrefix& prefix, const MemberPtr& member, KeySpan keys, size_t depth,
                        const CallLimits& limits);
  void keep(LongPrefix prefix, const PutRequest& request);

  // Marks a prefix as recently used, by sending each key to its node. The node at the address
  // `except` is skipped, because it received the put and has already marked its blocks.
  void touch_whole(KeySpan prefix, const std::string& except, const CallLimits& limits);

 private:
  // The client caches prefixes in two generations of at most this size. When the newer generation
  // is full, the older one is dropped.
  static constexpr size_t kPrefixesMax = 4096;

  static std::vector<size_t> depths_of(KeySpan keys, size_t first = 0) {
    std::vector<size_t> depths(keys.size());
    std::iota(depths.begin(), depths.end(), first);
    return depths;
  }

  static wire::Chain registration(std::vector<BlockKey> keys, std::span<const size_t> depths) {
    return {0, std::move(keys), {depths.begin(), depths.end()}};
  }

  // Shortens the time for which the client caches a prefix's locations. The time is not cut to
  // zero, because a dead node would then cause a lookup on every put.
  static void shorten_expiry(LongPrefix& prefix) {
    prefix.expires = std::min(prefix.expires, monotonic_now() + timing.cluster.location_ttl);
  }

  using Parts = std::map<MemberPtr, std::vector<size_t>>;
  Parts locate_parts(KeySpan prefix, std::span<const size_t> depths, const CallLimits& limits,
                     bool* is_whole);
  LongPrefix register_prefix(KeySpan prefix, const CallLimits& limits);
  std::vector<bool> send_to(LongPrefix& prefix, const MemberPtr& member, wire::Chain message,
                            const CallLimits& limits);
  CallLimits with_short_deadline(const CallLimits& limits) const;

  Map& map_;
  std::mutex mutex_;
  // These maps record which nodes hold each prefix. They are keyed by chain_id() and guarded by
  // mutex_.
  std::unordered_map<uint64_t, LongPrefix> prefixes_, older_prefixes_;
};

// Shortens the deadline of a request, so that one slow node cannot make the whole put time out.
template <class Map>
CallLimits LongPrefixes<Map>::with_short_deadline(const CallLimits& limits) const {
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

// ---- long prefixes -----------------------------------------------------------------------------

template <class Map>
auto LongPrefixes<Map>::touch_long(const PutRequest& request, const CallLimits& limits)
    -> std::optional<LongPrefix> {
  if (!request.has_long_prefix() || !map_.all_speak(4)) return std::nullopt;
  std::unique_lock lock(mutex_);
  auto known = prefixes_.extract(request.prefix_id());
  if (!known) known = older_prefixes_.extract(request.prefix_id());
  lock.unlock();
  const auto goes_on = [&](const auto& holder) {
    const MemberPtr member = holder.first.lock();
    const auto client = member == nullptr ? nullptr : map_.client_of(*member, 0);
    return client != nullptr &&
           client->chain({holder.second.id}, with_short_deadline(limits)).known;
  };
  if (known && monotonic_now() < known.mapped().expires &&
      std::ranges::all_of(known.mapped().holders, goes_on))
    return std::move(known.mapped());
  return register_prefix(request.keys.first(request.skip), limits);
}

// Sends the prefix's keys to the nodes that hold them, so that later puts can send just an id.
template <class Map>
auto LongPrefixes<Map>::register_prefix(KeySpan prefix, const CallLimits& limits) -> LongPrefix {
  LongPrefix registered{{}, monotonic_now() + timing.cluster.chain_ttl};
  std::vector<size_t> left = depths_of(prefix);
  // A prefix is often stored entirely on one node. First try the node that has the prefix's last
  // block. Then ask the master where any remaining blocks are.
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
  if (!is_whole) shorten_expiry(registered);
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
  const wire::Chained answer = client == nullptr
                                   ? wire::Chained()
                                   : client->chain(std::move(message), with_short_deadline(limits));
  if (answer.held.size() != count) {
    shorten_expiry(prefix);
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

// ---- unregistered prefixes ---------------------------------------------------------------------

template <class Map>
void LongPrefixes<Map>::touch_whole(KeySpan prefix, const std::string& except,
                                    const CallLimits& limits) {
  if (prefix.empty() || map_.size() < 2 || early_end(limits) != Status::kOk) return;
  std::map<uint32_t, std::vector<size_t>> cached;
  for (size_t depth = 0; depth < prefix.size(); ++depth)
    cached[map_.cached(prefix[depth])].push_back(depth);
  Parts parts;
  // If blocks are replicated, ask the master where all the replicas are. The client's own cache has
  // only one location per block.
  if (bool is_whole = true;
      cached.contains(Map::kUnknown) || map_.master().options().replicas > 1) {
    parts = locate_parts(prefix, depths_of(prefix), limits, &is_whole);
  } else {
    for (auto& [number, depths] : cached) parts[map_.member(number)] = std::move(depths);
  }
  for (const auto& [member, depths] : parts) {
    if (member == nullptr || member->node.address == except) continue;
    if (const auto client = map_.client_of(*member, 0))
      client->touch(pick(prefix, std::span(depths)), with_short_deadline(limits));
  }
}

}  // namespace kvstore
