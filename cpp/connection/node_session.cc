#include "connection/node_session.h"

#include <algorithm>

#include "connection/exchange.h"
#include "gpu/device.h"
#include "values/notices.h"
#include "wire/wire_tenants.h"

namespace kvstore {
namespace {

bool over(const Deadline& wait, std::unique_lock<std::mutex>& lock, Io* failed) {
  lock.unlock();
  const Io io = check_deadline(wait);
  lock.lock();
  if (io != Io::kDone) *failed = io;
  return io != Io::kDone;
}

std::chrono::steady_clock::time_point slice_end(const Deadline& wait) {
  return to_time_point(std::min(wait.deadline, monotonic_now() + kIoSlice));
}

}  // namespace

std::shared_ptr<NodeSession> NodeSession::connect(const ClientOptions& options,
                                                  std::shared_ptr<MaintenanceThread> maintenance,
                                                  Failure* failure) {
  std::shared_ptr<NodeSession> session(new NodeSession(options, std::move(maintenance)));
  const Nanos began = monotonic_now(), until = later(began, options.connect_timeout());
  Handshake opened =
      session->handshaker_.open({{}, 0, {}, session->home()}, {until, &session->ending_}, failure);
  if (opened.control != nullptr) {
    if (!session->install(std::move(opened), failure)) return nullptr;
  } else {
    if (options.wait || failure->io == Io::kRefused) return nullptr;
    // A handshake can time out just because the node is slow, so do not mark the node as down.
    if (options.member && failure->io == Io::kTimedOut) {
      session->health_.on_timeout(began, monotonic_now());
      session->health_.on_probe();
    }
    session->health_.on_failed_handshake(*failure, false, monotonic_now());
  }
  session->maintenance_->add(session.get(), [self = session.get()] {
    self->maintenance_thread_.store(std::this_thread::get_id());
    const MaintenanceThread::State state = self->upkeep();
    self->maintenance_thread_.store({});
    return state;
  });
  if (session->tcp_paths() != nullptr || session->late())
    session->wake_maintenance();  // Start probing the node and its paths right away.
  return session;
}

void NodeSession::leave(bool views_open) {
  // If the Leave request times out, its connection closes. Use a longer timeout if the client still
  // has leases to release over that connection.
  const Nanos deadline =
      (views_open || !pending_releases_.fit_into_socket() ? default_wait() : cleanup_wait())
          .deadline;
  std::unique_lock lock(mutex_);
  if (control_ == nullptr) return;
  auto control = std::move(control_);
  connecting_ = true;  // Keep other threads from reconnecting while the lock is released.
  pending_releases_.write_releases(*control, incarnation());
  lock.unlock();
  wire::Left left;
  const Io io = control->ask(wire::Leave{}, &left, {deadline});
  lock.lock();
  connecting_ = false;
  // If the Leave request failed, close the connection so that the node sees the client go.
  if (io == Io::kDone) control_ = std::move(control);
}

void NodeSession::end() {
  std::call_once(ended_, [this] {
    ending_.store(true);
    changed_.notify_all();
    maintenance_->remove(this);
    std::unique_lock lock(mutex_);
    // Reset the circuit breaker, so that the final messages are attempted even if the node was
    // unresponsive.
    health_.on_answer();
    if (control_ != nullptr) {
      lock.unlock();
      const Deadline wait{monotonic_now() + std::min(options_.timeout, timing.session.goodbye)};
      // Abort the puts that timed out. Otherwise a slow node could still reserve memory for them
      // after this client has left.
      if (send_pending_releases(wait)) send_counters(wait);
      lock.lock();
    }
    if (control_ != nullptr) pending_releases_.write_releases(*control_, incarnation());
    pool_.close_idle();
    path_upkeep_.forget_session();
    control_.reset();
    const auto remote_memory = std::move(current_.remote_memory);
    lock.unlock();  // Destroying remote_memory joins its probe threads, so unlock first.
  });
}

// ---- incarnations ------------------------------------------------------------------------------

Home NodeSession::home() const {
  const Device* const device = gpu();
  return {options_.nics, device == nullptr ? "" : device->bus_id(), ""};
}

bool NodeSession::install(Handshake opened, Failure* failure) {
  Link& control = *opened.control;
  const wire::Welcome& welcome = control.welcome();
  auto mapping = welcome.taken_over ? this->mapping(incarnation()) : nullptr;
  if (opened.shares_memory && mapping == nullptr) {
    mapping = map_pool(control, failure);
    if (mapping == nullptr) return false;
  }
  *failure = {};
  control.descriptors().clear();
  std::shared_ptr<NetworkPaths> paths = choose_paths(opened);
  const std::lock_guard lock(mutex_);
  // Store the role and wire version first, so that they are valid once handshake_done() is true.
  master_.store(welcome.master);
  wire_version_.store(control.version());
  if (!welcome.taken_over) begin_incarnation(opened, std::move(paths));
  current_.mapping = std::move(mapping);
  current_.session = welcome.session;
  current_.epoch = welcome.epoch;
  current_.address = opened.address;
  pool_bytes_.store(welcome.pool_bytes);
  view_bytes_max_.store(welcome.view_bytes_max);
  control_ = std::move(opened.control);
  health_.on_handshake();
  return true;
}

// Maps the node's pool, using the file descriptors from the handshake. On an error, returns null
// and sets `*failure`.
std::shared_ptr<Mapping> NodeSession::map_pool(Link& control, Failure* failure) {
  const wire::Welcome& welcome = control.welcome();
  auto& passed = control.descriptors();
  *failure = {.io = Io::kLost,
              .detail = "the node passed " + std::to_string(passed.size()) + " descriptors, not 2"};
  if (passed.size() != 2) return nullptr;
  const auto wake = [maintenance = std::weak_ptr(maintenance_),
                     session = static_cast<const void*>(this)] {
    // This callback can outlive the maintenance thread, so check that the thread still exists.
    if (const auto alive = maintenance.lock()) alive->wake(session);
  };
  return Mapping::map(passed[0], passed[1], welcome.pool_bytes, welcome.header_bytes, wake,
                      &failure->detail);
}

// Creates the object that chooses a network path for each TCP connection to the node. Returns null
// if the session always uses the same path.
std::shared_ptr<NetworkPaths> NodeSession::choose_paths(const Handshake& opened) {
  Link& control = *opened.control;
  const wire::Welcome& welcome = control.welcome();
  std::shared_ptr<NetworkPaths> paths;
  // Choose among network paths only if the node has several addresses or the user has listed local
  // NICs.
  const bool is_remote = !opened.address.local();
  const bool has_choice =
      !options_.nics.empty() && !welcome.master && is_remote && !control.is_on_this_host();
  if (is_remote && (welcome.paths.size() > 1 ||
                    (has_choice && opened.remote_memory == nullptr && control.version() >= 4))) {
    paths =
        std::make_shared<NetworkPaths>(options_.address.text(), control, opened.address, home());
    control.take_path(paths->first(), paths->number(paths->first()));
  }
  warn_of_nics(options_.address.text(), paths.get(), opened.remote_memory.get(), has_choice);
  return paths;
}

// Resets the per-session state when the node starts a new session instead of resuming the old one.
// REQUIRES: mutex_ is held.
void NodeSession::begin_incarnation(Handshake& opened, std::shared_ptr<NetworkPaths> paths) {
  const wire::Welcome& welcome = opened.control->welcome();
  const bool expected =
      shares_memory_.exchange(opened.shares_memory) ||
      (!handshake_done() && options_.on_this_host && options_.path == PathKind::kAuto &&
       !welcome.socket.empty() && wire::tenant_in(options_.token.get().current).empty());
  if (expected && !opened.shares_memory) {
    add_notice("warning",
               options_.address.text() +
                   ": its memory is not shared, and blocks go over TCP: " + opened.reason);
  }
  current_.warned_of_socket = false;
  current_.reason = opened.shares_memory ? "" : opened.reason;
  incarnation_.fetch_add(1);
  version_.store(welcome.namespace_version);
  retire_mapping();
  // The old RemoteMemory must be destroyed outside the lock, because its destructor joins threads.
  // Swapping hands it to the caller.
  current_.remote_memory.swap(opened.remote_memory);
  current_.paths = std::move(paths);
  if (current_.paths != nullptr) wake_maintenance();
  path_upkeep_.forget_session();
  pool_.close_idle();
}

// Reconnects if the control connection is lost. One thread connects, and the others wait for it.
bool NodeSession::ensure_session(const Deadline& wait, Io* failed) {
  std::unique_lock lock(mutex_);
  while (true) {
    if (control_ != nullptr && control_->idle_and_alive()) return true;
    if (!connecting_) break;
    changed_.wait_until(lock, slice_end(wait));
    if (over(wait, lock, failed)) return false;
  }
  *failed = Io::kLost;
  const Nanos began = monotonic_now();
  if (!health_.may_connect(began)) return false;
  connecting_ = true;
  Handshaker::Previous previous{current_.session, current_.epoch, {}, home()};
  if (current_.paths != nullptr) previous.proven = current_.paths->proven();
  lock.unlock();
  Failure failure;
  Handshake opened = handshaker_.open(previous, wait, &failure);
  if (opened.control != nullptr && handshake_done() &&
      opened.control->welcome().master != master()) {
    opened.control.reset();
    failure = {.io = Io::kRefused,
               .peer = options_.address.text(),
               .detail = master()
                             ? "a node has taken the master's place"
                             : "a master has replaced the node; connect again to use its cluster"};
  }
  const bool connected = opened.control != nullptr && install(std::move(opened), &failure);
  *failed = failure.io;
  lock.lock();
  connecting_ = false;
  if (!connected) health_.on_failed_handshake(failure, true, monotonic_now());
  if (failure.io == Io::kTimedOut) note_timeout(began);
  // The node may have died. Unmap its pool, so that the memory is free when the node restarts.
  if (failure.io == Io::kLost || failure.io == Io::kRefused) retire_mapping();
  changed_.notify_all();
  return connected;
}

bool NodeSession::fail_over() {
  const std::lock_guard lock(mutex_);
  if (!master() || !handshaker_.has_other_masters()) return false;
  if (control_ != nullptr) handshaker_.skip_master();
  control_.reset();
  pool_.close_idle();
  health_.on_other_master();
  changed_.notify_all();
  return true;
}

void NodeSession::retire_mapping() {
  if (current_.mapping == nullptr) return;
  retired_.push_back(std::move(current_.mapping));
  retired_at_ = monotonic_now();
  wake_maintenance();
}

std::string NodeSession::reason() const {
  const std::lock_guard lock(mutex_);
  return handshake_done() ? current_.reason : health_.error();
}

Address NodeSession::address() const {
  const std::lock_guard lock(mutex_);
  return current_.address;
}

uint64_t NodeSession::epoch() const {
  const std::lock_guard lock(mutex_);
  return current_.epoch;
}

std::shared_ptr<Mapping> NodeSession::mapping(uint64_t incarnation) const {
  const std::lock_guard lock(mutex_);
  return incarnation == incarnation_.load() ? current_.mapping : nullptr;
}

std::shared_ptr<RemoteMemory> NodeSession::remote_memory(uint64_t incarnation) const {
  const std::lock_guard lock(mutex_);
  return incarnation == incarnation_.load() ? current_.remote_memory : nullptr;
}

std::shared_ptr<NetworkPaths> NodeSession::tcp_paths() const {
  const std::lock_guard lock(mutex_);
  return current_.paths;
}

std::vector<PathReport> NodeSession::paths() const {
  std::vector<PathReport> all;
  if (const auto rdma = remote_memory(incarnation())) all = rdma->paths().report();
  if (const auto tcp = tcp_paths()) std::ranges::move(tcp->report(), std::back_inserter(all));
  return all;
}

void NodeSession::use_gpu(const Device& device) {
  const Device* none = nullptr;
  if (!gpu_.compare_exchange_strong(none, &device)) return;
  if (const auto mapped = mapping(incarnation())) mapped->pin_for(device);
  if (const auto several = tcp_paths()) several->set_gpu(device.bus_id());
  if (const auto rdma = remote_memory(incarnation())) rdma->paths().set_gpu(device.bus_id());
  wake_maintenance();
}

// Updates the client's copy of the namespace version from a reply. A late reply cannot lower the
// version, and replies from earlier sessions are ignored.
void NodeSession::saw_version(uint32_t version, uint64_t incarnation) {
  uint32_t known = version_.load();
  while (version > known && incarnation == incarnation_.load() &&
         !version_.compare_exchange_weak(known, version)) {
  }
}

// ---- health ------------------------------------------------------------------------------------

// A timeout does not prove that the server is down. Ask the maintenance thread to check.
void NodeSession::note_timeout(Nanos since) {
  if (health_.on_timeout(since, monotonic_now())) wake_maintenance();
}

// Probes the node, and returns false if it is still unresponsive.
bool NodeSession::probe() {
  Deadline wait = maintenance_wait();
  {
    const std::lock_guard lock(mutex_);
    if (!health_.is_silent()) return true;
    // The first probe has a short timeout, so that hung nodes cannot block all maintenance threads.
    // Later probes can wait longer, because they always leave one thread free for healthy nodes.
    if (health_.on_probe())
      wait.deadline = std::min(wait.deadline, default_wait(options_.locate).deadline);
    pool_.begin_use();
  }
  Failure failure;
  Connection connection = open_connection(wait, &failure, std::nullopt);
  {
    const std::lock_guard lock(mutex_);
    if (!connection) pool_.end_use();
    if (failure.io == Io::kTimedOut) return false;
    health_.on_answer();
  }
  give(std::move(connection), true);
  changed_.notify_all();
  return true;
}

bool NodeSession::answers() const {
  const std::lock_guard lock(mutex_);
  return control_ != nullptr && health_.cause() == Health::Cause::kNone;
}

bool NodeSession::late() const {
  const std::lock_guard lock(mutex_);
  return health_.state(monotonic_now()) == Health::State::kLate;
}

bool NodeSession::silent() const {
  const std::lock_guard lock(mutex_);
  return health_.is_silent() && monotonic_now() - health_.silent_since() >= options_.locate;
}

Health::Cause NodeSession::cause() const {
  const std::lock_guard lock(mutex_);
  return health_.cause();
}

std::string NodeSession::last_error() const {
  const std::lock_guard lock(mutex_);
  return health_.error().empty() ? options_.address.text() + ": the connection was lost"
                                 : health_.error();
}

Deadline NodeSession::cleanup_wait() const {
  Deadline most = default_wait();
  const std::lock_guard lock(mutex_);
  if (health_.is_silent())
    most.deadline = std::min(most.deadline, health_.silent_since() + options_.locate);
  return most;
}

// ---- connections -------------------------------------------------------------------------------

Link::DialOptions NodeSession::data_connection() const {
  return handshaker_.data_connection(current_.address, current_.session, current_.epoch);
}

NodeSession::Connection NodeSession::open_connection(const Deadline& wait, Failure* failure,
                                                     std::optional<size_t> path) {
  if (!ensure_session(wait, &failure->io)) return {};
  std::unique_lock lock(mutex_);
  Link::DialOptions next = data_connection();
  Connection connection{nullptr, incarnation_.load(), current_.paths};
  lock.unlock();
  const Nanos began = monotonic_now();
  NetworkPaths* const paths = connection.paths.get();
  if (paths == nullptr) connection.link = Link::open(next, wait, failure);
  while (paths != nullptr) {
    const size_t picked = paths->pick(path);
    connection.link = open_on_path(*paths, picked, next, wait, failure);
    if (connection || failure->io != Io::kLost || !paths->fail(picked, "no connection")) break;
    wake_maintenance();
  }
  // If the unix socket's file was deleted during the session, send messages over TCP. Blocks still
  // use shared memory.
  const bool by_tcp = !connection &&
                      (failure->io == Io::kLost || failure->is_refusal(wire::Why::kSession)) &&
                      next.address.local() && !options_.address.local();
  if (by_tcp) {
    next.address = options_.address;
    connection.link = Link::open(next, wait, failure);
  }
  lock.lock();
  if (by_tcp && connection && !std::exchange(current_.warned_of_socket, true)) {
    add_notice("warning", options_.address.text() + ": its unix socket " + current_.address.text() +
                              " is gone, and new connections go over TCP");
  }
  if (!connection) health_.note_error(failure->text());
  if (!connection && failure->io == Io::kTimedOut) note_timeout(began);
  return connection;
}

NodeSession::Connection NodeSession::take(const Deadline& wait, Io* failed, bool check,
                                          std::optional<size_t> path) {
  const auto watched = [&](Connection connection) {
    if (connection.paths != nullptr) {
      const bool has_other = connection.paths->has_other(connection.link->path());
      connection.link->watch(has_other ? stall_timeout_for(wait) : 0);
    }
    return connection;
  };
  bool tried_again = false;
  std::unique_lock lock(mutex_);
  ConnectionPool::Turn turn(pool_, changed_);
  while (true) {
    const bool silent = health_.is_silent();
    if (silent && health_.state(monotonic_now()) == Health::State::kCircuitOpen) {
      *failed = Io::kLost;
      return {};
    }
    const bool may_take = !silent && turn.has_come();
    if (auto link = may_take ? pool_.take_idle(current_.paths.get(), path, check) : nullptr) {
      pool_.begin_use();
      return watched({std::move(link), incarnation_.load(), current_.paths});
    }
    const size_t num_idle = pool_.num_idle();
    if (over(wait, lock, failed)) return {};
    // If the node is unresponsive, callers wait for the maintenance thread to probe it. The
    // maintenance thread cannot wait for itself, so it runs the probe here.
    if (health_.is_silent() && maintenance_thread_.load() == std::this_thread::get_id()) {
      turn.leave();
      lock.unlock();
      if (!probe()) {
        *failed = Io::kTimedOut;
        return {};
      }
      lock.lock();
      continue;
    }
    if (health_.is_silent() || !turn.has_come()) {
      turn.queue_up();
      changed_.wait_until(lock, slice_end(wait));
      continue;
    }
    // over() has released the lock, so an idle connection may have become available.
    if (!may_take || pool_.num_idle() > num_idle) continue;
    // The local node is exempt, because ranks wait for each other on its connections.
    if (pool_.has_enough() && !shares_memory() && descriptors_are_scarce()) {
      pool_.narrow();
      continue;
    }
    turn.leave();
    pool_.begin_use();
    lock.unlock();
    Failure failure;
    Connection connection = open_connection(wait, &failure, path);
    *failed = failure.io;
    lock.lock();
    if (connection) return watched(std::move(connection));
    pool_.end_use();
    changed_.notify_all();
    const bool is_too_many = failure.is_refusal(wire::Why::kTooMany) ||
                             (failure.io == Io::kLost && descriptors_are_scarce());
    if (is_too_many && pool_.narrow()) continue;
    // If the node no longer knows this session, open a new one and retry once.
    if (!failure.is_refusal(wire::Why::kSession) || std::exchange(tried_again, true)) return {};
    control_.reset();
  }
}

std::unique_ptr<Link> NodeSession::give(Connection connection, bool reusable) {
  if (!connection) return nullptr;
  // A network path has failed if TCP ACKs stop arriving. Some faulty paths deliver ACKs but drop
  // large packets, so a very late reply also counts as a failure.
  const Nanos since = reusable ? 0 : connection.link->silent_since();
  const bool stalled = connection.link->has_stalled();
  if (connection.paths != nullptr && connection.paths->up(connection.link->path()) &&
      (stalled || (since != 0 && monotonic_now() - since >= 2 * timing.session.silence))) {
    connection.paths->fail(connection.link->path(), stalled ? "it has stalled" : "no answer");
    wake_maintenance();
  }
  {
    const std::lock_guard lock(mutex_);
    pool_.end_use();
    if (!reusable) {
      if (!connection.link->refusal().empty()) health_.note_error(connection.link->refusal());
      if (since != 0) note_timeout(since);
    } else if (connection.incarnation == incarnation_.load() && !ending_.load()) {
      pool_.add_idle(std::move(connection.link));
    }
  }
  changed_.notify_all();
  return std::move(connection.link);
}

// ---- pending releases and client counters ------------------------------------------------------

void NodeSession::send_release(uint64_t lease, uint64_t incarnation) {
  // A lease from an earlier session has already ended.
  if (incarnation != incarnation_.load()) return;
  // A message can get lost when the session switches network paths. So hand this release to the
  // maintenance thread, which waits for the node to acknowledge it.
  if (tcp_paths() != nullptr) {
    queue_release(lease, incarnation);
    return wake_maintenance();
  }
  if (!silent()) {
    // This code runs in whichever Python thread drops a zero-copy view. Use a short timeout, so
    // that a slow node does not stall that thread.
    Exchange exchange(*this,
                      {monotonic_now() + std::min(options_.timeout, timing.session.goodbye)});
    if (exchange.incarnation() == incarnation && exchange.send(wire::Release{lease, true})) return;
  }
  queue_release(lease, incarnation);
}

void NodeSession::queue_abort(const Id& attempt, uint64_t incarnation) {
  pending_releases_.add({attempt, 0, incarnation});
  wake_maintenance();
}

void NodeSession::queue_counters(wire::ClientCounters client_counters, bool cut_off) {
  for (wire::Looked& looked : client_counters.lookups) looked.cut_off = cut_off;
  if (cut_off) {
    client_counters.unread[static_cast<size_t>(Unread::kUnreachable)] +=
        std::exchange(client_counters.unread[static_cast<size_t>(Unread::kVanished)], 0);
  }
  if (wire_version() >= 4 && pending_counters_.add(std::move(client_counters), monotonic_now()))
    wake_maintenance();
}

// Counters are never resent after a lost reply, because they could be counted twice.
void NodeSession::send_counters(const Deadline& wait) {
  pending_counters_.flush([&](wire::ClientCounters& client_counters) {
    client_counters.block_tokens = block_tokens.load();
    Exchange exchange(*this, wait);
    // Drop the counters if we have reconnected to a server that is too old to accept them.
    if (wire_version() < 4) return true;
    wire::CountersAdded added;
    if (exchange.ok()) exchange.call(client_counters, &added, false);
    return exchange.sent();
  });
}

wire::Applied NodeSession::unpin(std::vector<BlockKey> keys, uint64_t incarnation, uint64_t owner) {
  const auto count = static_cast<uint32_t>(keys.size());
  const PendingReleases::PendingRelease entry{
      {}, 0, incarnation, std::make_shared<std::vector<BlockKey>>(std::move(keys)), owner, true};
  const uint64_t number = pending_releases_.add(entry);
  wire::Applied applied;
  if (send_unpin(number, entry, cleanup_wait(), &applied) != Io::kDone) {
    pending_releases_.leave_to_flush(number);
    wake_maintenance();
    return {count};
  }
  pending_releases_.erase(number);
  return applied;
}

Io NodeSession::send_unpin(uint64_t number, const PendingReleases::PendingRelease& unpin,
                           const Deadline& wait, wire::Applied* applied) {
  // A pin without a TTL ends with its session, so send nothing if that session has ended. An old
  // node (before wire version 5) could otherwise release a persistent pin by mistake.
  const bool is_timed = unpin.timed_pin_owner != 0;
  if (!is_timed && incarnation() != unpin.incarnation) return Io::kDone;
  Exchange exchange(*this, wait);
  if (!exchange.ok() ||
      (is_timed ? wire_version() < 5 : exchange.incarnation() != unpin.incarnation))
    return exchange.finish();
  // A node before wire version 6 would apply a repeated unpin twice, so it gets only one attempt.
  if (wire_version() < 6 && !pending_releases_.erase(number)) return Io::kDone;
  const KeyOperation operation =
      wire_version() >= 5 ? KeyOperation::kUnpinOwn : KeyOperation::kUnpin;
  wire::Apply message{static_cast<uint8_t>(operation), *unpin.unpins};
  message.owner = unpin.timed_pin_owner;
  message.number = number;
  message.first_open = pending_releases_.first_number();
  exchange.call(message, applied, false);
  return exchange.finish();
}

Io NodeSession::send_pending(bool with_leases, const Deadline& wait) {
  const auto send = [&](uint64_t number, const PendingReleases::PendingRelease& pending_release) {
    wire::Applied applied;
    if (pending_release.unpins != nullptr)
      return send_unpin(number, pending_release, wait, &applied);
    if (pending_release.incarnation != incarnation_.load()) return Io::kDone;
    wire::Released released;
    wire::PutDone done;
    wire::Commit abort;
    abort.attempt = pending_release.attempt;
    return pending_release.lease != 0
               ? ask(wire::Release{pending_release.lease, false}, &released, wait, true)
               : ask(abort, &done, wait, true);
  };
  return pending_releases_.flush(with_leases, send);
}

// ---- work of the maintenance thread ------------------------------------------------------------

MaintenanceThread::State NodeSession::upkeep() {
  if (ending_.load()) return MaintenanceThread::State::kIdle;
  unmap_retired();
  path_upkeep_.probe();
  if (!probe() && !fail_over()) return MaintenanceThread::State::kSilent;
  if (Io failed = Io::kDone; ensure_session(maintenance_wait(), &failed)) {
    path_upkeep_.leave_failed_paths();
    path_upkeep_.probe_rdma();
    close_unused_connections();
    const bool released = send_pending_releases(default_wait());
    // Use a short timeout, so that a hung master does not delay the failover to another master.
    if (released)
      send_counters(default_wait(std::min(options_.timeout, timing.session.maintenance_idle)));
    if (released && populate() && !silent()) return MaintenanceThread::State::kIdle;
  }
  return silent() ? MaintenanceThread::State::kSilent : MaintenanceThread::State::kPending;
}

// A transfer opens only a few connections to a node before wire version 6, and the oldest nodes do
// not know the ping that must precede a close.
void NodeSession::close_unused_connections() {
  const std::lock_guard lock(mutex_);
  if (wire_version() >= 6) pool_.close_unused(monotonic_now());
}

// A dead node's memory is not freed until every client has unmapped it. Unmapping can take a
// second, so it runs in the background.
void NodeSession::unmap_retired() {
  std::vector<std::shared_ptr<Mapping>> unused;
  std::unique_lock lock(mutex_);
  if (current_.mapping != nullptr && current_.mapping->node_ended()) retire_mapping();
  const auto used = [](const auto& mapping) { return mapping.use_count() > 1; };
  while (std::ranges::any_of(retired_, used) &&
         monotonic_now() < retired_at_ + timing.session.unmap_wait)
    changed_.wait_for(lock, std::chrono::milliseconds(1));
  const auto first = std::partition(retired_.begin(), retired_.end(), used);
  unused.assign(std::move_iterator(first), std::move_iterator(retired_.end()));
  retired_.erase(first, retired_.end());
}

// Returns true once all of the mapped memory is in the page tables.
bool NodeSession::populate() {
  const uint64_t incarnation = incarnation_.load();
  const std::shared_ptr<Mapping> mapped = mapping(incarnation);
  if (mapped != nullptr && gpu() != nullptr) mapped->pin_for(*gpu());
  if (mapped == nullptr || !mapped->needs_populating()) return true;
  wire::UsageIs usage;
  if (ask(wire::Usage{}, &usage, default_wait(), true) != Io::kDone) return false;
  uint64_t backed = 0;  // `backed` is the number of pool bytes that the node has allocated so far.
  for (const wire::Count& count : usage.counts) {
    if (count.name == "capacity_bytes") backed = std::min(count.value, mapped->bytes());
  }
  // Filling the page tables can take a minute. If the node stops responding during that time, stop
  // early so that this thread can check the node's health.
  const auto interrupted = [this] { return ending_.load() || !answers(); };
  return incarnation == incarnation_.load() && mapped->populate(backed, interrupted);
}

}  // namespace kvstore
