// The client of a cluster: replication and failover over the nodes of a ClusterMap.
//
// put: the blocks that nobody holds go to the first node that placement names; what fails there
//   fails over to the next. That is repeated until `replicas` nodes have them.
// get: each block comes from a node that holds it, and fails over to the other holders.
// Threads: any.
#include <algorithm>
#include <map>
#include <numeric>
#include <system_error>
#include <thread>
#include <unordered_set>

#include "client/client.h"
#include "client/cluster_map.h"
#include "node/copy_blocks.h"
#include "values/chain.h"

namespace kvstore {
namespace {

using MemberPtr = ClusterMap::MemberPtr;
using Members = ClusterMap::Members;
using Run = ClusterMap::Run;
using Keys = std::span<const BlockKey>;

constexpr std::chrono::milliseconds kRetryPause{10};
constexpr const char* kNoNode =
    "no node of the cluster answers; kvstore stat shows them, kvstore node --master adds one";

[[noreturn]] void throw_unavailable(const std::string& message) {
  throw std::system_error(std::make_error_code(std::errc::not_connected), message);
}

// A node gets half of the time that is left if there are others to fail over to.
CallLimits share(CallLimits limits, bool others) {
  const Nanos now = monotonic_now();
  if (others && limits.deadline != kNever)
    limits.deadline = now + std::max<Nanos>(0, limits.deadline - now) / 2;
  return limits;
}

template <class T>
std::vector<T> pick(std::span<const T> all, std::span<const size_t> wanted) {
  std::vector<T> picked;
  picked.reserve(wanted.size());
  for (const size_t i : wanted) picked.push_back(all[i]);
  return picked;
}

size_t num_blocks(const std::vector<Run>& runs) {
  size_t blocks = 0;
  for (const Run& run : runs) blocks += run.blocks;
  return blocks;
}

bool is_held(Status status) { return status == Status::kOk || status == Status::kExists; }

// A member counts as busy while one of these lives.
struct Busy {
  explicit Busy(ClusterMap::Member& at) : member(at) { member.busy.fetch_add(1); }
  ~Busy() { member.busy.fetch_sub(1); }
  ClusterMap::Member& member;
};

// Leases of as many nodes as a run of blocks is spread over.
struct ClusterLeases : LeaseBatch {
  struct Piece {
    std::shared_ptr<NodeClient> client;
    std::shared_ptr<LeaseBatch> leases;
    size_t first = 0;  // the index of its first item in the whole
  };
  void add(std::shared_ptr<NodeClient> client, const std::shared_ptr<LeaseBatch>& leases) {
    pieces.push_back({std::move(client), leases, items.size()});
    items.insert(items.end(), leases->items.begin(), leases->items.end());
    bytes += leases->bytes;
  }
  std::vector<Piece> pieces;
  std::vector<BlockKey> keys;  // It is empty if the leases come from a ticket.
};

const std::vector<ClusterLeases::Piece>& pieces_of(const LeaseBatch& leases) {
  return static_cast<const ClusterLeases&>(leases).pieces;
}

// Puts some of a request's blocks. REQUIRES: in a chain, the items are its end.
PutOutcome put_items(NodeClient& client, const PutRequest& request, const Memories& blocks,
                     std::span<const size_t> items, const CallLimits& limits) {
  if (items.size() == blocks.size()) return client.put(request, blocks, limits);
  const Memories some = pick(std::span(blocks), items);
  if (request.chain) return client.put(slice(request, items.front(), blocks.size()), some, limits);
  const auto keys = pick(request.keys.subspan(request.skip), items);
  const auto lengths = pick(request.lengths, items);
  std::vector<std::string> texts;
  if (!request.texts.empty()) texts = pick(request.texts.subspan(request.skip), items);
  return client.put({keys, 0, lengths, texts, request.version, false}, some, limits);
}

class ClusterClient final : public Transport {
 public:
  ClusterClient(std::shared_ptr<NodeSession> master, std::shared_ptr<Keeper> keeper,
                std::shared_ptr<Copier> copier)
      : map_(std::move(master), std::move(keeper), std::move(copier)) {}
  ~ClusterClient() override { end(); }

