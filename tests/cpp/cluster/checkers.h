// Defines one checker for each of the first six cluster promises in docs/architecture.md. The checkers
// inspect the nodes' tables and the clients' results, independently of the master's logic.
#pragma once

#include "cluster/client.h"

namespace kvstore::sim {

struct Failure {
  int promise = 0;
  std::string what;
  std::optional<uint32_t> block{};
};
using Fail = std::function<void(Failure)>;

// A Census is a snapshot of which running nodes hold each block.
struct Census {
  struct Block {
    std::vector<NodeProcess*> holders;
    Nanos age = kNever;  // This is the lowest age among the block's replicas.
    uint8_t wanted = 1;
  };
  explicit Census(const Cluster& cluster) {
    for (NodeProcess* const node : cluster.running()) {
      for (const wire::ReplicaCandidate& candidate : node->blocks()) {
        Block& block = blocks[number_of(candidate.key)];
        block.holders.push_back(node);
        block.age = std::min(block.age, candidate.age);
        block.wanted = std::max(block.wanted, candidate.replicas);
      }
    }
  }
  std::map<uint32_t, Block> blocks;
};

// Checks promise 1: a removal, clear, unpin or upsert that has returned is never undone.
//
// Such a call ends all values and pins whose own calls returned before it began. As in
// docs/removals.md, calls that timed out are exempt. So is a host that the call did not reach, if it
// has no member record, speaks an older wire version, has a stateless master, or was removed from
// the membership while clients can still reach it.
class RemovalsStay {
 public:
  RemovalsStay(Cluster& cluster, Fail fail) : cluster_(cluster), fail_(std::move(fail)) {
    cluster.on_copy.emplace_back([this](const World::Copy& copy) {
      if (copy.block < kObjects) on_put(copy.value, copy.to, false);
    });
  }

  uint32_t begin_write(uint32_t block, bool is_pin) {
    const auto name = static_cast<uint32_t>(kFirstValue + writes_.size());
    writes_[name] = {block, is_pin};
    open_[block].push_back(name);
    return name;
  }
  void on_put(uint32_t value, size_t host, bool unknown) {
    writes_.at(value).hosts.insert(host);
    writes_.at(value).timed_out |= unknown;
  }
  void end_write(uint32_t name, bool timed_out = false) {
    writes_.at(name).returned_at = cluster_.now();
    writes_.at(name).timed_out |= timed_out;
  }

  enum class Call : uint8_t { kRemove, kClear, kUnpin, kUpsert };
  void on_returned(Call call, uint32_t block, Nanos began, const Reach& reach) {
    if (!reach.done) return;
    const auto end = std::make_shared<End>(call, cluster_.now());
    const bool durable = cluster_.etcd.kind != StateKind::kNone && !cluster_.has_older_wire();
    for (const NodeHost& node : cluster_.nodes) {
      if (reach.applied.contains(node.host)) continue;
      if (!durable || reach.unknown.contains(node.host)) end->excused.insert(node.host);
      if (node.running() && is_connected(*node.process))
        end->still_reached.insert(node.process->epoch);
    }
    std::erase_if(open_[block], [&](uint32_t name) {
      Write& write = writes_.at(name);
      if (write.is_pin != (call == Call::kUnpin) || write.returned_at >= began) return false;
      write.end = end;
      return true;
    });
  }
  void on_read(uint32_t block, const Client::Read& read, Nanos began) {
    const Write& write = writes_.at(read.value);
    if (is_ended(write) && write.end->at < began && !write.end->still_reached.contains(read.epoch))
      report(block, read.value, cluster_.hosts_of_epochs.at(read.epoch), "a get has read");
  }

  void at_the_end(const std::string& digest) {
    for (NodeProcess* const node : cluster_.running()) {
      Blocks& blocks = node->node->blocks();
      const Namespace* const space = blocks.namespaces.find(digest);
      for (const Listed& held : space == nullptr ? std::vector<Listed>() : blocks.list(*space)) {
        LocalTransport store(node->node, digest, kOpaquePartBytes);
        std::vector<uint8_t> bytes(kLength);
        const uint32_t block = number_of(held.key);
        if (store
                .get({&held.key, 1}, {{reinterpret_cast<uintptr_t>(bytes.data()), kLength}}, {}, {})
                .statuses[0] != Status::kOk)
          continue;
        if (const uint32_t value = payload_attempt(bytes); is_ended(writes_.at(value)))
          report(block, value, node->host, "the table has");
        const auto explains = [&](const auto& each) {
          const Write& pin = each.second;
          return pin.block == block && pin.is_pin &&
                 (!pin.end || pin.timed_out || !pin.end->excused.empty() ||
                  cluster_.has_older_wire());
        };
        if (held.kept && std::ranges::none_of(writes_, explains))
          fail_({1, text_of("host ", node->host, " has a pin that an unpin has ended"), block});
      }
    }
  }

