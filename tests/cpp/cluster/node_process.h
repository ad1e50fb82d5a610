// Simulates a node process with the real Node, its service and its state machines (member/agent.h).
// Fibers replace the threads of member/membership.h, and shutdown mirrors kvstore/node/process.py.
#pragma once

#include <unistd.h>

#include "cluster/fake_disk.h"
#include "cluster/world.h"
#include "member/reporter.h"
#include "server/requests.h"
#include "values/notices.h"

namespace kvstore::sim {

// A NodeMachine holds the state that outlives a node's process.
struct NodeMachine {
  size_t host = 0;
  std::vector<std::string> addresses{};
  uint16_t version = wire::kVersionMax;
  NodeOptions options{};
  std::optional<FakeDisk> disk{};
  Descriptor kept_data{}, kept_manifest{};
};

class NodeProcess : public Process {
 public:
  // `restoring` is how long the node takes to load restored blocks into its table.
  NodeProcess(World& world, NodeMachine& machine, const std::vector<std::string>& masters,
              Nanos restoring)
      : Process{machine.host}, world_(world), machine_(machine) {
    open_node();
    agent = std::make_unique<Agent>(
        AgentOptions{
            .node = node,
            .epoch = epoch,
            .host = text_of("host ", host),
            .paths = machine.addresses.size() > 1 ? machine.addresses : std::vector<std::string>(),
            .log =
                [this](const std::string&, const std::string& event, auto) {
                  has_begun_empty |= event == "node begins empty";
                  world_.log("the node on host ", host, ": ", event);
                },
            .on_reported = [this] { listener_->look_again(); }},
        [this] { world_.scheduler.raise(has_work_); }, world.now());
    listener_ = std::make_shared<Listener>(this, epoch, machine.version, serve_node(node),
                                           [this] { on_change(); });
    for (const std::string& address : machine.addresses)
      world.network.listeners[address] = listener_;
    for (const std::string& master : masters) {
      std::string error;
      MasterLink& link =
          links_.emplace_back(*this, links_.size(), Address::parse(master, &error).value());
      spawn([this, &link] { report_to(link); });
    }
    spawn([this] { pull(); });
    spawn([this, restoring] { do_chores(restoring); });
    spawn([this] { write_journal(); });
  }
  ~NodeProcess() {
    for (const auto& fiber : fibers_) world_.scheduler.cancel(fiber);
    listener_->close();
  }
  NodeProcess(const NodeProcess&) = delete;
  NodeProcess& operator=(const NodeProcess&) = delete;

  void terminate() {  // Starts a graceful shutdown, at whose end `alive` becomes false.
    if (!std::exchange(stopping, true)) spawn([this] { stop(); });
  }
  void on_change() {
    node->step();
    if (tier_ != nullptr) tier_->step();
    world_.scheduler.raise(has_changes_);
  }
  std::vector<wire::ReplicaCandidate> blocks() const {
    return node->blocks().replicas.candidates(Replicas::Scope::kAll, world_.now());
  }

  const uint64_t epoch = random_id().low | 1;
  std::shared_ptr<Node> node;
  std::unique_ptr<Agent> agent;
  bool has_begun_empty = false;
  bool has_restored = false;  // This is true if the node restored at least one block.
  // After a stop, `stays` says whether any block may outlive the process.
  bool stopping = false, has_kept_pool = false, stays = true;

 private:
  struct MasterLink {
    MasterLink(NodeProcess& of, size_t index, const Address& master)
        : reporter(*of.agent, index, master),
          connection(of.world_.network, of.host, of.machine_.version) {}
    Reporter reporter;
    Connection connection;
    bool joined = false;
  };
  void spawn(std::function<void()> body) {
    fibers_.push_back(world_.scheduler.spawn(*this, std::move(body)));
  }