  const char* name() const override { return "cluster"; }
  bool local() const override { return false; }
  uint32_t version() override { return 0; }  // Each node uses its own.
  Loans& loans() override { return loans_; }
  uint64_t pool_bytes() override {  // of the largest node
    uint64_t most = 0;
    for (const MemberPtr& member : map_.members())
      most = std::max(most, member->node.capacity_bytes);
    return most == 0 ? UINT64_MAX : most;
  }
  void end() override {
    if (!ended_.exchange(true)) map_.end();
  }

  // ---- put

  PutOutcome put(const PutRequest& request, const Memories& blocks,
                 const CallLimits& limits) override {
    const Keys keys = request.keys.subspan(request.skip);
    PutOutcome outcome = PutOutcome::all(keys.size(), Status::kExists);
    const std::vector<size_t> fresh = not_held(keys, request.chain);
    if (fresh.empty()) return outcome;
    while (map_.members().empty()) {  // A master that has just started may not know its nodes yet.
      map_.refresh();
      if (map_.settled() || early_end(limits) != Status::kOk) break;
      std::this_thread::sleep_for(kRetryPause);
    }
    Members order = map_.targets(keys[fresh.front()]);
    std::ranges::stable_partition(
        order, [&](const MemberPtr& member) { return member->node.address == request.node; });
    outcome.replicas = 0;
    bool whole = true;
    do {
      const PutOutcome once = put_replica(request, blocks, fresh, limits, &order);
      whole = std::ranges::all_of(fresh, [&](size_t item) { return is_held(once.statuses[item]); });
      outcome.visible = outcome.visible && once.visible;
      if (outcome.replicas == 0) {
        for (const size_t item : fresh) outcome.statuses[item] = once.statuses[item];
        outcome.message = once.message;
        outcome.stale = once.stale;
        outcome.node = once.node;
        outcome.parent_held = once.parent_held || fresh.front() > 0 || request.skip == 0 ||
                              exists(request.keys.subspan(request.skip - 1, 1)).front();
      }
      outcome.replicas += whole ? 1 : 0;
    } while (whole && outcome.replicas < map_.master().options().replicas && !order.empty());
    if (fresh.size() < keys.size()) outcome.replicas = std::min(1U, outcome.replicas);
    return outcome;
  }

  // A put in parts stays with the node that has granted it.
  std::shared_ptr<GrantBatch> reserve(const PutRequest& request,
                                      const CallLimits& limits) override {
    const Members order =
        request.lengths.empty() ? map_.members() : map_.targets(request.keys[request.skip]);
    std::shared_ptr<GrantBatch> grants;
    for (const MemberPtr& member : order) {
      const auto client = map_.client_of(*member);
      if (client == nullptr) continue;
      grants = client->reserve(request, share(limits, member != order.back()));
      static_cast<RemoteGrants&>(*grants).home = client;
      if (!grants->given_up) break;
    }
    if (grants == nullptr) throw_unavailable(kNoNode);
    return grants;
  }
  void reserve_more(GrantBatch& grants, bool chain, const CallLimits& limits) override {
    home_of(grants).reserve_more(grants, chain, limits);
  }
  Status write(GrantBatch& grants, const Memories& blocks, ByteRange range,
               const CallLimits& limits) override {
    return home_of(grants).write(grants, blocks, range, limits);
  }
  PutOutcome commit(GrantBatch& grants, size_t end, Status otherwise) override {
    return home_of(grants).commit(grants, end, otherwise);
  }

  // ---- get