 private:
  static constexpr uint32_t kFirstValue = 2;  // KV blocks have the value 1.
  struct End {
    Call call;
    Nanos at;
    std::set<size_t> excused{};          // These hosts are exempt from the check.
    std::set<uint64_t> still_reached{};  // Clients may still reach the nodes of these epochs.
  };
  struct Write {
    uint32_t block = 0;
    bool is_pin = false, timed_out = false;
    Nanos returned_at = kNever;
    std::set<size_t> hosts{};
    std::shared_ptr<End> end{};
  };
  // Returns whether some master lists the node as present and not fenced.
  bool is_connected(const NodeProcess& node) const {
    return std::ranges::any_of(cluster_.masters, [&](const MasterHost& master) {
      const auto member = master.process ? master.process->member(node.epoch) : std::nullopt;
      return member && !member->absent && !member->node.fenced;
    });
  }
  static bool is_ended(const Write& write) {
    return write.end && !write.timed_out && std::ranges::none_of(write.hosts, [&](size_t host) {
             return write.end->excused.contains(host);
           });
  }
  void report(uint32_t block, uint32_t value, size_t host, const char* how) const {
    static constexpr const char* kCalls[] = {"a removal", "a clear", "an unpin", "an upsert"};
    const End& end = *writes_.at(value).end;
    fail_({1,
           text_of("on host ", host, ' ', how, " value ", value, ", which ",
                   kCalls[static_cast<size_t>(end.call)], " has ended at ",
                   (end.at - cluster_.began) / kMillisecond, " ms"),
           block});
  }

  Cluster& cluster_;
  const Fail fail_;
  // Writes are keyed by the value written, or by the id of a pin.
  std::map<uint32_t, Write> writes_;
  // Maps each block to its writes that no call has removed or replaced yet.
  std::map<uint32_t, std::vector<uint32_t>> open_;
};

// Checks promise 1 for pins: a persistent pin is never lost. No client removes the persistent pins
// of the sampled namespace.
class PinsLast {
 public:
  PinsLast(Cluster& cluster, Fail fail) : cluster_(cluster), fail_(std::move(fail)) {}

  void sample(const std::string& digest) {
    for (NodeProcess* const node : cluster_.running()) {
      Blocks& blocks = node->node->blocks();
      const Namespace* const space = blocks.namespaces.find(digest);
      std::set<uint32_t> kept;
      for (const Listed& held : space == nullptr ? std::vector<Listed>() : blocks.list(*space)) {
        if (held.kept) kept.insert(number_of(held.key));
      }
      for (const uint32_t block : std::exchange(kept_[node->epoch], kept)) {
        if (!kept.contains(block) && !node->has_begun_empty)
          fail_({1, text_of("host ", node->host, " has lost a kept pin that nobody has ended"),
                 block});
      }
    }
  }

 private:
  Cluster& cluster_;
  const Fail fail_;
  // Maps a node's epoch to its blocks that have persistent pins.
  std::map<uint64_t, std::set<uint32_t>> kept_;
};

// Checks promise 2: a block in use keeps its replicas while the cluster has room for blocks of its
// age, and the master counts under-replicated blocks correctly.
class ReplicasAreReal {
 public:
  ReplicasAreReal(Cluster& cluster, Fail fail) : cluster_(cluster), fail_(std::move(fail)) {}