  void open_node() {
    NodeOptions options = machine_.options;
    options.dram_bytes = kFrameBytes;
    options.in_cluster = true;
    options.threads = false;
    options.huge_pages = options.numa = "off";
    if (machine_.kept_data)
      options.kept_pool = {dup(machine_.kept_data.fd()), dup(machine_.kept_manifest.fd())};
    machine_.kept_data.reset();
    machine_.kept_manifest.reset();
    if (machine_.disk && machine_.disk->is_read_only()) options.dead_disks = {"it is read-only"};
    auto tier = machine_.disk && options.dead_disks.empty()
                    ? std::make_unique<FakeDiskTier>(*machine_.disk)
                    : nullptr;
    tier_ = tier.get();
    std::string error;
    node = Node::open(options, &error, std::move(tier));
    require(node != nullptr, error.c_str());
    if (tier_ != nullptr) tier_->restore(*node);
    node->restore_kept();
    has_kept_pool = node->warm_restart().pending();
    has_restored = has_kept_pool || (tier_ != nullptr && tier_->usage().bytes > 0);
  }

  void report_to(MasterLink& link) {
    while (true) {
      link.joined = join(link);
      while (link.joined) {
        const auto report = link.reporter.next_report(world_.now());
        if (!report) {
          if (const Nanos pause = link.reporter.pause())
            world_.scheduler.wait(&has_changes_, world_.now() + pause);
          continue;
        }
        wire::Reported reply;
        const Result result = link.connection.ask(
            *report, &reply,
            link.reporter.has_other_addresses() && is_link_down(link) ? timing.copies.pull_stall
                                                                      : timing.member.report);
        for (const wire::Order& order : reply.copies.orders)
          world_.num_ordered += order.keys.size();
        link.joined =
            result == Result::kDone && link.reporter.on_reply(std::move(reply), world_.now());
        node->step();
      }
      world_.scheduler.wait(nullptr, link.reporter.on_lost("", world_.now()));
    }
  }
  // Returns whether the link to a master is down, which real TCP detects by missing ACKs.
  bool is_link_down(const MasterLink& link) const {
    return world_.network.links_down[link.reporter.dial().text()] > world_.now();
  }
  bool join(MasterLink& link) {
    const Nanos timeout = link.reporter.has_other_addresses() && is_link_down(link)
                              ? timing.copies.pull_stall
                              : timing.member.join;
    if (link.connection.open(link.reporter.dial().text(), timeout) != Result::kDone) return false;
    const auto join = link.reporter.on_connected(link.connection.epoch(), link.connection.version(),
                                                 {machine_.addresses.front()}, world_.now());
    wire::Joined joined;
    if (!join || link.connection.ask(*join, &joined, timing.member.join) != Result::kDone)
      return false;
    return link.reporter.on_joined(joined, world_.now()).empty();
  }

  void pull() {
    while (true) {
      auto next = agent->pulls.next(world_.now());
      if (!next) {
        world_.scheduler.raise(has_changes_);
        world_.scheduler.wait(&has_work_, agent->pulls.due());
        continue;
      }
      Connection source(world_.network, host, machine_.version);
      const bool stalls =
          next->has_other_paths() && world_.network.links_down[next->address] > world_.now();
      const bool open = source.open(next->address, stalls ? timing.copies.pull_stall
                                                          : timing.copies.pull) == Result::kDone &&
                        source.epoch() == next->order.epoch;
      next->asked_at = world_.now();
      wire::Pulled pulled;
      std::vector<uint8_t> bytes;
      const bool whole = open &&
                         source.ask(wire::Pull{next->order.keys, next->bytes_max}, &pulled,
                                    timing.copies.pull, &bytes) == Result::kDone &&
                         Pulls::is_valid_reply(*next, pulled, bytes.size());
      next->answered_at = world_.now();
      for (size_t i = 0; whole && i < pulled.blocks.size(); ++i)
        commit(*next, pulled.blocks[i], std::span(bytes).subspan(i * kLength, kLength));
      agent->pulls.end(std::move(*next),
                       whole    ? Pulls::End::kWhole
                       : stalls ? Pulls::End::kPathFailed
                                : Pulls::End::kSourceFailed,
                       pulled, world_.now());
      on_change();
    }
  }
  void commit(Pulls::Pull& pull, const wire::CopiedBlock& block, std::span<const uint8_t> bytes) {
    const auto taken = agent->pulls.take_slot(pull, block, world_.now()).taken;
    if (!taken) return;
    std::ranges::copy(bytes, node->segment().data() + taken->extents[0].offset);
    const uint32_t before = pull.done.copied;
    agent->pulls.commit(pull, block, taken->slot, true, world_.now());
    if (pull.done.copied == before) return;
    const World::Copy copy{number_of(block.key), payload_attempt(bytes), pull.order.reason,
                           pull.order.epoch, host};
    world_.log_block(copy.block, "host ", host, " copies value ", copy.value, " from host ",
                     world_.network.hosts.at(pull.order.source), " for a ",
                     wire::kCopyReasonNames[static_cast<size_t>(copy.reason)]);
    for (const auto& watcher : world_.on_copy) watcher(copy);
  }