  // The first round follows the location cache. Each later one asks the master, and then the next
  // holder of each block that is still missing.
  GetOutcome get(Keys keys, const Memories& blocks, ByteRange range,
                 const CallLimits& limits) override {
    GetOutcome outcome = GetOutcome::all(keys.size(), Status::kMiss);
    std::vector<Members> failed(keys.size());
    for (Plan plan = plan_from_cache(keys);; plan = plan_from_master(keys, plan.left, failed)) {
      size_t nodes_left = plan.by_node.size();
      for (const auto& [member, items] : plan.by_node) {
        const CallLimits own = share(limits, plan.others || --nodes_left > 0);
        const auto client = map_.client_of(*member);
        const Busy busy(*member);
        GetOutcome here =
            client == nullptr
                ? GetOutcome::all(items.size(), Status::kUnavailable)
                : client->get(pick(keys, items), pick(std::span(blocks), items), range, own);
        if (here.too_small) {
          outcome.too_small = {items[here.too_small->first], here.too_small->second};
          return outcome;
        }
        for (size_t i = 0; i < items.size(); ++i) {
          outcome.statuses[items[i]] = here.statuses[i];
          outcome.bytes[items[i]] = here.bytes[i];
          if (here.statuses[i] == Status::kOk) continue;
          failed[items[i]].push_back(member);
          plan.left.push_back(items[i]);
        }
      }
      if (plan.left.empty() || early_end(limits) != Status::kOk) return outcome;
      std::ranges::sort(plan.left);
    }
  }

  Matched match(Keys keys, size_t skip, uint16_t ranks) override {
    const Keys asked = keys.subspan(skip);
    const std::vector<Run> runs = map_.locate(asked, true, true);
    Matched matched{num_blocks(runs), 0, {}};
    for (uint16_t rank = 0; ranks > 1 && rank < ranks && matched.blocks > 0; ++rank) {
      std::vector<BlockKey> shards(matched.blocks);
      for (size_t i = 0; i < shards.size(); ++i) shards[i] = with_rank(asked[i], rank);
      matched.blocks = num_blocks(map_.locate(shards, true));
    }
    for (const Run& run : runs)
      matched.on_disk += run.on_disk.size() == run.holders.size() ? run.blocks : 0;
    matched.on_disk = std::min(matched.on_disk, matched.blocks);
    for (const MemberPtr& member : runs.empty() ? Members{} : runs.front().holders) {
      size_t blocks = 0;
      for (size_t i = 0; i < runs.size() && std::ranges::count(runs[i].holders, member) > 0; ++i)
        blocks += runs[i].blocks;
      matched.by_node.emplace_back(member->node.address, std::min(blocks, matched.blocks));
    }
    std::ranges::stable_sort(matched.by_node, std::greater(),
                             [](const auto& node) { return node.second; });
    return matched;
  }

  std::vector<bool> exists(Keys keys) override {
    std::vector<bool> held;
    for (const Run& run : map_.locate(keys, false))
      held.insert(held.end(), run.blocks, !run.holders.empty());
    held.resize(keys.size());
    return held;
  }
  std::vector<bool> match_each(Keys keys) override {
    std::vector<bool> held = exists(keys);
    const auto answers = [&](const MemberPtr& member) {
      return map_.client_of(*member, 0) != nullptr;
    };
    if (!map_.master().answers() && std::ranges::none_of(map_.members(), answers))
      throw_unavailable(kNoNode);
    return held;
  }

  // It always leases the leading run.
  std::shared_ptr<LeaseBatch> lookup(Keys keys, size_t skip, bool /*run*/) override {
    auto leases = std::make_shared<ClusterLeases>();
    Members failed;  // These could not give the next block.
    bool from_cache = true;
    for (Keys left = keys.subspan(skip); !left.empty();) {
      const auto [holder, count] = from_cache ? cached_holder(left) : located_holder(left, failed);
      if (holder == nullptr && !std::exchange(from_cache, false)) break;
      if (holder == nullptr) continue;
      const auto client = map_.client_of(*holder);
      const Busy busy(*holder);
      const auto piece = client == nullptr ? nullptr : client->lookup(left.first(count), 0, true);
      const size_t found = piece == nullptr ? 0 : piece->items.size();
      from_cache = found == count;
      if (found == 0) {
        if (piece != nullptr) client->release(*piece);
        failed.push_back(holder);
        continue;
      }
      failed.clear();
      leases->add(client, piece);
      left = left.subspan(found);
    }
    const Keys leased = keys.subspan(skip, leases->items.size());
    leases->keys.assign(leased.begin(), leased.end());
    return leases;
  }