  // Updates `safe_after_`: blocks used after that time are too recent for any node to have evicted.
  // Disks are tracked separately, because copies of old blocks may push newer blocks off a disk.
  void sample() {
    for (const NodeHost& node : cluster_.nodes) {
      if (!node.disk || node.disk->youngest_evicted == 0) continue;
      const Nanos age = BatchClock(0).age_of(node.disk->youngest_evicted, cluster_.now());
      safe_after_ = std::max(safe_after_, cluster_.now() - age + kSecond);
    }
    for (NodeProcess* const node : cluster_.running()) {
      // A node has no room for copies while it restores its blocks.
      if (node->node->is_restoring()) safe_after_ = cluster_.now() + kSecond;
      const NodeLoad load = node->node->load(cluster_.now());
      if (load.free_bytes == 0)
        safe_after_ = std::max(safe_after_, cluster_.now() - load.eviction_age / 2);
    }
  }
  // Checks the replica counts. `in_use` are the blocks that clients kept reading, and `away` are
  // those on a restarting node. `by_age` means that nodes evict by age alone.
  // REQUIRES: there has been no fault and no traffic for some seconds.
  void when_calm(const std::set<uint32_t>& in_use, bool by_age, const std::set<uint32_t>& away) {
    if (cluster_.has_older_wire()) return;
    const auto counts = [](const NodeProcess* node) {
      return !node->node->replication().draining();
    };
    const auto num_nodes = std::ranges::count_if(cluster_.running(), counts);
    uint64_t all_short = 0, short_in_use = 0;
    for (const auto& [number, block] : Census(cluster_).blocks) {
      const auto live = std::ranges::count_if(block.holders, counts);
      const auto held = live + static_cast<int>(away.contains(number));
      all_short += live < block.wanted ? 1 : 0;
      // Removable objects are skipped, because their tombstones delay repair.
      if (held >= block.wanted || number < kObjects) continue;
      const bool is_safe = cluster_.now() - block.age > safe_after_;
      short_in_use += block.wanted > 1 && in_use.contains(number) ? 1 : 0;
      if (block.wanted > 1 && live < num_nodes && is_safe && (by_age || in_use.contains(number))) {
        fail_({2,
               text_of("a block ", in_use.contains(number) ? "in use" : "that is young", " has ",
                       held, " of ", +block.wanted, " replicas; host ", block.holders.front()->host,
                       " has it, ", block.age / kMillisecond, " ms old",
                       away.empty() ? "" : ", while another node restarts"),
               number});
      }
    }
    const uint64_t counted = cluster_.under_replicated_blocks();
    // For a draining node, the master counts the blocks left to drain instead.
    const bool any_drains = num_nodes < std::ssize(cluster_.running());
    if (!any_drains && (counted > all_short || (by_age && counted < short_in_use)))
      fail_({2, text_of("the master counts ", counted, " short blocks; there are ", all_short,
                        ", of which ", short_in_use, " are in use")});
  }

 private:
  Cluster& cluster_;
  const Fail fail_;
  Nanos safe_after_ = 0;
};

// Checks promise 3: copying between nodes terminates, and moves little more than what was missing.
// A node may erase a block only after its copy has arrived.
class CopiesEnd {
 public:
  CopiesEnd(Cluster& cluster, Fail fail) : cluster_(cluster), fail_(std::move(fail)) {
    cluster.on_copy.emplace_back([this](const World::Copy& copy) { on_copy(copy); });
    cluster.on_erase = [this](uint32_t block, size_t host) {
      if (hosts_[block].size() == hosts_[block].count(host))
        fail_({3, text_of("host ", host, " has erased a block that no other node has had"), block});
    };
  }
  void on_put(uint32_t block, size_t host) { hosts_[block].insert(host); }

  // Starts a period whose only fault is the one that the copies are to repair.
  void begin_calm() {
    drained_.clear();
    num_copies_ = num_needless_ = 0;
    calm_ = true;
  }
  void end_calm() {
    calm_ = false;
    if (num_needless_ > kSlack + num_copies_ / 5)
      fail_({3, text_of(num_needless_, " of ", num_copies_,
                        " copies were of blocks that had their replicas")});
  }
  void check_drain(const NodeProcess& node) const {
    if (node.node->replication().drain().progress.stage == wire::DrainStage::kRunning)
      fail_({3, text_of("the drain of host ", node.host, " has not ended")});
  }
  bool any_within(Nanos period) const { return last_copy_.first > cluster_.now() - period; }
  void at_the_end(Nanos idle_for) const {
    if (any_within(idle_for))
      fail_({3, "copies go on without faults or traffic", last_copy_.second});
  }

 private:
  static constexpr uint64_t kSlack = 16;
  void on_copy(const World::Copy& copy) {
    hosts_[copy.block].insert(copy.to);
    last_copy_ = {cluster_.now(), copy.block};
    if (!calm_) return;
    ++num_copies_;
    unsigned held = 0, wanted = 1;
    for (NodeProcess* const node : cluster_.running()) {
      Replicas& replicas = node->node->blocks().replicas;
      std::vector<LentBlock> lent;
      replicas.lend(key_of(copy.block), cluster_.now(), &lent);
      for (const LentBlock& block : lent) {
        held += node->node->replication().draining() ? 0 : 1;
        wanted = std::max<unsigned>(wanted, block.about.replicas);
        replicas.end_loan(block);
      }
    }
    num_needless_ += held > wanted ? 1 : 0;
    if (copy.reason == wire::CopyReason::kDrain &&
        ++drained_[{copy.source, copy.block, copy.value}] > 2 * wanted)
      fail_({3, "a drain copies a block again and again", copy.block});
  }

