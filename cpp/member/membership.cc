#include "member/membership.h"

#include <algorithm>
#include <system_error>

#include "values/timing.h"

namespace kvstore {

// A MasterLink owns the connection to one master, and the thread that sends reports over it.
class Membership::MasterLink {
 public:
  MasterLink(const Options& options, Agent& agent, size_t index, const Address& master)
      : options_(options),
        rounds_(agent.node.report_rounds()),
        tier_(agent.node.tier()),
        index_(index),
        name_(master.text()),
        reporter_(agent, index, master),
        thread_([this] { run(); }) {}
  ~MasterLink() {
    end(std::nullopt);
    thread_.join();
  }
  MasterLink(const MasterLink&) = delete;
  MasterLink& operator=(const MasterLink&) = delete;

  const std::string& name() const { return name_; }
  // Asks the thread to stop, and returns at once. `stays` tells the master whether the node remains
  // in the cluster. Pass nullopt to tell the master nothing.
  void end(std::optional<bool> stays) {
    if (stopping_.exchange(true)) return;
    stays_ = stays;
    ending_.store(true);
    rounds_.wake();
  }

 private:
  Deadline within(Nanos most) const { return {monotonic_now() + most, &ending_}; }

  void run() {
    if (tier_ != nullptr) tier_->wait_run_durable(monotonic_now() + kJournalTimeout);
    while (!ending_.load()) {
      const uint64_t token_changes = options_.token.changes();
      std::string error;
      const auto link = join(&error);
      if (link != nullptr) error = report(*link);
      if (link != nullptr && ending_.load() && stays_) {
        wire::Reported reply;
        link->ask(reporter_.last_report(*stays_, monotonic_now()), &reply,
                  {monotonic_now() + timing.member.leave});
      }
      // If the auth token was rotated, that is probably why the master hung up. Reconnect at once
      // with the new token.
      const bool rotated = link != nullptr && options_.token.changes() != token_changes;
      const Nanos again =
          reporter_.on_lost(rotated || ending_.load() ? "" : error, monotonic_now());
      while (!rotated && !ending_.load() && monotonic_now() < again) rounds_.wait(index_, again);
    }
  }

  std::unique_ptr<Link> join(std::string* error) {
    Link::DialOptions wanted = Link::without_namespace(reporter_.dial(), options_.token);
    if (reporter_.has_other_addresses()) wanted.stall = timing.copies.pull_stall;
    Failure failure;
    auto link = Link::open(wanted, within(timing.member.join), &failure);
    if (link == nullptr || !link->welcome().master) {
      *error = link == nullptr ? failure.text() : "a node answers there, not a master";
      return nullptr;
    }
    const auto join = reporter_.on_connected(link->welcome().epoch, link->version(),
                                             options_.advertise.empty()
                                                 ? advertise(options_.listen, link->own_ip())
                                                 : Advertised{options_.advertise},
                                             monotonic_now());
    if (!join) return nullptr;
    wire::Joined joined;
    if (link->ask(*join, &joined, within(timing.member.join)) != Io::kDone) {
      *error = "it did not let this node in";
      return nullptr;
    }
    if (joined.paths.size() > 1) link->watch(timing.copies.pull_stall);
    *error = reporter_.on_joined(joined, monotonic_now());
    return error->empty() ? std::move(link) : nullptr;
  }

  // Sends reports until the connection ends, and returns the reason.
  std::string report(Link& link) {
    while (!ending_.load()) {
      const auto report = reporter_.next_report(monotonic_now());
      if (!report) {
        if (const Nanos pause = reporter_.pause()) rounds_.wait(index_, monotonic_now() + pause);
        continue;
      }
      wire::Reported reply;
      const Io io = link.ask(*report, &reply, within(timing.member.report));
      if (io == Io::kTimedOut) return "it has not answered in time";
      if (io != Io::kDone) break;
      if (!reporter_.on_reply(std::move(reply), monotonic_now()))
        return "it has forgotten this node, which was silent for too long or shares its address";
    }
    return "the connection was lost";
  }

