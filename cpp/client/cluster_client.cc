// The calls of a cluster's client that go to many nodes (cluster_client.h).
#include "client/cluster_client.h"

#include <algorithm>
#include <map>
#include <thread>
#include <unordered_set>

#include "values/notices.h"
#include "values/timing.h"

namespace kvstore {

CallLimits ClusterClient::share(CallLimits limits, bool others) {
  const Nanos now = monotonic_now();
  if (others && limits.deadline != kNever) {
    limits.deadline = now + std::max<Nanos>(0, limits.for_chunk().deadline - now) / 2;
    limits.idle_timeout /= 2;
  }
  return limits;
}

std::string ClusterClient::why_unknown() const {
  return "the cluster's nodes are not known yet: " +
         ((map_.master().answers() || map_.master().late()) && map_.has_map()
              ? "the master has just started, and no node has joined it; kvstore node --master "
                "adds one"
              : map_.master().last_error());
}

void ClusterClient::require_known(const Patience& wait, const char* consequence) {
  if (!map_.await_known(wait)) throw_unavailable(why_unknown() + "; " + consequence);
}

// A node of this host that joins later is pinned from its first call on.
void ClusterClient::use_gpu(const Device& device) {
  if (gpu_.exchange(&device) != nullptr) return;
  for (const MemberPtr& member : map_.members()) {
    if (const auto client = map_.is_local(*member) ? map_.client_of(*member) : nullptr)
      client->use_gpu(device);
  }
}

// Nodes with the same path are named together.
std::string ClusterClient::gpu_path() {
  if (gpu_.load() == nullptr) return "";
  std::map<std::string, std::string> nodes_by_path;
  for (const MemberPtr& member : map_.members()) {
    const auto client = map_.client_of(*member, 0);
    if (const std::string path = client == nullptr ? "" : client->gpu_path(); !path.empty()) {
      std::string& nodes = nodes_by_path[path];
      nodes += (nodes.empty() ? "" : ", ") + member->node.address;
    }
  }
  std::string text;
  for (const auto& [path, nodes] : nodes_by_path)
    text.append(text.empty() ? "" : "; ").append(nodes).append(" ").append(path);
  return text.empty() ? gpu_.load()->describe("no node is in use") : text;
}

std::vector<PathReport> ClusterClient::paths() {
  std::vector<PathReport> all;
  for (const MemberPtr& member : map_.members()) {
    const std::lock_guard lock(member->mutex);
    if (member->client == nullptr) continue;
    const bool answers = member->client->session().answers();
    for (PathReport& path : member->client->paths()) {
      if (!answers) path.state = "down";
      all.push_back(std::move(path));
    }
  }
  return all;
}

uint64_t ClusterClient::pool_bytes() {
  uint64_t most = 0;
  for (const MemberPtr& member : map_.members()) most = std::max(most, member->node.capacity_bytes);
  return most == 0 ? UINT64_MAX : most;
}

// A node that does not answer, or is older than wire 3, has nothing. Its return is a change.
wire::Watched ClusterClient::watch(Keys keys) {
  constexpr auto kMemory = static_cast<uint8_t>(TierKind::kMemory);
  require_known(map_.match_wait(), "nothing can be watched");
  map_.refresh_loads(map_.master().default_wait());
  wire::Watched sum{std::vector<uint8_t>(keys.size()), {}};
  uint64_t epochs = 0;
  std::string failure;
  for (const MemberPtr& member : map_.members()) {
    const auto client = map_.is_local(*member) ? map_.client_of(*member) : nullptr;
    if (client == nullptr) continue;
    try {
      const wire::Watched here = client->watch(keys);
      for (size_t i = 0; i < keys.size(); ++i) {
        if (sum.tiers[i] != kMemory && here.tiers[i] != 0) sum.tiers[i] = here.tiers[i];
      }
      sum.changed.insert(sum.changed.end(), here.changed.begin(), here.changed.end());
      sum.resync |= here.resync;
      epochs += member->node.epoch;
    } catch (const std::system_error& error) {
      failure = shown(member->node.address) + ": " + error.what();
    }
  }
  if (watched_.exchange(epochs) == epochs) return sum;
  sum.resync = true;
  if (!failure.empty())
    add_notice("warning",
               "a node of this host counts as empty, since it cannot be watched: " + failure);
  return sum;
}

// A key counts once, however many nodes hold it.
size_t ClusterClient::apply(KeyOperation operation, Keys keys) {
  if (operation == KeyOperation::kRemove) return remove(keys);
  std::map<Members, std::vector<BlockKey>> by_holders;
  Keys left = keys;
  const Patience wait = map_.master().default_wait();
  require_known(wait, "nothing was changed");
  for (Run& run : map_.locate_all(keys, wait)) {
    if (run.holders.empty()) run.holders = std::move(run.late);
    std::ranges::copy(left.first(run.blocks),
                      std::back_inserter(by_holders[std::move(run.holders)]));
    left = left.subspan(run.blocks);
  }
  size_t count = 0;
  for (const auto& [holders, group] : by_holders) {
    size_t most = 0;
    map_.await_any(holders, wait);
    for (const MemberPtr& member : holders) {
      if (const auto client = map_.client_of(*member))
        most = std::max(most, client->apply(operation, group));
    }
    count += most;
  }
  return count;
}

// A removal goes to all nodes, because the index may be late.
size_t ClusterClient::remove(Keys keys) {
  const Patience wait = map_.master().default_wait();
  require_known(wait, "nothing was removed");
  std::vector<bool> held;
  for (const Run& run : map_.locate(keys, false, wait))
    held.insert(held.end(), run.blocks, !run.holders.empty() || !run.late.empty());
  held.resize(keys.size());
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

size_t ClusterClient::replicate(Keys keys, const std::string& node, const CallLimits& limits) {
  NodeSession& master = map_.master();
  const auto refuse = [](const std::string& message) {
    throw std::system_error(std::make_error_code(std::errc::operation_not_supported), message);
  };
  if (!wire::tenant_in(master.options().token.get().current).empty())
    refuse("replicate needs the cluster's token, not a tenant's");
  if (master.wire_version() < 2)
    refuse("this master speaks wire 1, which has no copies; upgrade it");
  require_known(map_.wait_of(limits), "nothing was replicated");
  const unsigned wanted = master.options().replicas;
  const wire::Replicate message{{keys.begin(), keys.end()}, node, static_cast<uint8_t>(wanted)};
  // Asking takes no longer than the call may, or else than a match.
  const Nanos asked_by =
      std::max(limits.waits ? limits.deadline : 0, monotonic_now() + master.options().locate);
  if (node.empty() && wanted > 1) take_census(keys, false, {asked_by, limits.cancelled});
  const auto asking = [&] {
    return Patience{std::max(asked_by, map_.match_wait().deadline), limits.cancelled};
  };
  wire::Replicating answer;
  if (master.ask(message, &answer, asking(), true) != Io::kDone)
    throw_unavailable("nothing was replicated: the master does not answer");
  if (!answer.refusal.empty()) refuse("node=\"" + shown(node) + "\" " + shown(answer.refusal));
  const auto is_named = [&](const MemberPtr& member) { return member->node.address == node; };
  while (true) {
    size_t there = 0, coming = 0;
    for (const Run& run : map_.locate(keys, false, asking())) {
      const bool done = node.empty() ? run.holders.size() >= std::min<size_t>(wanted, map_.size())
                                     : std::ranges::any_of(run.holders, is_named);
      (done ? there : coming) += run.holders.empty() ? 0 : run.blocks;
    }
    if (coming == 0 || answer.ordered == 0 || !limits.waits || early_end(limits) != Status::kOk)
      return there;
    std::this_thread::sleep_for(std::chrono::nanoseconds(timing.cluster_retry));
  }
}

// The master chooses the next version, so that all nodes have the same. A master that has just
// started may be behind the nodes, and is then asked again.
uint32_t ClusterClient::clear(uint32_t) {
  wire::Cleared next;
  std::mutex mutex;
  uint32_t newest = 0;
  do {
    NodeSession& master = map_.master();
    const Patience wait = master.default_wait();
    map_.refresh(wait);  // A silent master is noticed here, in time to ask another.
    for (Io io; (io = master.ask(wire::Clear{newest + 1}, &next, wait, true)) != Io::kDone;) {
      const std::string why =
          io == Io::kRefused ? master.last_error() : "the master does not answer";
      if (monotonic_now() + timing.next_master >= wait.deadline || !master.fail_over())
        throw_unavailable("nothing was cleared: " + why);
      std::this_thread::sleep_for(std::chrono::nanoseconds(timing.next_master));
    }
    at_all("its blocks were not cleared; it clears them when it is back", [&](NodeClient& client) {
      const uint32_t here = client.clear(next.namespace_version);
      const std::lock_guard lock(mutex);
      newest = std::max(newest, here);
    });
  } while (newest > next.namespace_version);
  return next.namespace_version;
}

std::vector<Listed> ClusterClient::list() {
  std::map<std::array<uint8_t, kKeyBytes>, Listed> blocks;
  require_known(map_.master().default_wait(), "nothing can be listed");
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

UsageReport ClusterClient::usage() {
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

uint64_t ClusterClient::view_bytes_max() {
  uint64_t sum = 0;
  at_reachable([&](NodeClient& client) { sum += client.view_bytes_max(); });
  return sum;
}

std::string ClusterClient::audit() {
  std::string problems;
  at_reachable([&](NodeClient& client) { problems += client.audit(); });
  return problems;
}

bool ClusterClient::settle(Nanos deadline) {
  bool settled = true;
  at_reachable([&](NodeClient& client) { settled = client.settle(deadline) && settled; });
  return settled;
}

// Calls the nodes that answer, one after the other, until `done`. Late ones come last.
void ClusterClient::at_reachable(const std::function<void(NodeClient&)>& call,
                                 const std::function<bool()>& done) {
  const Patience wait = map_.master().default_wait();
  map_.refresh(wait);
  if (!map_.has_map()) throw_unavailable(why_unknown());
  Members members = map_.members();
  std::ranges::stable_partition(
      members, [&](const MemberPtr& one) { return map_.client_of(*one) != nullptr; });
  for (const MemberPtr& member : members) {
    if (done && done()) return;
    map_.await_any({&member, 1}, wait);
    const auto client = map_.client_of(*member);
    try {
      if (client != nullptr) call(*client);
    } catch (const std::system_error&) {
      if (client->session().answers()) throw;  // Otherwise it has gone meanwhile.
    }
  }
}

// A node that joins meanwhile is called too, because it may have copied blocks from the others.
void ClusterClient::at_all(const char* consequence, const std::function<void(NodeClient&)>& call) {
  const NodeSession& master = map_.master();
  bool answers = true;  // A master that is away is not waited for long, and not twice.
  for (std::unordered_set<uint64_t> called;;) {
    answers = answers && map_.fetch(master.answers() || master.late() ? master.default_wait()
                                                                      : map_.match_wait());
    if (!map_.has_map()) throw_unavailable(why_unknown());
    Members left = map_.members();
    std::erase_if(left,
                  [&](const MemberPtr& one) { return !called.insert(one->node.epoch).second; });
    if (left.empty()) return;
    at_these(left, consequence, call);
  }
}

// Calls the nodes in parallel. Throws system_error, naming those that do not answer in time.
void ClusterClient::at_these(const Members& all, const char* consequence,
                             const std::function<void(NodeClient&)>& call) {
  const Nanos until = map_.master().default_wait().deadline;
  enum class Answer : uint8_t { kNone, kYes, kDead, kNotJournaled };
  std::vector<Answer> answers(all.size());
  ClusterMap::fan_out(all.size(), [&](size_t i) {
    try {
      std::shared_ptr<NodeClient> client;
      while (!(client = map_.client_of(*all[i])) && !ClusterMap::is_dead(*all[i]) &&
             monotonic_now() < until)
        std::this_thread::sleep_for(std::chrono::nanoseconds(timing.cluster_retry));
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
  std::string silent, remedy;
  for (size_t i = 0; i < all.size(); ++i) {
    const bool has_ssd = !known || std::ranges::any_of(nodes.nodes, [&](const auto& node) {
      return node.address == all[i]->node.address && node.counts.disk_id != 0;
    });
    if (answers[i] == Answer::kNone || (answers[i] == Answer::kDead && has_ssd))
      silent += (silent.empty() ? "" : ", ") + all[i]->node.address;
    if (answers[i] == Answer::kDead && has_ssd && known)
      remedy = "; run kvstore forget for a node that is gone for good";
  }
  if (!silent.empty()) throw_unavailable("no answer from " + silent + "; " + consequence + remedy);
  if (std::ranges::count(answers, Answer::kNotJournaled) > 0) throw NotJournaled();
}

}  // namespace kvstore
