#include "cluster_client/cluster_writer.h"

#include <algorithm>
#include <numeric>

#include "values/notices.h"
#include "values/timing.h"

namespace kvstore {
namespace {

// PartOfRequest builds a request for a subset of a put's blocks.
// REQUIRES: if `whole.chain` is set, the block indices in `items` are consecutive.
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
    request.of_upsert = whole.of_upsert;
  }
  PartOfRequest(const PartOfRequest&) = delete;
  PartOfRequest& operator=(const PartOfRequest&) = delete;

  std::vector<BlockKey> keys;
  std::vector<uint64_t> lengths;
  std::vector<std::string> texts;
  PutRequest request;
};

// ClusterGrants is the state of a put between reserve() and commit(). Such a put reserves all its
// memory on one node.
struct ClusterGrants : GrantBatch {
  void take_statuses() {
    for (size_t i = 0; i < granted.size(); ++i) statuses[granted[i]] = home_grants->statuses[i];
  }
  // `home` is the node that granted the slots, or null if all blocks are already stored.
  std::shared_ptr<NodeClient> home;
  ClusterMap::MemberPtr home_member;
  std::shared_ptr<GrantBatch> home_grants;
  // `granted` holds the indices of the put's new blocks. Only those blocks are sent to the node.
  std::vector<size_t> granted;
};

// Merges one node's result into the put's outcome. A block counts as stored once its first replica
// is written, even if later replicas fail.
void merge_node_outcome(const PutPlacement::Step& step, const std::string& node, bool are_names,
                        const PutOutcome& here, PutOutcome* whole) {
  whole->visible = whole->visible && here.visible;
  // A name that any node has stored replaces the older value (master/named_put_relay.h), so the put
  // must not say that it has kept that value.
  for (size_t i = 0; are_names && i < here.statuses.size(); ++i) {
    Status& status = whole->statuses[step.items[i]];
    if (status == Status::kExists && here.statuses[i] == Status::kOk) status = Status::kOk;
  }
  if (!step.is_first_copy) return;
  for (size_t i = 0; i < here.statuses.size(); ++i)
    whole->statuses[step.items[i]] = here.statuses[i];
  if (whole->node.empty()) whole->parent_held = here.parent_held;
  whole->node = node;
  whole->message = here.message;
  whole->stale = here.stale;
}

}  // namespace

PutOutcome ClusterWriter::put(const PutRequest& request, const Memories& blocks,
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
    map_.note_put(*member, here.statuses);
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
    // We guessed that the blocks were new, but the master did not confirm it, so the put must start
    // over. That is expensive, so stop guessing for a while.
    puts_until_guess_.store(kPutsAfterWrongGuess);
  }
  return place(request, false, limits, send);
}