  const Options& options_;
  ReportRounds& rounds_;
  Tier* const tier_;
  const size_t index_;
  const std::string name_;
  Reporter reporter_;
  std::atomic<bool> stopping_{false}, ending_{false};
  // stays_ needs no lock. end() writes it before setting ending_, and the thread reads it only
  // after seeing ending_ set.
  std::optional<bool> stays_;
  std::thread thread_;
};

Membership::Membership(Options options, AgentOptions agent)
    : options_(std::move(options)), agent_(std::move(agent), [this] { wake(); }, monotonic_now()) {
  try {
    for (const auto work :
         {&Membership::pull, &Membership::do_chores, &Membership::resolve_masters_loop})
      threads_.emplace_back(work, this);
  } catch (const std::system_error&) {
    stop_threads();
    throw;
  }
}

Membership::~Membership() {
  stop_threads();
  const bool stays = agent_.prepare_stop(monotonic_now());
  for (const auto& link : links_) {
    if (link != nullptr) link->end(stays);
  }
  links_ = {};
}

void Membership::stop_threads() {
  ending_.store(true);
  wake();
  for (std::thread& thread : threads_) thread.join();
}

void Membership::wake() {
  const std::lock_guard lock(mutex_);
  ++wakes_;
  woken_.notify_all();
}

void Membership::sleep(Nanos until, uint64_t* wakes_seen) {
  std::unique_lock lock(mutex_);
  woken_.wait_until(lock, to_time_point(until), [&] {
    return ending_.load() || (wakes_seen != nullptr && *wakes_seen != wakes_);
  });
  if (wakes_seen != nullptr) *wakes_seen = wakes_;
}

void Membership::pull() {
  Puller puller(agent_, options_.token, options_.nics, ending_);
  Nanos idle_at = kNever;
  for (uint64_t seen = 0; !ending_.load();) {
    if (auto next = agent_.pulls.next(monotonic_now())) {
      puller.run(std::move(*next));
      idle_at = monotonic_now() + timing.copies.pull_idle;
    } else if (monotonic_now() >= idle_at) {
      puller.close_connections();
      idle_at = kNever;
    } else {
      sleep(std::min(agent_.pulls.due(), idle_at), &seen);
    }
  }
}

void Membership::do_chores() {
  for (uint64_t seen = 0; !ending_.load();) {
    try {
      sleep(agent_.do_chores(monotonic_now()), &seen);
    } catch (const std::bad_alloc&) {
      agent_.options.log("warning", "no memory to list the blocks", {});
      sleep(monotonic_now() + timing.master.rescan_max, nullptr);
    }
  }
}

wire::DrainProgress Membership::drain(Nanos deadline, bool is_final) {
  agent_.node.replication().begin_drain(Replicas::Scope::kMemory, is_final);
  agent_.node.report_rounds().wake();
  while (true) {
    const auto [progress, goes_on] = agent_.orders.drain_progress(monotonic_now());
    if (!goes_on || monotonic_now() >= deadline) return progress;
    sleep(monotonic_now() + timing.member.report_pause, nullptr);
  }
}

void Membership::resolve_masters_loop() {
  for (bool first = true; !ending_.load(); first = false) {
    bool resolved = false;
    auto masters = resolve_masters(
        options_.masters, {monotonic_now() + timing.member.master_lookup, &ending_}, &resolved);
    try {
      // If DNS resolution fails, keep the current connections.
      if (first || resolved) report_to(std::move(masters));
    } catch (const std::system_error& no_thread) {
      agent_.options.log("warning", "no thread for a master", {{"why", no_thread.what()}});
    }
    sleep(monotonic_now() + timing.member.master_lookup_again, nullptr);
  }
}

void Membership::report_to(std::vector<Address> masters) {
  for (auto& link : links_) {
    const auto is_its = [&](const Address& one) { return one.text() == link->name(); };
    if (link != nullptr && std::erase_if(masters, is_its) == 0) link.reset();
  }
  for (size_t index = 0; index < kMastersMax && !masters.empty(); ++index) {
    if (links_[index] != nullptr) continue;
    links_[index] = std::make_unique<MasterLink>(options_, agent_, index, masters.back());
    masters.pop_back();
  }
  if (!masters.empty() && !std::exchange(warned_too_many_, true))
    agent_.options.log("warning", "too many masters", {{"most", std::to_string(kMastersMax)}});
}

}  // namespace kvstore