  GetOutcome read(LeaseBatch& leases, size_t first, const Memories& blocks, ByteRange range,
                  const CallLimits& limits) override {
    GetOutcome outcome = GetOutcome::all(blocks.size(), Status::kMiss);
    outcome.too_small = find_too_small(leases, first, blocks, range);
    if (outcome.too_small) return outcome;
    for (const auto& piece : pieces_of(leases)) {
      const size_t from = std::max(first, piece.first);
      const size_t end = std::min(first + blocks.size(), piece.first + piece.leases->items.size());
      if (from >= end) continue;
      const Memories some = slice(blocks, from - first, end - first);
      const CallLimits own = share(limits, map_.members().size() > 1);
      outcome.merge(from - first,
                    piece.client->read(*piece.leases, from - piece.first, some, range, own));
    }
    const Keys keys = static_cast<ClusterLeases&>(leases).keys;
    if (range.first == 0 && range.bytes == UINT64_MAX && !keys.empty())
      fail_over(keys.subspan(first), blocks, limits, &outcome);
    return outcome;
  }

  Released release(LeaseBatch& leases) override {
    Released released = Released::kHeld;
    for (const auto& piece : pieces_of(leases)) {
      if (piece.client->release(*piece.leases) != Released::kHeld) released = Released::kRevoked;
    }
    return released;
  }

  bool make_view(LeaseBatch& leases) override {
    return std::ranges::all_of(pieces_of(leases), [](const auto& piece) {
      return piece.client->make_view(*piece.leases);
    });
  }

  std::vector<std::span<uint8_t>> view(const LeaseBatch& leases, size_t item) override {
    for (const auto& piece : pieces_of(leases)) {
      if (item < piece.first + piece.leases->items.size())
        return piece.client->view(*piece.leases, item - piece.first);
    }
    return {};
  }

  std::vector<Status> verify(LeaseBatch& leases) override {
    std::vector<Status> statuses;
    for (const auto& piece : pieces_of(leases))
      std::ranges::copy(piece.client->verify(*piece.leases), std::back_inserter(statuses));
    return statuses;
  }

  Id ticket(LeaseBatch& leases) override {
    const auto& pieces = pieces_of(leases);
    if (pieces.size() > 1) {
      throw std::system_error(std::make_error_code(std::errc::operation_not_supported),
                              "these blocks are spread over " + std::to_string(pieces.size()) +
                                  " nodes; a ticket names leases of one. Match again in the other "
                                  "process");
    }
    return pieces.empty() ? Id{} : pieces.front().client->ticket(*pieces.front().leases);
  }

  std::shared_ptr<LeaseBatch> redeem(const Id& ticket) override {
    auto leases = std::make_shared<ClusterLeases>();
    at_reachable([&](NodeClient& client) {
      const auto piece = leases->pieces.empty() ? client.redeem(ticket) : nullptr;
      if (piece != nullptr) leases->add(client.shared_from_this(), piece);
    });
    return leases->pieces.empty() ? nullptr : leases;
  }

  // ---- calls that go to many nodes

  // A key counts once, however many nodes hold it.
  size_t apply(KeyOperation operation, Keys keys) override {
    if (operation == KeyOperation::kRemove) return remove(keys);
    std::map<Members, std::vector<BlockKey>> by_holders;
    Keys left = keys;
    for (Run& run : map_.locate(keys, false)) {
      std::ranges::copy(left.first(run.blocks),
                        std::back_inserter(by_holders[std::move(run.holders)]));
      left = left.subspan(run.blocks);
    }
    size_t count = 0;
    for (const auto& [holders, group] : by_holders) {
      size_t most = 0;
      for (const MemberPtr& member : holders) {
        if (const auto client = map_.client_of(*member))
          most = std::max(most, client->apply(operation, group));
      }
      count += most;
    }
    return count;
  }