  Cluster& cluster_;
  const Fail fail_;
  // Maps each block to all hosts that have ever held it.
  std::map<uint32_t, std::set<size_t>> hosts_;
  std::map<std::tuple<uint64_t, uint32_t, uint32_t>, unsigned> drained_;
  std::pair<Nanos, uint32_t> last_copy_{};
  uint64_t num_copies_ = 0, num_needless_ = 0;
  bool calm_ = false;
};

// Returns the blocks on which the master's index and this node's table disagree.
inline std::vector<uint32_t> differences(const MasterProcess& master, const NodeProcess& node) {
  const auto member = master.member(node.epoch);
  std::set<uint32_t> indexed, held;
  for (size_t table = 0; member && table < Index::kTables; ++table) {
    for (const auto& [key, holders] : master.master->index.list(table)) {
      if (std::ranges::count(holders.nodes, member->node.number) > 0)
        indexed.insert(number_of(key));
    }
  }
  for (const wire::ReplicaCandidate& candidate : node.blocks())
    held.insert(number_of(candidate.key));
  std::vector<uint32_t> differ;
  std::ranges::set_symmetric_difference(indexed, held, std::back_inserter(differ));
  return differ;
}

// Checks promise 4: a node that reports ready serves the blocks that it holds.
class ReadyServes {
 public:
  ReadyServes(Cluster& cluster, Fail fail) : cluster_(cluster), fail_(std::move(fail)) {}

  void sample() {
    for (NodeProcess* const node : cluster_.running()) {
      if (*node->agent->why_unready() == '\0' && node->node->is_restoring() && node->has_restored)
        fail_({4, text_of("the node on host ", node->host,
                          " is ready, and does not serve the blocks of its ",
                          node->node->warm_restart().pending() ? "kept pool" : "disk")});
    }
  }
  void when_calm() {
    for (NodeProcess* const node : cluster_.running()) {
      if (const std::string why = node->agent->why_unready(); !why.empty() && why != "draining")
        fail_({4, text_of("the node on host ", node->host, " does not become ready: ", why)});
    }
  }

 private:
  Cluster& cluster_;
  const Fail fail_;
};

// Checks promise 5: once faults have ended, every master's index equals the nodes' tables.
inline void check_indexes(const Cluster& cluster, const Fail& fail) {
  for (NodeProcess* const node : cluster.running()) {
    if (const std::string problem = node->node->audit(); !problem.empty())
      fail({5, text_of("on host ", node->host, ": ", problem)});
    for (const MasterHost& master : cluster.masters) {
      if (const std::vector<uint32_t> blocks = differences(*master.process, *node); !blocks.empty())
        fail({5,
              text_of("the index on host ", master.host, " differs from the table on host ",
                      node->host, " in ", blocks.size(), " blocks"),
              blocks.front()});
    }
  }
}

// Checks promise 6: a permanent fault of one node or disk neither blocks calls for long nor makes
// any state grow without bound.
class CallsGoOn {
 public:
  CallsGoOn(Cluster& cluster, Fail fail) : cluster_(cluster), fail_(std::move(fail)) {}

  // Starts a fault. From `grace` later until end(), every new call must complete.
  void begin(std::string fault, Nanos grace = 0) {
    cluster_.log(fault_ = std::move(fault));
    from_ = cluster_.now() + grace;
  }
  void on_returned(const char* call, Nanos began, const Reach& reach) const {
    if (!reach.done && began >= from_)
      fail_({6, text_of(fault_, ", and ", call, " raises: ", reach.error)});
  }
  void end() {
    from_ = kNever;
    if (cluster_.etcd.member_records.size() > kEntriesMax)
      fail_({6, text_of(fault_, ", and the roster has ", cluster_.etcd.member_records.size(),
                        " entries")});
  }

 private:
  static constexpr size_t kEntriesMax = 1000;
  Cluster& cluster_;
  const Fail fail_;
  std::string fault_;
  Nanos from_ = kNever;
};

}  // namespace kvstore::sim
