#include "client/cluster_map.h"

#include <algorithm>
#include <system_error>
#include <utility>

#include "values/placement.h"

namespace kvstore {
namespace {

constexpr Nanos kLocateTimeout = 50 * kMillisecond;
constexpr size_t kNodesAskedMax = 32;  // when the master does not answer
constexpr size_t kFanOutMax = 16;

uint64_t first_word(const BlockKey& key) {
  uint64_t word;
  memcpy(&word, key.bytes.data(), sizeof word);
  return word;
}

}  // namespace

ClusterMap::ClusterMap(std::shared_ptr<NodeSession> master, std::shared_ptr<Keeper> keeper,
                       std::shared_ptr<Copier> copier)
    : master_(std::move(master)), keeper_(std::move(keeper)), copier_(std::move(copier)) {
  refresh();
}

void ClusterMap::end() {
  const Members all = members();
  fan_out(all.size(), [&](size_t i) {
    std::unique_lock lock(all[i]->mutex);
    const auto client = all[i]->client;
    lock.unlock();
    if (client != nullptr) client->end();
  });
  master_->end();
}

void ClusterMap::fan_out(size_t count, const std::function<void(size_t)>& work) {
  std::optional<Copier> threads;
  try {
    threads.emplace(static_cast<unsigned>(std::clamp<size_t>(count, 1, kFanOutMax)));
  } catch (const std::system_error&) {
    threads.emplace(1);  // The system has no threads left, so the caller works alone.
  }
  threads->run(count, false, work);
}

// ---- members -----------------------------------------------------------------------------------

ClusterMap::Members ClusterMap::members() const {
  const std::lock_guard lock(mutex_);
  return members_;
}

ClusterMap::MemberPtr ClusterMap::member(uint32_t number) const {
  const std::lock_guard lock(mutex_);
  const auto at = std::ranges::find(members_, number, [](auto& one) { return one->node.number; });
  return at == members_.end() || number == kUnknown || number == kNobody ? nullptr : *at;
}

// A node is known by its epoch, because a master that has restarted gives it another number.
void ClusterMap::update_members(const wire::Located& located) {
  settled_.store(located.settled);
  Members fresh;  // It ends with the old members, whose sessions close after the lock is released.
  const std::lock_guard lock(mutex_);
  if (located.nodes.empty() || located.map_version == map_version_.load()) return;
  const auto epoch_of = [](const MemberPtr& member) { return member->node.epoch; };
  for (const wire::ClusterNode& node : located.nodes) {
    const auto same = std::ranges::find(members_, node.epoch, epoch_of);
    MemberPtr member = same == members_.end() ? nullptr : *same;
    if (member == nullptr || member->node.number != node.number) {
      member = std::make_shared<Member>();
      member->node = node;
      if (same != members_.end()) {
        const std::lock_guard open((*same)->mutex);
        member->client = (*same)->client;
      }
    }
    member->suspect.store(node.suspect);
    fresh.push_back(std::move(member));
  }
  for (const MemberPtr& member : members_) {  // They may not have joined a new master yet.
    if (!located.settled && std::ranges::count(fresh, member->node.epoch, epoch_of) == 0)
      fresh.push_back(member);
  }
  members_.swap(fresh);
  map_version_.store(located.map_version);
}

std::shared_ptr<NodeClient> ClusterMap::client_of(Member& member, Nanos until) {
  const std::lock_guard lock(member.mutex);
  if (member.client == nullptr) {
    std::string error;
    const auto address = Address::parse(member.node.address, &error);
    if (!address || monotonic_now() > until) return nullptr;
    ClientOptions options = master_->options();
    options.address = *address;
    options.wait = false;  // The node may come back.
    Io failed = Io::kDone;
    try {
      auto session = NodeSession::connect(options, keeper_, &failed, &error);
      if (session == nullptr) return nullptr;
      member.client = std::make_shared<NodeClient>(std::move(session), copier_);
    } catch (const std::system_error&) {  // The system has no threads left.
      return nullptr;
    }
  }
  return member.client->session().answers() ? member.client : nullptr;
}

// A dead node's memory is gone: another process at its address would be another node.
bool ClusterMap::is_dead(Member& member) {
  const std::lock_guard lock(member.mutex);
  return member.client != nullptr && member.client->session().nobody_there();
}

// ---- where blocks are, and where they go -------------------------------------------------------

std::vector<ClusterMap::Run> ClusterMap::locate(std::span<const BlockKey> keys, bool run,
                                                bool counted) {
  const wire::Locate message{{keys.begin(), keys.end()}, run, counted, map_version_.load()};
  const Nanos until = monotonic_now() + kLocateTimeout + master_->options().locate;
  wire::Located located;
  if (master_->silent() ||
      master_->ask(message, &located, {monotonic_now() + kLocateTimeout}, true) != Io::kDone)
    return ask_nodes(keys, run, until);
  update_members(located);
  if (!located.settled && !keys.empty()) return ask_nodes(keys, run, until);
  const Members all = members();
  std::vector<Run> runs;
  size_t left = keys.size();
  for (const wire::HeldRun& held : located.runs) {
    Run next{std::min<size_t>(held.blocks, left), {}, {}};
    const auto on_disk =
        held.nodes.end() - std::min<ptrdiff_t>(held.on_disk, std::ssize(held.nodes));
    left -= next.blocks;
    for (const MemberPtr& member : all) {
      const auto at = std::ranges::find(held.nodes, member->node.number);
      if (at == held.nodes.end() || client_of(*member, until) == nullptr) continue;
      next.holders.push_back(member);
      if (at >= on_disk) next.on_disk.push_back(member);
    }
    if (run && next.holders.empty()) break;
    runs.push_back(std::move(next));
  }
  remember(keys, runs);
  return runs;
}

std::vector<ClusterMap::Run> ClusterMap::ask_nodes(std::span<const BlockKey> keys, bool run,
                                                   Nanos until) {
  std::vector<Members> holders(keys.size());
  Members asked = keys.empty() ? Members{} : targets(keys.front());
  if (asked.size() > kNodesAskedMax) asked.resize(kNodesAskedMax);
  for (const MemberPtr& member : asked) {
    const auto client = monotonic_now() > until ? nullptr : client_of(*member, until);
    try {
      const std::vector<bool> held = client ? client->exists(keys) : std::vector<bool>();
      for (size_t i = 0; i < held.size(); ++i) {
        if (held[i]) holders[i].push_back(member);
      }
    } catch (const std::system_error&) {  // A node that does not answer holds nothing usable.
      continue;
    }
  }
  std::vector<Run> runs;
  for (Members& members : holders) {
    if (run && members.empty()) break;
    if (runs.empty() || runs.back().holders != members) runs.push_back({0, std::move(members), {}});
    ++runs.back().blocks;
  }
  remember(keys, runs);
  return runs;
}

// It prefers a healthy holder, then DRAM, the previous block's node, this host, and the least busy.
ClusterMap::MemberPtr ClusterMap::choose(const Run& run, const Members& failed,
                                         const MemberPtr& previous) const {
  const auto rank = [&](const MemberPtr& member) {
    return std::tuple(member->suspect.load(), std::ranges::count(run.on_disk, member),
                      member != previous, member->node.host != host_, member->busy.load());
  };
  const MemberPtr* best = nullptr;
  for (const MemberPtr& member : run.holders) {
    if (std::ranges::count(failed, member) > 0) continue;
    if (best == nullptr || rank(member) < rank(*best)) best = &member;
  }
  return best == nullptr ? nullptr : *best;
}

ClusterMap::Members ClusterMap::targets(const BlockKey& key) const {
  const Members all = members();
  std::vector<Candidate> nodes;
  for (const MemberPtr& one : all)
    nodes.push_back(
        {one->node.epoch, one->node.capacity_bytes, one->node.host, one->suspect.load()});
  Members order;
  for (const size_t index : place(key, nodes, host_)) order.push_back(all[index]);
  return order;
}

// ---- the location cache ------------------------------------------------------------------------

void ClusterMap::remember(const BlockKey& key, uint32_t number) {
  const uint64_t word = first_word(key);
  locations_[word % locations_.size()].store(word >> 24 << 24 | (number & kNobody),
                                             std::memory_order_relaxed);
}

uint32_t ClusterMap::cached(const BlockKey& key) const {
  const uint64_t word = first_word(key);
  const uint64_t entry = locations_[word % locations_.size()].load(std::memory_order_relaxed);
  return entry >> 24 == word >> 24 ? static_cast<uint32_t>(entry & kNobody) : kUnknown;
}

// Remembers the blocks that were found, and the first one that was not.
void ClusterMap::remember(std::span<const BlockKey> keys, const std::vector<Run>& runs) {
  size_t at = 0;
  MemberPtr holder;
  for (const Run& run : runs) {
    holder = choose(run, {}, holder);
    for (const size_t end = at + run.blocks; at < end; ++at)
      remember(keys[at], holder == nullptr ? kNobody : holder->node.number);
  }
  if (at < keys.size()) remember(keys[at], kNobody);
}

}  // namespace kvstore