  // The master chooses the next version, so that all nodes have the same. A master that has just
  // started may be behind the nodes, and is then asked again.
  uint32_t clear(uint32_t) override {
    wire::Cleared next;
    std::mutex mutex;
    uint32_t newest = 0;
    do {
      if (map_.master().ask(wire::Clear{newest + 1}, &next, map_.master().default_wait(), true) !=
          Io::kDone)
        throw_unavailable("nothing was cleared: the master does not answer");
      at_all("its blocks were not cleared; it clears them when it is back",
             [&](NodeClient& client) {
               const uint32_t here = client.clear(next.namespace_version);
               const std::lock_guard lock(mutex);
               newest = std::max(newest, here);
             });
    } while (newest > next.namespace_version);
    return next.namespace_version;
  }

  std::vector<Listed> list() override {
    std::map<std::array<uint8_t, kKeyBytes>, Listed> blocks;
    at_reachable([&](NodeClient& client) {
      for (Listed& block : client.list()) {
        Listed& known = blocks[block.key.bytes];
        block.pinned = block.pinned || known.pinned;
        block.kept = block.kept || known.kept;
        known = std::move(block);
      }
    });
    std::vector<Listed> all;
    all.reserve(blocks.size());
    for (auto& [key, block] : blocks) all.push_back(std::move(block));
    return all;
  }

  UsageReport usage() override {
    UsageReport sum;
    at_reachable([&](NodeClient& client) {
      const UsageReport here = client.usage();
      sum.pages = here.pages;
      for (const auto& [name, count] : here.counts) {
        auto known = std::ranges::find(sum.counts, name, &std::pair<std::string, uint64_t>::first);
        if (known == sum.counts.end()) known = sum.counts.emplace(known, name, 0);
        known->second = name == "version" ? std::max(known->second, count) : known->second + count;
      }
    });
    return sum;
  }

  uint64_t view_bytes_max() override {
    uint64_t sum = 0;
    at_reachable([&](NodeClient& client) { sum += client.view_bytes_max(); });
    return sum;
  }

  std::string audit() override {
    std::string problems;
    at_reachable([&](NodeClient& client) { problems += client.audit(); });
    return problems;
  }

  bool settle(Nanos deadline) override {
    bool settled = true;
    at_reachable([&](NodeClient& client) { settled = client.settle(deadline) && settled; });
    return settled;
  }

 private:
  static Transport& home_of(GrantBatch& grants) { return *static_cast<RemoteGrants&>(grants).home; }

  // Returns the items that nobody holds; of a chain, all from the first of them on.
  std::vector<size_t> not_held(Keys keys, bool chain) {
    const auto is_new = [&](const BlockKey& key) {
      return map_.cached(key) == ClusterMap::kNobody;
    };
    const bool all_new =
        chain ? keys.empty() || is_new(keys.front()) : std::ranges::all_of(keys, is_new);
    std::vector<bool> held;
    for (const Run& run : all_new ? std::vector<Run>{} : map_.locate(keys, chain)) {
      const auto there =
          touch(map_.choose(run, {}, nullptr), keys.subspan(held.size(), run.blocks));
      held.insert(held.end(), there.begin(), there.end());
    }
    held.resize(keys.size());
    std::vector<size_t> fresh;
    for (size_t i = 0; i < keys.size(); ++i) {
      if (!held[i] || (chain && !fresh.empty())) fresh.push_back(i);
    }
    return fresh;
  }

  // Marks the blocks as used and returns which of them the node holds; the index may be late.
  std::vector<bool> touch(const MemberPtr& member, Keys keys) {
    const auto client = member == nullptr ? nullptr : map_.client_of(*member);
    try {
      if (client == nullptr) return std::vector<bool>(keys.size());
      const bool all = client->apply(KeyOperation::kTouch, keys) == keys.size();
      return all ? std::vector<bool>(keys.size(), true) : client->exists(keys);
    } catch (const std::system_error&) {  // The node has gone, and its blocks with it.
      return std::vector<bool>(keys.size());
    }
  }

