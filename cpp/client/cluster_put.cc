// Puts into a cluster (cluster_client.h). Blocks go to the first node that placement names, and
// what fails there fails over to the next. That is repeated until `replicas` nodes have them. Blocks
// that are held already get their missing replicas by copies, because the first writer's bytes stand.
#include <algorithm>
#include <numeric>

#include "client/cluster_client.h"
#include "values/timing.h"

namespace kvstore {
namespace {

bool is_held(Status status) { return status == Status::kOk || status == Status::kExists; }

// Puts some of a request's blocks. REQUIRES: in a chain, the items are consecutive.
PutOutcome put_items(NodeClient& client, const PutRequest& request, const Memories& blocks,
                     std::span<const size_t> items, const CallLimits& limits) {
  if (items.size() == blocks.size()) return client.put(request, blocks, limits);
  const Memories some = pick(std::span(blocks), items);
  if (request.chain)
    return client.put(slice(request, items.front(), items.back() + 1), some, limits);
  const auto keys = pick(request.keys.subspan(request.skip), items);
  const auto lengths = pick(request.lengths, items);
  std::vector<std::string> texts;
  if (!request.texts.empty()) texts = pick(request.texts.subspan(request.skip), items);
  return client.put({keys, 0, lengths, texts, request.version, false}, some, limits);
}

}  // namespace

PutOutcome ClusterClient::put(const PutRequest& request, const Memories& blocks,
                              const CallLimits& limits) {
  map_.expire();
  if (!map_.await_known(map_.wait_of(limits))) {
    PutOutcome none = PutOutcome::all(blocks.size(), Status::kUnavailable, why_unknown());
    none.replicas = 0;
    return none;
  }
  PutOutcome outcome = PutOutcome::all(blocks.size(), Status::kExists);
  Census census = take_census(request.keys.subspan(request.skip), request.chain, limits);
  outcome.replicas = census.replicas;
  if (!census.fresh.empty())
    outcome.replicas =
        std::min(census.replicas, put_fresh(request, blocks, census.fresh, limits, &outcome));
  if (request.chain) touch_head(request.keys.first(request.skip), outcome.node, limits);
  ask_for_replicas(std::move(census.short_keys));
  return outcome;
}

// Of a chain, all blocks from the first new one on count as new. Those that are held are marked as
// used, and their holders learn the wanted count.
ClusterClient::Census ClusterClient::take_census(Keys keys, bool chain, const CallLimits& limits) {
  const auto is_new = [&](const BlockKey& key) { return map_.cached(key) == ClusterMap::kNobody; };
  const bool all_new =
      chain ? keys.empty() || is_new(keys.front()) : std::ranges::all_of(keys, is_new);
  const unsigned wanted = map_.master().options().replicas;
  Census census{{}, {}, wanted};
  size_t at = 0;
  for (const Run& run :
       all_new ? std::vector<Run>{} : map_.locate(keys, chain, map_.wait_of(limits))) {
    const Keys some = keys.subspan(at, run.blocks);
    const MemberPtr first = map_.choose(run, {}, nullptr);
    const std::vector<bool> held = touch(first, some, limits);
    for (const MemberPtr& member : wanted > 1 ? run.holders : Members{}) {
      if (member != first) touch(member, some, limits);
    }
    for (size_t i = 0; i < held.size(); ++i, ++at) {
      if (!held[i] || (chain && !census.fresh.empty())) {
        census.fresh.push_back(at);
      } else if (run.holders.size() < wanted) {
        census.short_keys.push_back(keys[at]);
        census.replicas = std::min(census.replicas, static_cast<uint32_t>(run.holders.size()));
      }
    }
  }
  while (at < keys.size()) census.fresh.push_back(at++);
  return census;
}

// Without an answer the replicas come with the next repair.
void ClusterClient::ask_for_replicas(std::vector<BlockKey> keys) {
  NodeSession& master = map_.master();
  const auto replicas = static_cast<uint8_t>(master.options().replicas);
  if (keys.empty() || replicas < 2 || master.wire_version() < 2 || !master.answers()) return;
  wire::Replicating answer;
  master.ask(wire::Replicate{std::move(keys), {}, replicas}, &answer,
             master.default_wait(master.options().locate), true);
}

// Marks the blocks as used and returns which of them the node holds; the index may be late.
std::vector<bool> ClusterClient::touch(const MemberPtr& member, Keys keys,
                                       const CallLimits& limits) {
  const auto client = member == nullptr ? nullptr : map_.client_of(*member);
  const size_t held = client == nullptr ? 0 : client->touch(keys, share(limits, true));
  if (held == 0 || held == keys.size()) return std::vector<bool>(keys.size(), held > 0);
  try {
    return client->exists(keys);
  } catch (const std::system_error&) {  // The node has gone, and its blocks with it.
    return std::vector<bool>(keys.size());
  }
}

// A chain's head may stand on other nodes than its new blocks. It must not grow older than they,
// or they would outlive it and be of no use. The node at `except` has touched its part already.
void ClusterClient::touch_head(Keys head, const std::string& except, const CallLimits& limits) {
  if (head.empty() || map_.size() < 2 || early_end(limits) != Status::kOk) return;
  const auto unknown = [&](const BlockKey& key) {
    return map_.cached(key) == ClusterMap::kUnknown;
  };
  if (std::ranges::any_of(head, unknown)) map_.locate(head, false, map_.wait_of(limits));
  std::map<uint32_t, std::vector<BlockKey>> by_node;
  for (const BlockKey& key : head) by_node[map_.cached(key)].push_back(key);
  for (const auto& [number, keys] : by_node) {
    const MemberPtr member = map_.member(number);
    if (member == nullptr || member->node.address == except) continue;
    CallLimits brief = limits.for_chunk();
    brief.deadline = std::min(brief.deadline, monotonic_now() + map_.master().options().locate);
    if (const auto client = map_.client_of(*member, 0)) client->touch(keys, brief);
  }
}

// Returns the nodes to try for an item. A draining node is among them only if it is named, or if no
// other node is healthy.
ClusterClient::Members ClusterClient::targets(const PutRequest& request, size_t item,
                                              const CallLimits& limits) {
  const Patience wait = map_.wait_of(limits);
  if (map_.size() == 0) map_.refresh(wait);
  const auto lengths = request.lengths.subspan(item);
  map_.refresh_loads(wait, lengths.front());
  Members order = map_.targets(request.keys[request.skip + item],
                               std::accumulate(lengths.begin(), lengths.end(), uint64_t{0}));
  const auto named = [&](const MemberPtr& member) { return member->node.address == request.node; };
  const auto drains = [&](const MemberPtr& member) {
    return member->load().draining && !named(member);
  };
  if (!order.empty() && !order.front()->suspect.load() && !drains(order.front()))
    std::erase_if(order, drains);
  std::ranges::stable_partition(order, named);
  if (limits.waits) map_.await_any(order, wait);
  return order;
}

// Returns how many nodes have all of the items afterwards. The first copy gives the put its outcome.
uint32_t ClusterClient::put_fresh(const PutRequest& request, const Memories& blocks,
                                  const std::vector<size_t>& items, const CallLimits& limits,
                                  PutOutcome* outcome) {
  uint32_t replicas = 0;
  Members order = targets(request, items.front(), limits);
  do {
    const PutOutcome once = put_replica(request, blocks, items, limits, &order);
    outcome->visible = outcome->visible && once.visible;
    if (replicas == 0) {
      for (const size_t item : items) outcome->statuses[item] = once.statuses[item];
      outcome->message = once.message;
      outcome->stale = once.stale;
      outcome->node = once.node;
      outcome->parent_held =
          once.parent_held || items.front() > 0 || request.skip == 0 ||
          located(request.keys.subspan(request.skip - 1, 1), map_.match_wait()).front();
    }
    if (!std::ranges::all_of(items, [&](size_t item) { return is_held(once.statuses[item]); }))
      break;
  } while (++replicas < map_.master().options().replicas && !order.empty());
  return replicas;
}

// Returns how many of the items a node should get. If one chain filled it, its background eviction
// would take the last of them, and leave a gap before those that go to the next node.
size_t ClusterClient::chain_share(const PutRequest& request, std::span<const size_t> items,
                                  const ClusterMap::Member& member) {
  const uint64_t slot_bytes = shape_bytes(shape_of(request.lengths[items.front()]));
  size_t most = std::max<uint64_t>(1, member.node.capacity_bytes / 8 * 7 / slot_bytes);
  const Keys head = request.keys.first(request.skip + items.front());
  if (head.size() + items.size() <= most) return items.size();
  for (const BlockKey& key : head)
    most -= most > 0 && map_.cached(key) == member.node.number ? 1 : 0;
  return std::min(most, items.size());
}

// Puts one copy of each item at the first node of `order` that takes it. The nodes that were tried
// are removed from `order`.
PutOutcome ClusterClient::put_replica(const PutRequest& request, const Memories& blocks,
                                      std::vector<size_t> items, const CallLimits& limits,
                                      Members* order) {
  PutOutcome outcome = PutOutcome::all(blocks.size(), Status::kUnavailable, kNoNode);
  outcome.parent_held = false;
  while (!items.empty() && !order->empty()) {
    const MemberPtr member = order->front();
    order->erase(order->begin());
    const auto client = map_.client_of(*member);
    if (client == nullptr) {
      const std::string why = ClusterMap::last_error(*member);
      if (outcome.message == kNoNode && !why.empty()) outcome.message += " (" + why + ")";
      continue;
    }
    CallLimits own = share(limits, !order->empty());
    own.waits = limits.waits && order->empty();  // Only the last node is waited at for room.
    const size_t count =
        request.chain && !order->empty() ? chain_share(request, items, *member) : items.size();
    if (count == 0) continue;
    const std::vector<size_t> later = slice(items, count, items.size());
    const std::vector<size_t> tried = slice(std::exchange(items, {}), 0, count);
    uint64_t bytes = 0;
    for (const size_t item : tried) bytes += request.lengths[item];
    PutOutcome here;
    map_.timed(*member, *client, &ClusterMap::Member::puts, bytes, [&] {
      here = put_items(*client, request, blocks, tried, own);
      const Status last = here.statuses.back();
      return last == Status::kOk || last == Status::kTimedOut || last == Status::kOutcomeUnknown
                 ? bytes
                 : 0;
    });
    if (here.load.known) member->set_load(here.load);
    if (outcome.node.empty()) outcome.parent_held = here.parent_held;
    outcome.node = member->node.address;
    outcome.message = here.message;
    outcome.stale = here.stale;
    outcome.visible = outcome.visible && here.visible;
    for (size_t i = 0; i < tried.size(); ++i) {
      const Status status = outcome.statuses[tried[i]] = here.statuses[i];
      if (is_held(status))
        map_.remember(request.keys[request.skip + tried[i]], member->node.number);
      const bool retry = status == Status::kOutOfSpace || status == Status::kUnavailable ||
                         status == Status::kOutcomeUnknown || status == Status::kTimedOut;
      if (retry || (request.chain && !items.empty())) items.push_back(tried[i]);
    }
    items.insert(items.end(), later.begin(), later.end());
    if (here.stale || early_end(limits) != Status::kOk) break;
  }
  return outcome;
}

// ---- in parts ----------------------------------------------------------------------------------

std::shared_ptr<GrantBatch> ClusterClient::reserve(const PutRequest& request,
                                                   const CallLimits& limits) {
  map_.expire();
  require_known(map_.wait_of(limits), "nothing was reserved");
  const Members order = request.lengths.empty() ? map_.members() : targets(request, 0, limits);
  for (const MemberPtr& member : order) {
    const auto client = map_.client_of(*member);
    if (client == nullptr) continue;
    auto grants = client->reserve(request, share(limits, member != order.back()));
    static_cast<RemoteGrants&>(*grants).home = client;
    if (grants->given_up && member != order.back()) continue;
    if (request.chain) touch_head(request.keys.first(request.skip), member->node.address, limits);
    return grants;
  }
  throw_unavailable(kNoNode);
}

PutOutcome ClusterClient::commit(GrantBatch& grants, size_t end, Status otherwise) {
  PutOutcome outcome = home_of(grants).commit(grants, end, otherwise);
  std::vector<BlockKey> held;
  for (size_t i = 0; i < outcome.statuses.size(); ++i) {
    if (is_held(outcome.statuses[i])) held.push_back(grants.items[i].key);
  }
  for (const BlockKey& key : held) map_.remember(key, ClusterMap::kUnknown);
  ask_for_replicas(std::move(held));
  return outcome;
}

}  // namespace kvstore