  void do_chores(Nanos restoring) {
    world_.scheduler.sleep(node->is_restoring() ? restoring : 0);
    while (true) {
      const Nanos next = agent->do_chores(world_.now());
      on_change();
      world_.scheduler.wait(&has_work_, next);
    }
  }
  void write_journal() {
    for (; tier_ != nullptr; world_.scheduler.sleep(kSecond)) {
      tier_->step();
      tier_->wait_durable(0);
    }
  }

  void stop() {
    const bool keeps = node->keeps_pool() && !node->replication().draining();
    keeps ? node->begin_keeping_pool() : drain();
    listener_->close();
    for (const auto& fiber : std::span(fibers_).first(fibers_.size() - 1))
      world_.scheduler.cancel(fiber);
    const std::vector<wire::ReplicaCandidate> before = blocks();
    stays = agent->prepare_stop(world_.now());
    const std::vector<wire::ReplicaCandidate> after = blocks();
    for (const wire::ReplicaCandidate& block : before) {
      if (std::ranges::count(after, block.key, &wire::ReplicaCandidate::key) == 0)
        world_.on_erase(number_of(block.key), host);
    }
    for (MasterLink& link : links_) {
      wire::Reported reply;
      if (link.joined && link.connection.is_open())
        link.connection.ask(link.reporter.last_report(stays, world_.now()), &reply,
                            timing.member.leave);
    }
    if (tier_ != nullptr) tier_->save(keeps);
    std::string error;
    if (keeps) machine_.kept_manifest = node->write_manifest(&error);
    if (keeps) machine_.kept_data = Descriptor(dup(node->segment().data_fd()));
    world_.log("the node on host ", host, " has stopped",
               keeps   ? " and keeps its pool"
               : stays ? ""
                       : " and has left");
    alive = false;
  }
  void drain() {
    node->replication().begin_drain(Replicas::Scope::kMemory);
    const Nanos deadline = world_.now() + 9 * kSecond;
    while (agent->orders.drain_progress(world_.now()).second && world_.now() < deadline)
      world_.scheduler.sleep(timing.member.report_pause);
  }

  World& world_;
  NodeMachine& machine_;
  FakeDiskTier* tier_ = nullptr;
  std::shared_ptr<Listener> listener_;
  std::deque<MasterLink> links_;
  std::vector<Scheduler::FiberPtr> fibers_;
  Scheduler::Signal has_work_, has_changes_;
};

struct NodeHost : NodeMachine {
  std::unique_ptr<NodeProcess> process{};
  NodeProcess* running() const {
    return process != nullptr && process->alive ? process.get() : nullptr;
  }
  // This is the earliest time at which a master could have stored this node's member record.
  Nanos could_be_stored_at = kNever;
};

}  // namespace kvstore::sim