  // Puts one copy of each item at the first node of `order` that takes it. The nodes that were
  // tried are removed from `order`.
  PutOutcome put_replica(const PutRequest& request, const Memories& blocks,
                         std::vector<size_t> items, const CallLimits& limits, Members* order) {
    PutOutcome outcome = PutOutcome::all(blocks.size(), Status::kUnavailable, kNoNode);
    outcome.parent_held = false;
    while (!items.empty() && !order->empty()) {
      const MemberPtr member = order->front();
      order->erase(order->begin());
      const auto client = map_.client_of(*member);
      if (client == nullptr) continue;
      CallLimits own = share(limits, !order->empty());
      own.waits = limits.waits && order->empty();  // Only the last node is waited at for room.
      const Busy busy(*member);
      const std::vector<size_t> tried = std::exchange(items, {});
      const PutOutcome here = put_items(*client, request, blocks, tried, own);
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
      if (here.stale || early_end(limits) != Status::kOk) break;
    }
    return outcome;
  }

  // One round of a get.
  struct Plan {
    std::map<MemberPtr, std::vector<size_t>> by_node;
    std::vector<size_t> left;  // the items for the next round
    bool others = false;       // There may be nodes to fail over to.
  };

  Plan plan_from_cache(Keys keys) {
    Plan plan;
    plan.others = map_.members().size() > 1;
    std::vector<size_t>* items = &plan.left;
    uint32_t number = ClusterMap::kUnknown;
    for (size_t i = 0; i < keys.size(); ++i) {
      if (const uint32_t next = map_.cached(keys[i]); std::exchange(number, next) != next) {
        const MemberPtr member = map_.member(number);
        items = member && map_.client_of(*member) ? &plan.by_node[member] : &plan.left;
      }
      items->push_back(i);
    }
    return plan;
  }

  Plan plan_from_master(Keys keys, const std::vector<size_t>& items,
                        const std::vector<Members>& failed) {
    Plan plan;
    size_t at = 0;
    MemberPtr holder;
    for (const Run& run : map_.locate(pick(keys, items), false)) {
      for (const size_t end = at + run.blocks; at < end; ++at) {
        holder = map_.choose(run, failed[items[at]], holder);
        if (holder == nullptr) continue;
        plan.by_node[holder].push_back(items[at]);
        plan.others = plan.others || run.holders.size() > failed[items[at]].size() + 1;
      }
    }
    return plan;
  }

  // These two return a holder of the first key, or null, and how many of the keys it may have.
  std::pair<MemberPtr, size_t> cached_holder(Keys keys) {
    const uint32_t number = map_.cached(keys.front());
    const auto elsewhere = std::ranges::find_if(keys.subspan(1), [&](const BlockKey& key) {
      return map_.cached(key) != ClusterMap::kUnknown && map_.cached(key) != number;
    });
    return {map_.member(number), elsewhere - keys.begin()};
  }
  std::pair<MemberPtr, size_t> located_holder(Keys keys, const Members& failed) {
    const std::vector<Run> runs = map_.locate(keys, true);
    if (runs.empty()) return {};
    return {map_.choose(runs.front(), failed, nullptr), runs.front().blocks};
  }

  // Gets the blocks whose node failed under the lease from other replicas.
  void fail_over(Keys keys, const Memories& blocks, const CallLimits& limits, GetOutcome* outcome) {
    std::vector<size_t> lost;
    for (size_t i = 0; i < blocks.size(); ++i) {
      if (outcome->statuses[i] != Status::kOk) lost.push_back(i);
    }
    if (lost.empty() || early_end(limits) != Status::kOk) return;
    const GetOutcome again = get(pick(keys, lost), pick(std::span(blocks), lost), {}, limits);
    for (size_t i = 0; i < lost.size(); ++i) {
      if (again.too_small || again.statuses[i] != Status::kOk) return;
      outcome->statuses[lost[i]] = Status::kOk;
      outcome->bytes[lost[i]] = again.bytes[i];
    }
    outcome->revoked = false;
  }

