// Puts into a cluster (cluster_client.h): a census finds the new blocks, and a PutPlacement says where
// they go. Blocks that are held already get their missing replicas by copies, because the first
// writer's bytes stand.
#include <algorithm>
#include <numeric>

#include "client/cluster_client.h"
#include "values/notices.h"
#include "values/timing.h"

namespace kvstore {
namespace {

// Some of a request's blocks. REQUIRES: in a chain, the items are consecutive.
struct PartOfRequest {
  PartOfRequest(const PutRequest& whole, std::span<const size_t> items) : request(whole) {
    if (items.size() == whole.lengths.size()) return;
    if (whole.chain) {
      request = slice(whole, items.front(), items.back() + 1);
      return;
    }
    keys = pick(whole.keys.subspan(whole.skip), items);
    lengths = pick(whole.lengths, items);
    if (!whole.texts.empty()) texts = pick(whole.texts.subspan(whole.skip), items);
    request = {keys, 0, lengths, texts, whole.version, false};
  }
  PartOfRequest(const PartOfRequest&) = delete;
  PartOfRequest& operator=(const PartOfRequest&) = delete;

  std::vector<BlockKey> keys;
  std::vector<uint64_t> lengths;
  std::vector<std::string> texts;
  PutRequest request;
};

// A put in parts. One node has granted its new blocks.
struct ClusterGrants : GrantBatch {
  void take_statuses() {
    for (size_t i = 0; i < granted.size(); ++i) statuses[granted[i]] = at_home->statuses[i];
  }
  std::shared_ptr<NodeClient> home;  // It is null if all blocks are held already.
  std::shared_ptr<GrantBatch> at_home;
  std::vector<size_t> granted;  // the items that `at_home` has
};

}  // namespace

PutOutcome ClusterClient::put(const PutRequest& request, const Memories& blocks,
                              const CallLimits& limits) {
  if (!map_.await_known(map_.wait_of(limits))) {
    PutOutcome none = PutOutcome::all(blocks.size(), Status::kUnavailable, map_.why_unknown());
    none.replicas = 0;
    return none;
  }
  const auto send = [&](const MemberPtr& member, NodeClient& client, const PutRequest& part,
                        std::span<const size_t> items, const CallLimits& own) {
    uint64_t bytes = 0;
    for (const size_t item : items) bytes += request.lengths[item];
    PutOutcome here;
    map_.timed(*member, client, &ClusterMap::Member::puts, bytes, [&] {
      here = items.size() == blocks.size() ? client.put(part, blocks, own)
                                           : client.put(part, pick(std::span(blocks), items), own);
      const Status last = here.statuses.back();
      return last == Status::kOk || last == Status::kTimedOut || last == Status::kOutcomeUnknown
                 ? bytes
                 : 0;
    });
    if (here.load.known) member->set_load(here.load);
    for (size_t i = 0; i < items.size(); ++i) {
      if (is_held(here.statuses[i]))
        map_.remember(request.keys[request.skip + items[i]], member->node.number);
    }
    return here;
  };
  if (expects_new(request)) {
    std::optional<bool> is_new;
    PutRequest optimistic = request;
    optimistic.confirm = [&] {
      if (!is_new) is_new = map_.is_new(request.keys[request.skip], map_.wait_of(limits));
      return *is_new;
    };
    PutOutcome outcome = place(optimistic, false, limits, send);
    if (optimistic.is_confirmed()) return outcome;
    puts_until_guess_.store(kPutsAfterWrongGuess);  // A wrong guess registers a long prefix anew.
  }
  return place(request, false, limits, send);
}

// A chain that is probably new reserves its slots while the master is asked, which saves a round
// trip. A wrong guess sends no bytes, but may evict for those slots, so only small puts are guessed.
bool ClusterClient::expects_new(const PutRequest& request) {
  constexpr uint64_t kBytesMax = uint64_t{64} << 20, kPoolShare = 64;
  if (!request.chain || request.lengths.empty() || puts_until_guess_.load() > 0) return false;
  map_.expire();
  const uint64_t bytes =
      std::accumulate(request.lengths.begin(), request.lengths.end(), uint64_t{0});
  const auto is_large = [&](const MemberPtr& member) {
    return bytes <= member->node.capacity_bytes / kPoolShare;
  };
  return map_.cached(request.keys[request.skip]) == ClusterMap::kUnknown && map_.size() > 0 &&
         map_.settled() && map_.master().answers() && bytes <= kBytesMax &&
         std::ranges::all_of(map_.members(), is_large);
}

// The first copy gives the put its outcome. A put in parts makes only that one, at one node.
PutOutcome ClusterClient::place(const PutRequest& request, bool in_parts, const CallLimits& limits,
                                const Send& send) {
  if (!request.node.empty()) warn_of_unknown_node(request.node, limits);
  map_.expire();
  PutOutcome outcome = PutOutcome::all(request.lengths.size(), Status::kExists);
  std::optional<LongPrefix> long_prefix = prefixes_.touch_long(request, limits);
  LongPrefix* const head = long_prefix ? &*long_prefix : nullptr;
  ExistenceCheck existence = check_existence(request, head, limits);
  outcome.replicas = existence.replicas;
  if (!existence.fresh.empty()) {
    const size_t first = existence.fresh.front();
    for (const size_t item : existence.fresh) outcome.statuses[item] = Status::kUnavailable;
    outcome.message = kNoNode;
    outcome.parent_held = false;
    const Members order = targets(request, first, head, limits);
    if (head != nullptr) {
      for (auto& [member, holder] : head->holders) holder.took_last_put = false;
    }
    PutPlacement placement(order.size(), std::move(existence.fresh),
                           in_parts ? 1 : map_.master().options().replicas, request.chain);
    while (const auto step = placement.next()) {
      const MemberPtr& member = order[step->node];
      const auto client = map_.client_of(*member);
      const std::string why = client == nullptr ? ClusterMap::last_error(*member) : "";
      if (outcome.message == kNoNode && !why.empty()) outcome.message += " (" + why + ")";
      std::span<const size_t> items = step->items;
      if (request.chain && step->has_others && !in_parts)
        items = items.first(chain_share(request, items, member, head));
      if (client == nullptr || items.empty()) continue;
      CallLimits own = share(limits, step->has_others);
      own.waits = limits.waits && (step->waits || in_parts);
      PartOfRequest part(request, items);
      if (head != nullptr) part.request.after = head->at(member).id;
      const PutOutcome here = send(member, *client, part.request, items, own);
      if (!request.is_confirmed()) return outcome;
      if (head != nullptr) head->on_put(member, part.request, here.statuses);
      placement.on_result(*step, here.statuses);
      outcome.visible = outcome.visible && here.visible;
      if (step->is_first_copy) {
        for (size_t i = 0; i < items.size(); ++i) outcome.statuses[items[i]] = here.statuses[i];
        if (outcome.node.empty()) outcome.parent_held = here.parent_held;
        outcome.node = member->node.address;
        outcome.message = here.message;
        outcome.stale = here.stale;
      }
      if (here.stale || early_end(limits) != Status::kOk) break;
    }
    outcome.replicas = std::min(outcome.replicas, placement.replicas());
    outcome.parent_held =
        outcome.parent_held || first > 0 || request.skip == 0 ||
        located(request.keys.subspan(request.skip - 1, 1), map_.match_wait()).front();
  }
  if (head != nullptr) {
    prefixes_.keep(std::move(*head), request);
  } else if (request.chain) {
    prefixes_.touch_whole(request.keys.first(request.skip), outcome.node, limits);
  }
  ask_for_replicas(std::move(existence.under_replicated_keys));
  return outcome;
}

// A put's `node` is only a preference, so a typo in it would go unnoticed without this warning.
void ClusterClient::warn_of_unknown_node(const std::string& address, const CallLimits& limits) {
  constexpr size_t kWarningsMax = 64;
  const auto is_listed = [&] {
    return std::ranges::any_of(
        map_.members(), [&](const MemberPtr& member) { return member->node.address == address; });
  };
  if (is_listed() || !map_.master().answers()) return;
  const std::string name = shown(address.substr(0, 256));
  std::unique_lock lock(warned_mutex_);
  if (warned_nodes_.size() == kWarningsMax || warned_nodes_.contains(name)) return;
  lock.unlock();
  map_.refresh(map_.wait_of(limits));  // The node may have joined just now.
  if (is_listed() || !map_.settled()) return;
  lock.lock();
  if (warned_nodes_.size() == kWarningsMax || !warned_nodes_.insert(name).second) return;
  add_notice("warning", "node=\"" + name +
                            "\" is no node of this cluster, so the blocks go to another; kvstore "
                            "stat lists the nodes' addresses");
}

// Of a chain, all blocks from the first new one on count as new. Those that are held are marked as
// used, and their holders learn the wanted count.
ClusterClient::ExistenceCheck ClusterClient::check_existence(const PutRequest& request,
                                                             LongPrefix* head,
                                                             const CallLimits& limits) {
  const Keys keys = request.keys.subspan(request.skip);
  const bool chain = request.chain;
  const auto is_new = [&](const BlockKey& key) { return map_.cached(key) == ClusterMap::kNobody; };
  const bool all_new = chain ? request.confirm || keys.empty() || is_new(keys.front())
                             : std::ranges::all_of(keys, is_new);
  const unsigned wanted = map_.master().options().replicas;
  ExistenceCheck existence{{}, {}, wanted};
  size_t at = 0;
  for (const Run& run :
       all_new ? std::vector<Run>{} : map_.locate(keys, chain, map_.wait_of(limits))) {
    const Keys some = keys.subspan(at, run.blocks);
    const MemberPtr first = map_.choose(run, {}, nullptr);
    const auto touch_at = [&](const MemberPtr& member) {
      return head == nullptr || member == nullptr
                 ? touch(member, some, limits)
                 : prefixes_.add(*head, member, some, request.skip + at, limits);
    };
    const std::vector<bool> held = touch_at(first);
    for (const MemberPtr& member : wanted > 1 ? run.holders : Members{}) {
      if (member != first) touch_at(member);
    }
    for (size_t i = 0; i < held.size(); ++i, ++at) {
      if (!held[i] || (chain && !existence.fresh.empty())) {
        existence.fresh.push_back(at);
      } else if (run.holders.size() < wanted) {
        existence.under_replicated_keys.push_back(keys[at]);
        existence.replicas =
            std::min(existence.replicas, static_cast<uint32_t>(run.holders.size()));
      }
    }
  }
  while (at < keys.size()) existence.fresh.push_back(at++);
  if (const uint32_t left = puts_until_guess_.load(); existence.fresh.size() < keys.size()) {
    puts_until_guess_.store(std::max(left, kPutsBeforeGuess));
  } else if (left > 0) {
    puts_until_guess_.store(left - 1);
  }
  return existence;
}

// This only hastens the copies, which the nodes' reports of the put bring about too. A tenant may
// not ask for them, since the index has the keys of all tenants.
void ClusterClient::ask_for_replicas(std::vector<BlockKey> keys) {
  NodeSession& master = map_.master();
  const auto replicas = static_cast<uint8_t>(master.options().replicas);
  if (keys.empty() || replicas < 2 || master.wire_version() < 2 || !master.answers() ||
      !wire::tenant_in(master.options().token.get().current).empty())
    return;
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

// Returns the nodes to try for an item. A draining node is among them only if it is named, or if no
// other node is healthy. A few blocks join the last ones of their long chain, since each of its
// holders costs every later put a message.
ClusterClient::Members ClusterClient::targets(const PutRequest& request, size_t item,
                                              const LongPrefix* head, const CallLimits& limits) {
  const Deadline wait = map_.wait_of(limits);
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
  if (head != nullptr && lengths.size() < kLongChainBlocks) {
    std::ranges::stable_partition(order, [&](const MemberPtr& member) {
      return head->at(member).took_last_put && !member->suspect.load() && !member->puts.slow();
    });
  }
  std::ranges::stable_partition(order, named);
  if (limits.waits) map_.await_any(order, wait);
  return order;
}

// Returns how many of the items a node should get. If one chain filled it, its background eviction
// would take the last of them, and leave a gap before those that go to the next node.
size_t ClusterClient::chain_share(const PutRequest& request, std::span<const size_t> items,
                                  const MemberPtr& member, const LongPrefix* long_prefix) {
  const uint64_t slot_bytes = shape_bytes(shape_of(request.lengths[items.front()]));
  const size_t most = std::max<uint64_t>(1, member->node.capacity_bytes / 8 * 7 / slot_bytes);
  const Keys head = request.keys.first(request.skip + items.front());
  if (head.size() + items.size() <= most) return items.size();
  const auto is_there = [&](const BlockKey& key) {
    return map_.cached(key) == member->node.number;
  };
  const size_t there = long_prefix != nullptr
                           ? long_prefix->at(member).blocks
                           : static_cast<size_t>(std::ranges::count_if(head, is_there));
  return std::min(most - std::min(most, there), items.size());
}

// ---- in parts ----------------------------------------------------------------------------------

std::shared_ptr<GrantBatch> ClusterClient::reserve(const PutRequest& request,
                                                   const CallLimits& limits) {
  map_.require_known(map_.wait_of(limits), "nothing was reserved");
  const auto grants = std::make_shared<ClusterGrants>();
  const auto send = [&](const MemberPtr&, NodeClient& client, const PutRequest& part,
                        std::span<const size_t> items, const CallLimits& own) {
    grants->home = client.shared_from_this();
    grants->at_home = client.reserve(part, own);
    grants->granted.assign(items.begin(), items.end());
    // A node that has answered keeps the put, and is waited at for room.
    PutOutcome here = PutOutcome::all(
        items.size(), grants->at_home->given_up ? Status::kUnavailable : Status::kOk);
    here.parent_held = grants->at_home->parent_held;
    return here;
  };
  PutOutcome placed = place(request, true, limits, send);
  if (grants->home == nullptr && !std::ranges::all_of(placed.statuses, is_held))
    throw_unavailable(placed.message);
  grants->part_bytes = map_.master().options().part_bytes;
  grants->parent_held = placed.parent_held;
  grants->replicas = static_cast<uint8_t>(placed.replicas);
  grants->statuses = std::move(placed.statuses);
  grants->items.resize(request.lengths.size());
  for (size_t i = 0; i < grants->items.size(); ++i) {
    grants->items[i].key = request.keys[request.skip + i];
    grants->items[i].length = request.lengths[i];
  }
  grants->take_statuses();
  return grants;
}

void ClusterClient::reserve_more(GrantBatch& batch, bool chain, const CallLimits& limits) {
  auto& grants = static_cast<ClusterGrants&>(batch);
  if (grants.home != nullptr) grants.home->reserve_more(*grants.at_home, chain, limits);
  grants.take_statuses();
}

Status ClusterClient::write(GrantBatch& batch, const Memories& blocks, ByteRange range,
                            const CallLimits& limits) {
  auto& grants = static_cast<ClusterGrants&>(batch);
  if (grants.home == nullptr) return Status::kOk;
  return grants.home->write(*grants.at_home, pick(std::span(blocks), grants.granted), range,
                            limits);
}

PutOutcome ClusterClient::commit(GrantBatch& batch, size_t end, Status otherwise) {
  auto& grants = static_cast<ClusterGrants&>(batch);
  PutOutcome outcome;
  std::vector<BlockKey> stored;
  if (grants.home != nullptr) {
    const auto before = std::ranges::lower_bound(grants.granted, end) - grants.granted.begin();
    outcome = grants.home->commit(*grants.at_home, static_cast<size_t>(before), otherwise);
    for (size_t i = 0; i < grants.granted.size(); ++i) {
      grants.statuses[grants.granted[i]] = outcome.statuses[i];
      if (is_held(outcome.statuses[i])) stored.push_back(grants.items[grants.granted[i]].key);
    }
  }
  outcome.statuses = grants.statuses;
  outcome.parent_held = grants.parent_held;
  outcome.replicas = grants.replicas;
  for (const BlockKey& key : stored) map_.remember(key, ClusterMap::kUnknown);
  ask_for_replicas(std::move(stored));
  return outcome;
}

}  // namespace kvstore