// Returns whether a put may start without first checking that its blocks are new. Only small puts
// may do so, because a duplicate put could evict other blocks for nothing.
bool ClusterWriter::expects_new(const PutRequest& request) {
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

// Chooses nodes for the new blocks and sends them there. reserve() sets the `in_parts` flag, which
// limits the put to one node.
PutOutcome ClusterWriter::place(const PutRequest& request, bool in_parts, const CallLimits& limits,
                                const Send& send) {
  if (!request.node.empty()) warn_of_unknown_node(request.node, limits);
  map_.expire();
  std::optional<LongPrefix> long_prefix = prefixes_.touch_long(request, limits);
  Put put{request,
          in_parts,
          limits,
          send,
          long_prefix ? &*long_prefix : nullptr,
          PutOutcome::all(request.lengths.size(), Status::kExists)};
  ExistenceCheck existence = check_existence(request, put.prefix, limits);
  put.outcome.replicas = existence.replicas;
  if (!existence.fresh.empty() && !store_new(put, std::move(existence.fresh)))
    return std::move(put.outcome);
  if (long_prefix) {
    prefixes_.keep(std::move(*long_prefix), request);
  } else if (request.chain) {
    prefixes_.touch_whole(request.keys.first(request.skip), put.outcome.node, limits);
  }
  ask_for_replicas(std::move(existence.under_replicated_keys));
  return std::move(put.outcome);
}

// Tries one node after another until every block has enough replicas. Returns false if the
// request's `confirm` callback cancels the put.
bool ClusterWriter::store_new(Put& put, std::vector<size_t> items) {
  const PutRequest& request = put.request;
  PutOutcome& outcome = put.outcome;
  const size_t first = items.front();
  for (const size_t item : items) outcome.statuses[item] = Status::kUnavailable;
  outcome.message = kNoNodeAnswers;
  outcome.parent_held = false;
  const Members order = targets(request, first, put.prefix, put.limits);
  if (put.prefix != nullptr) {
    for (auto& [member, holder] : put.prefix->holders) holder.took_last_put = false;
  }
  PutPlacement placement(order.size(), std::move(items),
                         put.in_parts ? 1 : map_.master().options().replicas, request.chain);
  while (const auto step = placement.next()) {
    const MemberPtr& member = order[step->node];
    const std::optional<PutOutcome> here = try_node(put, *step, member);
    if (!here) continue;
    if (!request.is_confirmed()) return false;
    placement.on_result(*step, here->statuses);
    merge_node_outcome(*step, member->node.address, !request.texts.empty(), *here, &outcome);
    if (here->stale || early_end(put.limits) != Status::kOk) break;
  }
  outcome.replicas = std::min(outcome.replicas, placement.replicas());
  outcome.parent_held =
      outcome.parent_held || first > 0 || request.skip == 0 ||
      held_anywhere(map_, request.keys.subspan(request.skip - 1, 1), map_.match_wait()).front();
  return true;
}

// Sends blocks to one node. Returns nullopt if the node is unreachable or cannot take any more of
// this prompt.
std::optional<PutOutcome> ClusterWriter::try_node(Put& put, const PutPlacement::Step& step,
                                                  const MemberPtr& member) {
  const auto client = map_.client_of(*member);
  const std::string why = client == nullptr ? ClusterMap::last_error(*member) : "";
  if (put.outcome.message == kNoNodeAnswers && !why.empty())
    put.outcome.message += " (" + why + ")";
  std::span<const size_t> items = step.items;
  if (put.request.chain && step.has_others && !put.in_parts)
    items = items.first(num_blocks_for_node(put.request, items, member, put.prefix));
  if (client == nullptr || items.empty()) return std::nullopt;
  CallLimits own = share_of_time(put.limits, step.has_others);
  own.waits = put.limits.waits && (step.waits || put.in_parts);
  PartOfRequest part(put.request, items);
  if (put.prefix != nullptr) part.request.after = put.prefix->at(member).id;
  PutOutcome here = put.send(member, *client, part.request, items, own);
  if (put.prefix != nullptr && put.request.is_confirmed())
    put.prefix->on_put(member, part.request, here.statuses);
  return here;
}

// Warns if a put asks for a node that is not in the cluster. The put just uses another node, so a
// mistyped address would otherwise go unnoticed.
void ClusterWriter::warn_of_unknown_node(const std::string& address, const CallLimits& limits) {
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
  map_.refresh(map_.wait_of(limits));  // Refresh the node list, in case the node has just joined.
  if (is_listed() || !map_.settled()) return;
  lock.lock();
  if (warned_nodes_.size() == kWarningsMax || !warned_nodes_.insert(name).second) return;
  add_notice("warning", "node=\"" + name +
                            "\" is no node of this cluster, so the blocks go to another; kvstore "
                            "stat lists the nodes' addresses");
}

// Finds the blocks that must be written. For a prompt, that is everything from the first missing
// block on. Blocks that are already stored are marked as recently used.
ClusterWriter::ExistenceCheck ClusterWriter::check_existence(const PutRequest& request,
                                                             LongPrefix* prefix,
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
    for (const uint32_t replicas : count_replicas(run, some, request.skip + at, prefix, limits)) {
      if (replicas == 0 || (chain && !existence.fresh.empty())) {
        existence.fresh.push_back(at);
      } else if (replicas < wanted) {
        existence.under_replicated_keys.push_back(keys[at]);
        existence.replicas = std::min(existence.replicas, replicas);
      }
      ++at;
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

// Counts the nodes that confirm each block of a run, and marks the blocks as recently used there.
// The master's index may list a node that has just dropped a block, so a block is missing only if
// no listed node confirms it. `depth` is the position of the run's first block in its prompt.
std::vector<uint32_t> ClusterWriter::count_replicas(const Run& run, Keys keys, size_t depth,
                                                    LongPrefix* prefix, const CallLimits& limits) {
  std::vector<uint32_t> replicas(keys.size());
  Members asked;
  while (const MemberPtr member = map_.choose(run, asked, nullptr)) {
    const std::vector<bool> held = prefix == nullptr
                                       ? touch(member, keys, limits)
                                       : prefixes_.add(*prefix, member, keys, depth, limits);
    for (size_t i = 0; i < held.size(); ++i) replicas[i] += held[i] ? 1 : 0;
    if (map_.master().options().replicas == 1 && std::ranges::count(replicas, 0U) == 0) break;
    asked.push_back(member);
  }
  return replicas;
}

// Asks the master to create the missing replicas right away.
void ClusterWriter::ask_for_replicas(std::vector<BlockKey> keys) {
  NodeSession& master = map_.master();
  const auto replicas = static_cast<uint8_t>(master.options().replicas);
  // Tenants are not allowed to ask for replicas, because they could name each other's blocks. They
  // rely on background replication instead.
  if (keys.empty() || replicas < 2 || master.wire_version() < 2 || !master.answers() ||
      !wire::tenant_in(master.options().token.get().current).empty())
    return;
  wire::Replicating answer;
  master.ask(wire::Replicate{std::move(keys), {}, replicas}, &answer,
             master.default_wait(master.options().locate), true);
}

// Marks the blocks as recently used on one node. Returns which of them the node really holds,
// because the master's index may be stale.
std::vector<bool> ClusterWriter::touch(const MemberPtr& member, Keys keys,
                                       const CallLimits& limits) {
  const auto client = map_.client_of(*member);
  const size_t held = client == nullptr ? 0 : client->touch(keys, share_of_time(limits, true));
  if (held == 0 || held == keys.size()) return std::vector<bool>(keys.size(), held > 0);
  try {
    return client->exists(keys);
  } catch (const std::system_error&) {  // The blocks of an unreachable node count as missing.
    return std::vector<bool>(keys.size());
  }
}

// Returns the nodes to try for a block, best first. A draining node is included only if the request
// names it or no other node is healthy.
ClusterWriter::Members ClusterWriter::targets(const PutRequest& request, size_t item,
                                              const LongPrefix* prefix, const CallLimits& limits) {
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
  // When adding a few blocks to a long prompt, prefer the node that was used last time. Spreading
  // the prompt over more nodes would slow down later puts, which must contact each of those nodes.
  if (prefix != nullptr && lengths.size() < kLongChainBlocks) {
    std::ranges::stable_partition(order, [&](const MemberPtr& member) {
      return prefix->at(member).took_last_put && !member->suspect.load() && !member->puts.slow();
    });
  }
  std::ranges::stable_partition(order, named);
  if (limits.waits) map_.await_any(order, wait);
  return order;
}

// Returns how many of the blocks to send to this node. A prompt may fill at most 7/8 of the node's
// pool, so that it does not evict its own blocks.
size_t ClusterWriter::num_blocks_for_node(const PutRequest& request, std::span<const size_t> items,
                                          const MemberPtr& member, const LongPrefix* long_prefix) {
  const uint64_t slot_bytes = shape_bytes(shape_of(request.lengths[items.front()]));
  const size_t most = std::max<uint64_t>(1, member->node.capacity_bytes / 8 * 7 / slot_bytes);
  const Keys prefix = request.keys.first(request.skip + items.front());
  if (prefix.size() + items.size() <= most) return items.size();
  const auto is_there = [&](const BlockKey& key) {
    return map_.cached(key) == member->node.number;
  };
  const size_t there = long_prefix != nullptr
                           ? long_prefix->at(member).blocks
                           : static_cast<size_t>(std::ranges::count_if(prefix, is_there));
  return std::min(most - std::min(most, there), items.size());
}

// ---- puts with separate reserve, write and commit calls ----------------------------------------

std::shared_ptr<GrantBatch> ClusterWriter::reserve(const PutRequest& request,
                                                   const CallLimits& limits) {
  map_.require_known(map_.wait_of(limits), "nothing was reserved");
  const auto grants = std::make_shared<ClusterGrants>();
  const auto send = [&](const MemberPtr& member, NodeClient& client, const PutRequest& part,
                        std::span<const size_t> items, const CallLimits& own) {
    grants->home = client.shared_from_this();
    grants->home_member = member;
    grants->home_grants = client.reserve(part, own);
    grants->granted.assign(items.begin(), items.end());
    // A full node is not a failure here, because the caller can wait for space with reserve_more().
    // Return kOk so that the put stays on this node.
    PutOutcome here = PutOutcome::all(
        items.size(), grants->home_grants->given_up ? Status::kUnavailable : Status::kOk);
    here.parent_held = grants->home_grants->parent_held;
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

void ClusterWriter::reserve_more(GrantBatch& batch, bool chain, const CallLimits& limits) {
  auto& grants = static_cast<ClusterGrants&>(batch);
  if (grants.home != nullptr) grants.home->reserve_more(*grants.home_grants, chain, limits);
  grants.take_statuses();
}

Status ClusterWriter::write(GrantBatch& batch, const Memories& blocks, ByteRange range,
                            const CallLimits& limits) {
  auto& grants = static_cast<ClusterGrants&>(batch);
  if (grants.home == nullptr) return Status::kOk;
  return grants.home->write(*grants.home_grants, pick(std::span(blocks), grants.granted), range,
                            limits);
}

PutOutcome ClusterWriter::commit(GrantBatch& batch, size_t end, Status otherwise) {
  auto& grants = static_cast<ClusterGrants&>(batch);
  PutOutcome outcome;
  std::vector<BlockKey> stored;
  if (grants.home != nullptr) {
    const auto before = std::ranges::lower_bound(grants.granted, end) - grants.granted.begin();
    outcome = grants.home->commit(*grants.home_grants, static_cast<size_t>(before), otherwise);
    map_.note_put(*grants.home_member, outcome.statuses);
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