  // A removal goes to all nodes, because the index may be late.
  size_t remove(Keys keys) {
    const std::vector<bool> held = exists(keys);
    std::atomic<size_t> removed{0};
    at_all("blocks there were not removed",
           [&](NodeClient& client) { removed += client.apply(KeyOperation::kRemove, keys); });
    std::unordered_set<BlockKey, HashKey> distinct;
    for (size_t i = 0; i < keys.size(); ++i) {
      map_.remember(keys[i], ClusterMap::kUnknown);
      if (held[i]) distinct.insert(keys[i]);
    }
    return std::min(distinct.size(), removed.load());
  }

  // Calls the nodes that answer, one after the other.
  void at_reachable(const std::function<void(NodeClient&)>& call) {
    map_.refresh();
    for (const MemberPtr& member : map_.members()) {
      const auto client = map_.client_of(*member);
      try {
        if (client != nullptr) call(*client);
      } catch (const std::system_error&) {
        if (client->session().answers()) throw;  // Otherwise it has gone meanwhile.
      }
    }
  }

  // Calls all nodes in parallel. Throws system_error, naming those that do not answer in time.
  void at_all(const char* consequence, const std::function<void(NodeClient&)>& call) {
    map_.refresh();
    const Members all = map_.members();
    const Nanos until = map_.master().default_wait().deadline;
    enum class Answer : uint8_t { kNone, kYes, kDead, kNotJournaled };
    std::vector<Answer> answers(all.size());
    ClusterMap::fan_out(all.size(), [&](size_t i) {
      try {
        std::shared_ptr<NodeClient> client;
        while (!(client = map_.client_of(*all[i])) && !ClusterMap::is_dead(*all[i]) &&
               monotonic_now() < until)
          std::this_thread::sleep_for(kRetryPause);
        if (client != nullptr) call(*client);
        if (client != nullptr) answers[i] = Answer::kYes;
      } catch (const NotJournaled&) {
        answers[i] = Answer::kNotJournaled;
      } catch (const std::system_error&) {
        answers[i] = Answer::kNone;  // It is reported below.
      }
      if (answers[i] == Answer::kNone && ClusterMap::is_dead(*all[i])) answers[i] = Answer::kDead;
    });
    // A dead node's DRAM is gone, but the blocks on its SSD come back with it.
    wire::NodesAre nodes;
    const bool known =
        std::ranges::count(answers, Answer::kDead) > 0 &&
        map_.master().ask(wire::Nodes{}, &nodes, map_.master().default_wait(), true) == Io::kDone;
    std::string silent;
    for (size_t i = 0; i < all.size(); ++i) {
      const bool has_ssd = !known || std::ranges::any_of(nodes.nodes, [&](const auto& node) {
        return node.address == all[i]->node.address && node.counts.disk_id != 0;
      });
      if (answers[i] == Answer::kNone || (answers[i] == Answer::kDead && has_ssd))
        silent += (silent.empty() ? "" : ", ") + all[i]->node.address;
    }
    if (!silent.empty()) throw_unavailable("no answer from " + silent + "; " + consequence);
    if (std::ranges::count(answers, Answer::kNotJournaled) > 0) throw NotJournaled();
  }

  ClusterMap map_;
  Loans loans_;
  std::atomic<bool> ended_{false};
};

}  // namespace

std::unique_ptr<Transport> connect(const ClientOptions& options, unsigned copy_threads, Io* failed,
                                   std::string* error) {
  auto keeper = std::make_shared<Keeper>();
  auto session = NodeSession::connect(options, keeper, failed, error);
  if (session == nullptr) return nullptr;
  auto copier = std::make_shared<Copier>(copy_threads);
  if (!session->master())
    return std::make_unique<NodeClient>(std::move(session), std::move(copier));
  return std::make_unique<ClusterClient>(std::move(session), std::move(keeper), std::move(copier));
}

}  // namespace kvstore
