#include "client/transport_cluster.h"

#include <algorithm>
#include <system_error>
#include <thread>
#include <utility>

#include "client/cluster_parts.h"
#include "values/chain.h"
#include "values/placement.h"

namespace kvstore {
namespace {

constexpr Nanos kLocate = 50 * kMillisecond;
constexpr std::chrono::milliseconds kLook{20};  // at a master that is settling
constexpr const char* kNoNode =
    "no node of the cluster answers; kvstore stat shows them, kvstore node --master adds one";
constexpr size_t kNodesAsked = 32;  // without a master

Transport& home_of(GrantBatch& grants) { return *static_cast<RemoteGrants&>(grants).home; }

bool is_held(Status status) { return status == Status::kOk || status == Status::kExists; }

}  // namespace

ClusterTransport::ClusterTransport(std::shared_ptr<Remote> master, const RemoteOptions& options,
                                   unsigned copy_threads)
    : master_(std::move(master)),
      options_(options),
      copy_threads_(copy_threads),
      machine_(machine_name()),
      members_(std::make_shared<const Members>()),
      places_(std::make_unique<std::atomic<uint64_t>[]>(kPlaces)) {
  refresh();
}

void ClusterTransport::end() {
  if (ended_.exchange(true)) return;
  // Side by side: one that is frozen costs its time once.
  std::vector<std::thread> ending;
  for (const MemberPtr& member : *members()) {
    const std::lock_guard lock(member->mutex);
    if (member->store == nullptr) continue;
    try {
      ending.emplace_back([store = member->store] { store->end(); });
    } catch (const std::system_error&) {  // no thread is left
      member->store->end();
    }
  }
  for (std::thread& each : ending) each.join();
  master_->end();
}

// ---- who is in ---------------------------------------------------------------------------------

std::shared_ptr<const ClusterTransport::Members> ClusterTransport::members() const {
  const std::lock_guard lock(mutex_);
  return members_;
}

ClusterTransport::MemberPtr ClusterTransport::member(uint32_t number) const {
  const auto all = members();
  const auto at = std::ranges::find_if(
      *all, [&](const MemberPtr& member) { return member->node.number == number; });
  return at == all->end() ? nullptr : *at;
}

// A master that has started anew gives other numbers to the same nodes.
void ClusterTransport::take_map(const wire::Located& located) {
  std::shared_ptr<const Members> before;  // ends sessions of who has gone, behind the lock
  const std::lock_guard lock(mutex_);
  settled_ = located.settled;
  if (located.nodes.empty() || located.map_version == map_version_) return;
  Members fresh;
  for (const wire::ClusterNode& node : located.nodes) {
    const auto same = std::ranges::find_if(
        *members_, [&](const MemberPtr& member) { return member->node.epoch == node.epoch; });
    MemberPtr member = same == members_->end() ? nullptr : *same;
    if (member == nullptr || member->node.number != node.number) {
      member = std::make_shared<Member>();
      member->node = node;
      if (same != members_->end()) {
        const std::lock_guard open((*same)->mutex);
        member->store = (*same)->store;
      }
    }
    member->suspect.store(node.suspect);
    fresh.push_back(std::move(member));
  }
  for (const MemberPtr& member : *members_) {  // they may be on their way to a master just started
    const bool named = std::ranges::any_of(
        fresh, [&](const MemberPtr& other) { return other->node.epoch == member->node.epoch; });
    if (!located.settled && !named) fresh.push_back(member);
  }
  before = std::exchange(members_, std::make_shared<const Members>(std::move(fresh)));
  map_version_ = located.map_version;
}

// Null: it does not answer, or there is no time to find out.
std::shared_ptr<RemoteTransport> ClusterTransport::store_of(Member& member, Nanos until) {
  const std::lock_guard lock(member.mutex);
  if (member.store == nullptr) {
    if (monotonic_now() > until) return nullptr;
    RemoteOptions options = options_;
    std::string error;
    const auto address = Address::parse(member.node.address, &error);
    if (!address) return nullptr;
    options.address = *address;
    options.wait = false;  // it may come back
    Io failed = Io::kDone;
    try {
      auto remote = Remote::connect(options, &failed, &error);
      if (remote == nullptr) return nullptr;
      member.store = std::make_shared<RemoteTransport>(std::move(remote), copy_threads_);
    } catch (const std::system_error&) {  // no thread is left
      return nullptr;
    }
  }
  return member.store->answers() ? member.store : nullptr;
}

// Its blocks are gone: another process at its address would be another node.
bool ClusterTransport::is_dead(Member& member) {
  const std::lock_guard lock(member.mutex);
  return member.store != nullptr && member.store->nobody_there();
}

uint64_t ClusterTransport::pool_bytes() {
  uint64_t most = 0;
  for (const MemberPtr& member : *members()) most = std::max(most, member->node.capacity_bytes);
  return most == 0 ? UINT64_MAX : most;
}

uint64_t ClusterTransport::view_bytes_max() {
  uint64_t sum = 0;
  at_each([&](RemoteTransport& store) { sum += store.view_bytes_max(); });
  return sum;
}

// ---- where blocks are --------------------------------------------------------------------------

std::atomic<uint64_t>& ClusterTransport::place_of(const BlockKey& key) const {
  uint64_t word;
  memcpy(&word, key.bytes.data(), sizeof word);
  return places_[word % kPlaces];
}

namespace {
uint64_t name_of(const BlockKey& key) {
  uint64_t word;
  memcpy(&word, key.bytes.data(), sizeof word);
  return word >> 24 << 24;
}
}  // namespace

void ClusterTransport::remember(const BlockKey& key, uint32_t number) const {
  place_of(key).store(name_of(key) | (number & kNobody), std::memory_order_relaxed);
}

// Zero: nothing is known of it.
uint32_t ClusterTransport::remembered(const BlockKey& key) const {
  const uint64_t place = place_of(key).load(std::memory_order_relaxed);
  return place >> 24 << 24 == name_of(key) ? static_cast<uint32_t>(place & kNobody) : 0;
}

std::vector<ClusterTransport::Run> ClusterTransport::locate(std::span<const BlockKey> keys,
                                                            bool run, bool counted) {
  wire::Locate message{{keys.begin(), keys.end()}, run, counted, 0};
  {
    const std::lock_guard lock(mutex_);
    message.map_version = map_version_;
  }
  const Nanos until = monotonic_now() + kLocate + options_.locate;
  wire::Located located;
  if (master_->silent() ||
      master_->ask(message, &located, {monotonic_now() + kLocate}, true) != Io::kDone)
    return ask_nodes(keys, run, until);
  take_map(located);
  if (!located.settled && !keys.empty()) return ask_nodes(keys, run, until);
  const auto all = members();
  std::vector<Run> runs;
  size_t left = keys.size();
  for (const wire::HeldRun& held : located.runs) {
    Run& next = runs.emplace_back(Run{std::min<size_t>(held.blocks, left), {}, {}});
    const auto on_disk =
        held.nodes.end() - std::min<ptrdiff_t>(held.on_disk, std::ssize(held.nodes));
    left -= next.blocks;
    for (const MemberPtr& member : *all) {
      const auto at = std::ranges::find(held.nodes, member->node.number);
      if (at == held.nodes.end() || store_of(*member, until) == nullptr) continue;
      next.holders.push_back(member);
      if (at >= on_disk) next.on_disk.push_back(member);
    }
    if (run && next.holders.empty()) {
      runs.pop_back();
      break;
    }
  }
  note(keys, runs);
  return runs;
}

std::vector<ClusterTransport::Run> ClusterTransport::ask_nodes(std::span<const BlockKey> keys,
                                                               bool run, Nanos until) {
  std::vector<Members> holders(keys.size());
  Members asked = keys.empty() ? Members{} : targets(keys.front());
  if (asked.size() > kNodesAsked) asked.resize(kNodesAsked);
  for (const MemberPtr& member : asked) {
    const auto store = monotonic_now() > until ? nullptr : store_of(*member, until);
    if (store == nullptr) continue;
    try {
      const std::vector<bool> held = store->exists(keys);
      for (size_t i = 0; i < keys.size(); ++i) {
        if (held[i]) holders[i].push_back(member);
      }
    } catch (const std::system_error&) {  // whoever does not answer has nothing to give
      continue;
    }
  }
  std::vector<Run> runs;
  for (Members& members : holders) {
    if (run && members.empty()) break;
    if (!runs.empty() && runs.back().holders == members) {
      ++runs.back().blocks;
    } else {
      runs.push_back({1, std::move(members), {}});
    }
  }
  note(keys, runs);
  return runs;
}

// What was found, and the first that was not.
void ClusterTransport::note(std::span<const BlockKey> keys, const std::vector<Run>& runs) const {
  size_t at = 0;
  MemberPtr like;
  for (const Run& run : runs) {
    like = choose(run, {}, like);
    for (const size_t end = at + run.blocks; at < end; ++at)
      remember(keys[at], like == nullptr ? kNobody : like->node.number);
  }
  if (at < keys.size()) remember(keys[at], kNobody);
}

// Of those that hold a run, but for those that failed: one that has it in memory, the one that had
// the block before, this machine's, the least busy.
ClusterTransport::MemberPtr ClusterTransport::choose(const Run& run, const Members& but,
                                                     const MemberPtr& like) const {
  const auto rank = [&](const MemberPtr& member) {
    const bool on_disk = std::ranges::find(run.on_disk, member) != run.on_disk.end();
    return std::tuple(member->suspect.load(), on_disk, member != like,
                      member->node.host != machine_, member->busy.load());
  };
  MemberPtr best;
  for (const MemberPtr& member : run.holders) {
    if (std::ranges::find(but, member) != but.end()) continue;
    if (best == nullptr || rank(member) < rank(best)) best = member;
  }
  return best;
}

Matched ClusterTransport::match(std::span<const BlockKey> keys, size_t skip, uint16_t ranks) {
  const std::span<const BlockKey> asked = keys.subspan(skip);
  const auto length = [](const std::vector<Run>& runs) {
    size_t blocks = 0;
    for (const Run& run : runs) blocks += run.blocks;
    return blocks;
  };
  const std::vector<Run> runs = locate(asked, true, true);
  Matched matched{length(runs), 0, {}};
  for (const Run& run : runs)
    matched.on_disk += run.on_disk.size() == run.holders.size() ? run.blocks : 0;
  for (const MemberPtr& member : runs.empty() ? Members{} : runs.front().holders) {
    size_t blocks = 0;
    for (const Run& run : runs) {
      if (std::ranges::find(run.holders, member) == run.holders.end()) break;
      blocks += run.blocks;
    }
    matched.by_node.emplace_back(member->node.address, blocks);
  }
  std::ranges::stable_sort(matched.by_node, std::greater(),
                           [](const auto& node) { return node.second; });
  for (uint16_t rank = 0; ranks > 1 && rank < ranks && matched.blocks > 0; ++rank) {
    std::vector<BlockKey> shards(asked.begin(), asked.begin() + matched.blocks);
    for (BlockKey& key : shards) key = with_rank(key, rank);
    matched.blocks = length(locate(shards, true));
  }
  matched.on_disk = std::min(matched.on_disk, matched.blocks);
  for (auto& [node, blocks] : matched.by_node) blocks = std::min(blocks, matched.blocks);
  return matched;
}

std::vector<bool> ClusterTransport::exists(std::span<const BlockKey> keys) {
  std::vector<bool> held;
  for (const Run& run : locate(keys, false))
    held.insert(held.end(), run.blocks, !run.holders.empty());
  held.resize(keys.size());
  return held;
}

std::vector<bool> ClusterTransport::match_each(std::span<const BlockKey> keys) {
  std::vector<bool> held;
  for (const Run& run : locate(keys, false, true))
    held.insert(held.end(), run.blocks, !run.holders.empty());
  held.resize(keys.size());
  const auto answers = [&](const MemberPtr& member) { return store_of(*member, 0) != nullptr; };
  if (!master_->answers() && std::ranges::none_of(*members(), answers))
    throw std::system_error(std::make_error_code(std::errc::not_connected), kNoNode);
  return held;
}

// ---- put ---------------------------------------------------------------------------------------

// Where a new chain goes, in order: replicas stand on different machines if there are any.
ClusterTransport::Members ClusterTransport::targets(const BlockKey& key) const {
  Members order = *members();
  std::ranges::sort(order, std::less(), [&](const MemberPtr& member) {
    return std::tuple(member->suspect.load(), member->node.host != machine_,
                      -draw(key, member->node.epoch, member->node.capacity_bytes));
  });
  Members apart;
  std::ranges::stable_partition(order, [&](const MemberPtr& member) {
    const bool taken = std::ranges::any_of(
        apart, [&](const MemberPtr& other) { return other->node.host == member->node.host; });
    if (!taken) apart.push_back(member);
    return !taken;
  });
  return order;
}

// A put of some of a request's blocks. A chain's are its end, and all before them is named.
struct ClusterTransport::Part {
  Part(const PutRequest& whole, const std::vector<BlockMemory>& all, std::vector<size_t> wanted)
      : items(std::move(wanted)), request(whole) {
    if (items.size() == all.size()) return;
    blocks = pick(std::span(all), items);
    if (whole.chain) {
      request.skip = whole.skip + items.front();
      request.lengths = whole.lengths.subspan(items.front());
      return;
    }
    keys = pick(whole.keys.subspan(whole.skip), items);
    lengths = pick(whole.lengths, items);
    if (!whole.texts.empty()) texts = pick(whole.texts.subspan(whole.skip), items);
    request = {keys, 0, lengths, texts, whole.version, false};
  }
  std::vector<size_t> items;
  std::vector<BlockMemory> blocks;  // empty: all of the caller's
  std::vector<BlockKey> keys;
  std::vector<uint64_t> lengths;
  std::vector<std::string> texts;
  PutRequest request;
};

PutOutcome ClusterTransport::put(const PutRequest& request, const std::vector<BlockMemory>& blocks,
                                 const CallLimits& limits) {
  const std::span<const BlockKey> keys = request.keys.subspan(request.skip);
  PutOutcome outcome;
  outcome.statuses.assign(keys.size(), Status::kExists);
  std::vector<size_t> fresh = not_held(keys, request.chain);
  if (fresh.empty()) return outcome;
  while (!settle_members(limits)) std::this_thread::sleep_for(kLook);
  Members order = targets(keys[fresh.front()]);
  std::ranges::stable_partition(
      order, [&](const MemberPtr& member) { return member->node.address == request.node; });
  outcome.replicas = 0;
  bool whole = true;
  do {
    const PutOutcome once = put_once(request, blocks, fresh, limits, &order);
    whole = std::ranges::all_of(fresh, [&](size_t item) { return is_held(once.statuses[item]); });
    outcome.visible = outcome.visible && once.visible;
    if (outcome.replicas == 0) {
      for (const size_t item : fresh) outcome.statuses[item] = once.statuses[item];
      outcome.message = once.message;
      outcome.stale = once.stale;
      outcome.parent_held = once.parent_held || fresh.front() > 0 || request.skip == 0 ||
                            exists(request.keys.subspan(request.skip - 1, 1)).front();
    }
    outcome.replicas += whole ? 1 : 0;
  } while (whole && outcome.replicas < options_.replicas && !order.empty());
  if (fresh.size() < keys.size()) outcome.replicas = std::min(1U, outcome.replicas);
  return outcome;
}

// Whether there is a node, or none to wait for.
bool ClusterTransport::settle_members(const CallLimits& limits) {
  if (!members()->empty()) return true;
  refresh();
  const std::lock_guard lock(mutex_);
  return !members_->empty() || settled_ || limits.stopped() || limits.passed();
}

// Which of these nobody holds; of a chain, all from the first of them on. Who holds the others
// marks them as used, and so says that they are there: the index may be late.
std::vector<size_t> ClusterTransport::not_held(std::span<const BlockKey> keys, bool chain) {
  std::vector<bool> held;
  const auto known = [&](const BlockKey& key) { return remembered(key) == kNobody; };
  const bool none = chain ? keys.empty() || known(keys.front()) : std::ranges::all_of(keys, known);
  for (const Run& run : none ? std::vector<Run>{} : locate(keys, chain)) {
    const std::vector<bool> there =
        held_at(choose(run, {}, nullptr), keys.subspan(held.size(), run.blocks));
    held.insert(held.end(), there.begin(), there.end());
  }
  held.resize(keys.size());
  std::vector<size_t> fresh;
  for (size_t i = 0; i < keys.size(); ++i) {
    if (!held[i] || (chain && !fresh.empty())) fresh.push_back(i);
  }
  return fresh;
}

std::vector<bool> ClusterTransport::held_at(const MemberPtr& member,
                                            std::span<const BlockKey> keys) {
  const auto store = member == nullptr ? nullptr : store_of(*member);
  try {
    if (store == nullptr) return std::vector<bool>(keys.size());
    const bool all = store->apply(KeyOperation::kTouch, keys) == keys.size();
    return all ? std::vector<bool>(keys.size(), true) : store->exists(keys);
  } catch (const std::system_error&) {  // it has gone, and they with it
    return std::vector<bool>(keys.size());
  }
}

// One copy of each, at the first of `order` that has room; whoever was asked leaves it.
PutOutcome ClusterTransport::put_once(const PutRequest& request,
                                      const std::vector<BlockMemory>& blocks,
                                      std::vector<size_t> items, const CallLimits& limits,
                                      Members* order) {
  PutOutcome outcome;
  outcome.statuses.assign(blocks.size(), Status::kUnavailable);
  outcome.message = kNoNode;
  outcome.parent_held = false;
  bool first = true;
  while (!items.empty() && !order->empty()) {
    const MemberPtr member = order->front();
    order->erase(order->begin());
    const auto store = store_of(*member);
    if (store == nullptr) continue;
    const Part part(request, blocks, std::move(items));
    items.clear();
    CallLimits own = share(limits, !order->empty());
    own.waits = limits.waits && order->empty();  // for room: at the last
    const Use use(*member);
    const PutOutcome here =
        store->put(part.request, part.blocks.empty() ? blocks : part.blocks, own);
    outcome.message = here.message;
    outcome.stale = here.stale;
    outcome.visible = outcome.visible && here.visible;
    if (std::exchange(first, false)) outcome.parent_held = here.parent_held;
    for (size_t i = 0; i < part.items.size(); ++i) {
      const size_t item = part.items[i];
      const Status status = outcome.statuses[item] = here.statuses[i];
      if (is_held(status)) remember(request.keys[request.skip + item], member->node.number);
      const bool again = status == Status::kOutOfSpace || status == Status::kUnavailable ||
                         status == Status::kOutcomeUnknown || status == Status::kTimedOut;
      if (again || (request.chain && !items.empty())) items.push_back(item);
    }
    if (here.stale || limits.stopped() || limits.passed()) break;
  }
  return outcome;
}

std::shared_ptr<GrantBatch> ClusterTransport::reserve(const PutRequest& request,
                                                      const CallLimits& limits) {
  Members order = request.lengths.empty() ? *members() : targets(request.keys[request.skip]);
  std::shared_ptr<GrantBatch> grants;
  while (!order.empty()) {
    const auto store = store_of(*order.front());
    order.erase(order.begin());
    if (store == nullptr) continue;
    grants = store->reserve(request, share(limits, !order.empty()));
    static_cast<RemoteGrants&>(*grants).home = store;
    if (!grants->given_up) return grants;
  }
  if (grants != nullptr) return grants;
  throw std::system_error(std::make_error_code(std::errc::not_connected), kNoNode);
}

bool ClusterTransport::reserve_more(GrantBatch& grants, bool chain, const CallLimits& limits) {
  return home_of(grants).reserve_more(grants, chain, limits);
}

Status ClusterTransport::write(GrantBatch& grants, const std::vector<BlockMemory>& blocks,
                               ByteRange range, const CallLimits& limits) {
  return home_of(grants).write(grants, blocks, range, limits);
}

PutOutcome ClusterTransport::commit(GrantBatch& grants, size_t end, Status otherwise) {
  return home_of(grants).commit(grants, end, otherwise);
}

}  // namespace kvstore
