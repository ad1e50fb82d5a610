#include "client/node_session.h"

#include <algorithm>
#include <cerrno>
#include <system_error>

#include "client/route.h"
#include "values/notices.h"
#include "values/timing.h"
#include "wire/wire_tenants.h"

namespace kvstore {
namespace {

constexpr unsigned kConnectionsMax = 32;
constexpr unsigned kBackoffDoublings = 7;  // up to 1.28 s
constexpr size_t kLastReleasesMax = 64;    // So many fit into a socket that nobody reads.

thread_local const NodeSession* kept_here = nullptr;  // This thread runs its keeper's round.

bool over(const Patience& wait, std::unique_lock<std::mutex>& lock, Io* failed) {
  lock.unlock();
  const Io io = patience_over(wait);
  lock.lock();
  if (io != Io::kDone) *failed = io;
  return io != Io::kDone;
}

std::chrono::steady_clock::time_point slice_end(const Patience& wait) {
  return to_time_point(std::min(wait.deadline, monotonic_now() + kIoSlice));
}

}  // namespace

std::shared_ptr<NodeSession> NodeSession::connect(const ClientOptions& options,
                                                  std::shared_ptr<Keeper> keeper, Io* failed,
                                                  std::string* error) {
  std::shared_ptr<NodeSession> session(new NodeSession(options, std::move(keeper)));
  const Nanos began = monotonic_now(), until = later(began, options.connect_timeout());
  Handshake opened = session->handshake({until, &session->ending_}, failed, error);
  if (opened.control == nullptr && (options.wait || *failed == Io::kRefused)) return nullptr;
  if (opened.control == nullptr) {
    if (options.member && *failed == Io::kTimedOut) {  // Calls with more time wait for it.
      session->suspect(began);
      session->probed_ = true;
    }
    session->last_error_ = *error;
  } else {
    *failed = Io::kLost;
    if (!session->install(std::move(opened), error)) return nullptr;
  }
  session->keeper_->add(session.get(), [self = session.get()] {
    kept_here = self;
    const Keeper::State state = self->upkeep();
    kept_here = nullptr;
    return state;
  });
  if (session->rails() != nullptr || session->late()) session->wake_keeper();  // It probes.
  return session;
}

void NodeSession::leave(bool views_open) {
  Nanos deadline = cleanup_wait().deadline;
  std::unique_lock lock(mutex_);
  // A timeout drops the connection. Wait the full time if releases must still go over it.
  if (views_open || debts_.size() > kLastReleasesMax) deadline = default_wait().deadline;
  if (control_ == nullptr) return;
  auto control = std::move(control_);
  connecting_ = true;  // No other thread reconnects meanwhile.
  send_releases(*control);
  lock.unlock();
  wire::Left left;
  const Io io = control->ask(wire::Leave{}, &left, {deadline});
  lock.lock();
  connecting_ = false;
  // A node that does not answer finds out by the connection's end.
  if (io == Io::kDone) control_ = std::move(control);
}

void NodeSession::end() {
  std::call_once(ended_, [this] {
    ending_.store(true);
    given_.notify_all();
    keeper_->remove(this);
    // A node may come to a reservation after its client has left, and grant it for ever.
    std::unique_lock lock(mutex_);
    silent_since_ = 0;  // The keeper, which would have probed the node, is gone.
    if (control_ != nullptr) {
      lock.unlock();
      pay_debts({monotonic_now() + std::min(options_.timeout, timing.goodbye)});
      lock.lock();
    }
    if (control_ != nullptr) send_releases(*control_);
    idle_.clear();
    stranded_.clear();
    claimants_.clear();
    control_.reset();
    const auto window = std::move(window_);
    lock.unlock();  // Its probes end.
  });
}

// ---- the handshake -----------------------------------------------------------------------------

Link::Wanted NodeSession::wanted(const Address& address, bool wants_memory) const {
  Link::Wanted wanted;
  wanted.address = address;
  wanted.token = options_.token;
  wanted.hello.record = options_.record;
  wanted.hello.part_bytes = options_.part_bytes;
  if (!address.local()) return wanted;
  const std::lock_guard lock(mutex_);
  wanted.hello.wants_memory = wants_memory;
  wanted.hello.session = session_;
  wanted.hello.epoch = epoch_;
  return wanted;
}

// A salt is sent only after the peer has refused wire 2.
std::unique_ptr<Link> NodeSession::open_control(Link::Wanted wanted, const Patience& wait,
                                                Io* failed, std::string* error,
                                                wire::Why* why) const {
  SaltedNamespace* const salted = options_.salted.get();
  if (salted == nullptr) return Link::open(wanted, wait, failed, error, why);
  Link::Wanted discreet = wanted;
  discreet.hello.version_min = 2;
  discreet.hello.record = salted->public_record;
  discreet.hello.digest = salted->digest;
  auto link = Link::open(discreet, wait, failed, error, why);
  if (link != nullptr || *failed != Io::kRefused || *why != wire::Why::kVersion) return link;
  if (!wire::tenant_in(wanted.token.get().current).empty()) return nullptr;
  if (!salted->may_send_salt) {
    *error += "; wire 1 would carry the spec's salt, which send_salt=False forbids";
    return nullptr;
  }
  salted->salt_sent.store(true);
  wanted.hello.version_max = 1;
  return Link::open(wanted, wait, failed, error, why);
}

// Of several masters each gets a share of the time, beginning with the one that answered last. So
// does each path of a node.
NodeSession::Handshake NodeSession::handshake(const Patience& wait, Io* failed,
                                              std::string* error) {
  bool resolved = false;
  std::vector<Address> all = each_master(options_.masters, wait, &resolved);
  const bool masters = all.size() > 1;
  several_.store(masters);
  if (!masters) all = known_paths();
  if (all.size() <= 1) return handshake_at(options_.address, wait, failed, error);
  std::atomic<uint64_t>& turn = masters ? turn_ : path_turn_;
  std::string errors;
  bool refused = false, slow = false;
  for (size_t left = all.size(); left > 0; --left, ++turn) {
    Patience share = wait;
    const Nanos now = monotonic_now();
    const auto shares = static_cast<Nanos>(masters ? left : 2);
    if (left > 1)
      share.deadline = now + std::min(timing.next_address, (wait.deadline - now) / shares);
    Handshake opened = handshake_at(all[turn % all.size()], share, failed, error);
    if (opened.control != nullptr) return opened;
    refused = refused || *failed == Io::kRefused;
    slow = slow || (!masters && *failed == Io::kTimedOut);
    errors += (errors.empty() ? "" : "; ") + *error;
  }
  *error = errors;
  if (slow) *failed = Io::kTimedOut;  // The node may well be there.
  if (refused) *failed = Io::kRefused;
  return {};
}

bool NodeSession::fail_over() {
  const std::lock_guard lock(mutex_);
  if (!master() || !several_.load()) return false;
  if (control_ != nullptr) ++turn_;
  control_.reset();
  idle_.clear();
  silent_since_ = next_try_ = 0;
  given_.notify_all();
  return true;
}

// The node's memory is shared if its unix socket can be reached from here, and the node behind it
// has the epoch of the one at the address: names and addresses prove nothing.
NodeSession::Handshake NodeSession::handshake_at(const Address& address, const Patience& wait,
                                                 Io* failed, std::string* error) {
  Handshake opened;
  opened.address = address;
  const bool ucx = options_.path == PathKind::kUcx;
  const bool by_socket = options_.path == PathKind::kTcp || (ucx && !options_.member);
  wire::Why why{};
  opened.control = open_control(wanted(address, !by_socket), wait, failed, error, &why);
  if (opened.control == nullptr || opened.control->welcome().master) return opened;
  opened.reason = "the node cannot tell which process this is: another container?";
  if (!by_socket && !wire::tenant_in(options_.token.get().current).empty()) {
    opened.reason = "a tenant's token gets no shared memory";
  } else if (by_socket) {
    opened.reason = "transport=\"tcp\" was asked for";
  } else if (!options_.address.local() && opened.control->welcome().socket.empty()) {
    opened.reason = "the node has no unix socket";
  } else if (!options_.address.local()) {
    Address near;
    near.path = opened.control->welcome().socket;
    Link::Wanted second = wanted(near, true);
    second.only_epoch = opened.control->welcome().epoch;
    auto local = open_control(second, wait, failed, error, &why);
    if (local == nullptr) opened.reason = "cannot reach the node's unix socket, " + *error;
    // A later try decides if the node is slow, or if it has shared its memory and is only busy.
    const bool slow = *failed == Io::kTimedOut && (ever_shared_.load() || !options_.wait);
    const bool busy = *failed == Io::kRefused && why == wire::Why::kTooMany && ever_shared_.load();
    if (local == nullptr && (slow || busy)) {
      opened.control.reset();
      return opened;
    }
    if (local != nullptr && local->welcome().header_bytes > 0) {
      opened.control = std::move(local);
      opened.address = near;
    }
  }
  opened.shares_memory = opened.control->welcome().header_bytes > 0;
  if (ucx && !opened.shares_memory) {
    *failed = open_window(&opened, wait, error);
    if (*failed != Io::kDone) opened.control.reset();
  }
  if (options_.path != PathKind::kShm || opened.shares_memory) return opened;
  *failed = Io::kRefused;
  *error = options_.address.text() + ": the node's memory cannot be shared with this process (" +
           opened.reason + "); transport=\"tcp\" works";
  opened.control.reset();
  return opened;
}

bool NodeSession::install(Handshake opened, std::string* error) {
  const wire::Welcome& welcome = opened.control->welcome();
  auto mapping = welcome.taken_over ? this->mapping(incarnation()) : nullptr;
  if (opened.shares_memory && mapping == nullptr) {
    auto& passed = opened.control->descriptors();
    if (passed.size() != 2) {
      *error = "the node passed " + std::to_string(passed.size()) + " descriptors, not 2";
      return false;
    }
    const auto wake = [keeper = std::weak_ptr(keeper_), session = static_cast<const void*>(this)] {
      if (const auto alive = keeper.lock()) alive->wake(session);  // A lease may outlive both.
    };
    mapping =
        Mapping::map(passed[0], passed[1], welcome.pool_bytes, welcome.header_bytes, wake, error);
    if (mapping == nullptr) return false;
  }
  opened.control->descriptors().clear();
  std::shared_ptr<Rails> rails = rails_of(opened);
  if (rails != nullptr) path_turn_.store(0);
  const std::lock_guard lock(mutex_);
  master_.store(welcome.master);  // Who sees the handshake as done must see these too.
  wire_version_.store(opened.control->version());
  if (!welcome.taken_over) {
    const bool expected =
        shares_memory_.exchange(opened.shares_memory) ||
        (!handshake_done() && options_.on_this_host && options_.path == PathKind::kAuto &&
         !welcome.socket.empty() && wire::tenant_in(options_.token.get().current).empty());
    if (expected && !opened.shares_memory) {
      add_notice("warning",
                 options_.address.text() +
                     ": its memory is not shared, and blocks go over TCP: " + opened.reason);
    }
    if (opened.shares_memory) ever_shared_.store(true);
    warned_of_socket_ = false;
    reason_ = opened.shares_memory ? "" : opened.reason;
    incarnation_.fetch_add(1);
    version_.store(welcome.namespace_version);
    retire_mapping();
    window_.swap(opened.window);  // The old one's probes are waited for without the lock.
    rails_ = std::move(rails);
    if (rails_ != nullptr) wake_keeper();
    stranded_.clear();
    claimants_.clear();
    idle_.clear();
  }
  mapping_ = std::move(mapping);
  session_ = welcome.session;
  epoch_ = welcome.epoch;
  address_ = opened.address;
  pool_bytes_.store(welcome.pool_bytes);
  view_bytes_max_.store(welcome.view_bytes_max);
  control_ = std::move(opened.control);
  last_error_.clear();
  return true;
}

// One thread connects, the others wait for what comes of it.
bool NodeSession::ensure_session(const Patience& wait, Io* failed) {
  std::unique_lock lock(mutex_);
  while (true) {
    if (control_ != nullptr && control_->idle_and_alive()) return true;
    if (!connecting_) break;
    given_.wait_until(lock, slice_end(wait));
    if (over(wait, lock, failed)) return false;
  }
  *failed = Io::kLost;
  if (monotonic_now() < next_try_) return false;
  connecting_ = true;
  lock.unlock();
  const Nanos began = monotonic_now();
  std::string error;
  Handshake opened = handshake(wait, failed, &error);
  if (opened.control != nullptr && handshake_done() &&
      opened.control->welcome().master != master()) {
    opened.control.reset();
    *failed = Io::kRefused;
    error = options_.address.text() +
            (master() ? ": a node has taken the master's place"
                      : ": a master has come there; connect again, to its cluster");
  }
  const bool connected = opened.control != nullptr && install(std::move(opened), &error);
  lock.lock();
  connecting_ = false;
  next_try_ = connected ? 0
                        : monotonic_now() +
                              (timing.first_backoff << std::min(failures_, kBackoffDoublings));
  failures_ = connected ? 0 : failures_ + 1;
  refused_ = !connected && *failed == Io::kRefused;
  if (!connected) last_error_ = std::move(error);
  if (!connected && *failed == Io::kTimedOut) {
    suspect(began);
  } else {
    silent_since_ = 0;  // It answers, or is known to be gone.
  }
  // A dead node's memory stays as long as anybody maps it, and the next node needs it to start.
  const bool gone = !connected && (*failed == Io::kLost || *failed == Io::kRefused);
  if (gone) retire_mapping();
  given_.notify_all();
  return connected;
}

void NodeSession::retire_mapping() {
  if (mapping_ == nullptr) return;
  retired_.push_back(std::move(mapping_));
  retired_at_ = monotonic_now();
  wake_keeper();
}

Link::Wanted NodeSession::data_connection(const Address& address, const Id& session,
                                          uint64_t epoch) const {
  Link::Wanted wanted{address, options_.token, {}};
  wanted.hello.data = true;
  wanted.hello.session = session;
  wanted.only_epoch = epoch;
  return wanted;
}

NodeSession::Connection NodeSession::open_connection(const Patience& wait, Io* failed,
                                                     wire::Why* why, std::optional<size_t> rail) {
  if (!ensure_session(wait, failed)) return {};
  std::unique_lock lock(mutex_);
  Link::Wanted next = data_connection(address_, session_, epoch_);
  Connection connection{nullptr, incarnation_.load(), rails_};
  lock.unlock();
  std::string error;
  const Nanos began = monotonic_now();
  Rails* const rails = connection.rails.get();
  if (rails == nullptr) connection.link = Link::open(next, wait, failed, &error, why);
  while (rails != nullptr) {
    const size_t way = rails->pick(rail);
    connection.link = open_on(*rails, way, next, wait, failed, &error, why);
    if (connection || *failed != Io::kLost || !rails->fail(way, "no connection")) break;
    wake_keeper();
  }
  // If the socket's file has gone under a live session, messages take TCP. The mapping stays.
  const bool other_node = *failed == Io::kRefused && *why == wire::Why::kSession;
  const bool by_tcp = !connection && (*failed == Io::kLost || other_node) && next.address.local() &&
                      !options_.address.local();
  if (by_tcp) {
    next.address = options_.address;
    connection.link = Link::open(next, wait, failed, &error, why);
  }
  lock.lock();
  if (by_tcp && connection && !std::exchange(warned_of_socket_, true)) {
    add_notice("warning", options_.address.text() + ": its unix socket " + address_.text() +
                              " is gone, and new connections go over TCP");
  }
  if (!connection) last_error_ = std::move(error);
  if (!connection && *failed == Io::kTimedOut) suspect(began);
  return connection;
}

// ---- a node that does not answer ---------------------------------------------------------------

// One call has timed out. Its deadline may have been short, so the keeper probes at once.
void NodeSession::suspect(Nanos since) {
  if (silent_since_ != 0) return;
  silent_since_ = since;
  probed_ = false;
  circuit_opens_at_ = std::max(since + options_.timeout, monotonic_now() + timing.silence);
  last_error_ = options_.address.text() + ": no answer in time; nothing is asked until it answers";
  wake_keeper();
}

// Returns false if the node stays silent. The first probe is short, because the keeper limits the
// threads of silent sessions only once it knows them.
bool NodeSession::probe() {
  Patience wait = keeper_wait();
  {
    const std::lock_guard lock(mutex_);
    if (silent_since_ == 0) return true;
    if (!std::exchange(probed_, true))
      wait.deadline = std::min(wait.deadline, default_wait(options_.locate).deadline);
    ++num_out_;
  }
  Io failed = Io::kDone;
  wire::Why why{};
  Connection connection = open_connection(wait, &failed, &why, std::nullopt);
  {
    const std::lock_guard lock(mutex_);
    if (failed == Io::kTimedOut) {
      --num_out_;
      return false;
    }
    silent_since_ = 0;
    if (!connection) --num_out_;
  }
  give(std::move(connection), true);
  given_.notify_all();
  return true;
}

std::string NodeSession::reason() const {
  const std::lock_guard lock(mutex_);
  return handshake_done() ? reason_ : last_error_;
}

Address NodeSession::address() const {
  const std::lock_guard lock(mutex_);
  return address_;
}

uint64_t NodeSession::epoch() const {
  const std::lock_guard lock(mutex_);
  return epoch_;
}

bool NodeSession::refused() const {
  const std::lock_guard lock(mutex_);
  return refused_ && !handshake_done();
}

bool NodeSession::silent() const {
  const std::lock_guard lock(mutex_);
  return silent_since_ != 0 && monotonic_now() - silent_since_ >= options_.locate;
}

bool NodeSession::answers() const {
  const std::lock_guard lock(mutex_);
  return control_ != nullptr && failures_ == 0 && silent_since_ == 0;
}

bool NodeSession::late() const {
  const std::lock_guard lock(mutex_);
  return silent_since_ != 0 && monotonic_now() < circuit_opens_at_;
}

bool NodeSession::nobody_there() const {
  const std::lock_guard lock(mutex_);
  return last_error_.ends_with(errno_text(ECONNREFUSED));
}

std::string NodeSession::last_error() const {
  const std::lock_guard lock(mutex_);
  return last_error_.empty() ? options_.address.text() + ": the connection was lost" : last_error_;
}

std::shared_ptr<Mapping> NodeSession::mapping(uint64_t incarnation) const {
  const std::lock_guard lock(mutex_);
  return incarnation == incarnation_.load() ? mapping_ : nullptr;
}

std::shared_ptr<Window> NodeSession::window(uint64_t incarnation) const {
  const std::lock_guard lock(mutex_);
  return incarnation == incarnation_.load() ? window_ : nullptr;
}

void NodeSession::use_gpu(const Device& device) {
  const Device* none = nullptr;
  if (!gpu_.compare_exchange_strong(none, &device)) return;
  if (const auto mapped = mapping(incarnation())) mapped->pin_for(device);
  if (const auto several = rails()) several->set_gpu(device.bus_id());
  if (const auto rdma = window(incarnation())) rdma->rails().set_gpu(device.bus_id());
  wake_keeper();
}

// Versions only grow, within one incarnation.
void NodeSession::saw_version(uint32_t version, uint64_t incarnation) {
  uint32_t known = version_.load();
  while (version > known && incarnation == incarnation_.load() &&
         !version_.compare_exchange_weak(known, version)) {
  }
}

// ---- connections -------------------------------------------------------------------------------

NodeSession::Connection NodeSession::take_idle(bool check, std::optional<size_t> rail) {
  for (std::unique_ptr<Link>& link : rails_ == nullptr ? std::span(idle_).first(0) : idle_) {
    if (!rails_->up(link->rail())) stranded_.push_back(std::move(link));
  }
  if (!stranded_.empty()) std::erase(idle_, nullptr);
  const size_t way = rails_ == nullptr ? 0 : rails_->pick(rail);
  for (auto at = idle_.end(); at != idle_.begin();) {
    if ((*--at)->rail() != way) continue;
    Connection connection{std::move(*at), incarnation_.load(), rails_};
    at = idle_.erase(at);
    if (!check || connection.link->idle_and_alive()) return connection;
  }
  // Those of the other rails must not use up the node's bound.
  if (!idle_.empty() && idle_.size() + num_out_ >= kConnectionsMax) {
    idle_.front()->ping();  // The node keeps the leases that it has told of there.
    idle_.erase(idle_.begin());
  }
  return {};
}

NodeSession::Connection NodeSession::take(const Patience& wait, Io* failed, bool check,
                                          std::optional<size_t> rail) {
  const auto watched = [&](Connection connection) {
    if (connection.rails != nullptr) {
      const bool has_other = connection.rails->has_other(connection.link->rail());
      connection.link->watch(has_other ? stall_within(wait) : 0);
    }
    return connection;
  };
  bool tried_again = false;
  wire::Why why{};
  std::unique_lock lock(mutex_);
  while (true) {
    if (silent_since_ != 0 && monotonic_now() >= circuit_opens_at_) {
      *failed = Io::kLost;
      return {};
    }
    if (Connection connection = silent_since_ == 0 ? take_idle(check, rail) : Connection{}) {
      ++num_out_;
      return watched(std::move(connection));
    }
    if (over(wait, lock, failed)) return {};
    if (silent_since_ != 0 && kept_here == this) {  // Nobody else would probe.
      lock.unlock();
      if (!probe()) {
        *failed = Io::kTimedOut;
        return {};
      }
      lock.lock();
      continue;
    }
    if (silent_since_ != 0 || num_out_ >= kConnectionsMax) {
      given_.wait_until(lock, slice_end(wait));
      continue;
    }
    ++num_out_;
    lock.unlock();
    Connection connection = open_connection(wait, failed, &why, rail);
    lock.lock();
    if (connection) return watched(std::move(connection));
    --num_out_;
    given_.notify_all();
    // If the session has ended or the node has restarted, a new session gets one more try.
    const bool ended = *failed == Io::kRefused && why == wire::Why::kSession;
    if (!ended || tried_again) return {};
    tried_again = true;
    control_.reset();
  }
}

std::unique_ptr<Link> NodeSession::give(Connection connection, bool reusable) {
  if (!connection) return nullptr;
  // A path that loses only large packets acknowledges pings, and shows as a silent node.
  const Nanos since = reusable ? 0 : connection.link->silent_since();
  const bool stalled = connection.link->has_stalled();
  if (connection.rails != nullptr && connection.rails->up(connection.link->rail()) &&
      (stalled || (since != 0 && monotonic_now() - since >= 2 * timing.silence))) {
    connection.rails->fail(connection.link->rail(), stalled ? "it has stalled" : "no answer");
    wake_keeper();
  }
  {
    const std::lock_guard lock(mutex_);
    --num_out_;
    if (!reusable) {
      if (!connection.link->refusal().empty()) last_error_ = connection.link->refusal();
      if (since != 0) suspect(since);
    } else if (connection.incarnation == incarnation_.load() && !ending_.load()) {
      idle_.push_back(std::move(connection.link));
    }
  }
  given_.notify_all();
  return std::move(connection.link);
}

// ---- what is owed ------------------------------------------------------------------------------

Patience NodeSession::cleanup_wait() const {
  Patience most = default_wait();
  const std::lock_guard lock(mutex_);
  if (silent_since_ != 0) most.deadline = std::min(most.deadline, silent_since_ + options_.locate);
  return most;
}

void NodeSession::send_release(uint64_t lease, uint64_t incarnation) {
  if (incarnation != incarnation_.load()) return;  // The lease has ended with its node.
  if (rails() != nullptr) {  // A release without a reply might be lost on a rail that fails.
    owe_release(lease, incarnation);
    return wake_keeper();
  }
  if (!silent()) {
    // A view may end in any Python thread at any time, so this must not wait long.
    Exchange exchange(*this, {monotonic_now() + std::min(options_.timeout, timing.goodbye)});
    if (exchange.incarnation() == incarnation && exchange.send(wire::Release{lease, true})) return;
  }
  owe_release(lease, incarnation);
}

void NodeSession::owe_release(uint64_t lease, uint64_t incarnation) {
  const std::lock_guard lock(mutex_);
  debts_.push_back({{}, lease, incarnation});
}

void NodeSession::owe_abort(const Id& attempt, uint64_t incarnation) {
  {
    const std::lock_guard lock(mutex_);
    debts_.push_back({attempt, 0, incarnation});
  }
  wake_keeper();
}

// Writes the owed releases into the socket without waiting; a frozen node reads them later.
// Otherwise it would keep the views of a closed store as long as the process lives.
void NodeSession::send_releases(Link& control) const {
  for (const Debt& debt : std::span(debts_).first(std::min(debts_.size(), kLastReleasesMax))) {
    if (debt.lease == 0 || debt.incarnation != incarnation_.load()) continue;
    if (control.say(wire::Release{debt.lease, true}, {0, nullptr, nullptr}) != Io::kDone) return;
  }
}

// Returns false if some debts are left. REQUIRES: one thread at a time.
bool NodeSession::pay_debts(const Patience& wait) {
  std::unique_lock lock(mutex_);
  while (!debts_.empty()) {
    const auto last = std::ssize(debts_) - 1;  // Other threads only append.
    const Debt debt = debts_.back();
    lock.unlock();
    Io io = Io::kDone;
    if (debt.incarnation == incarnation_.load()) {
      wire::Released released;
      wire::PutDone done;
      wire::Commit abort;
      abort.attempt = debt.attempt;
      io = debt.lease != 0 ? ask(wire::Release{debt.lease, false}, &released, wait, true)
                           : ask(abort, &done, wait, true);
    }
    if (io != Io::kDone) return false;
    lock.lock();
    debts_.erase(debts_.begin() + last);
  }
  return true;
}

// ---- the keeper's round ------------------------------------------------------------------------

Keeper::State NodeSession::upkeep() {
  if (ending_.load()) return Keeper::State::kIdle;
  unmap_retired();
  probe_rails();
  Io failed = Io::kDone;
  const bool answers = probe() || fail_over();
  const bool connected = answers && ensure_session(keeper_wait(), &failed);
  if (!answers) return Keeper::State::kSilent;
  if (connected) leave_failed_rails();
  if (connected) tend_window();
  if (connected && pay_debts(default_wait()) && populate() && !silent())
    return Keeper::State::kIdle;
  return silent() ? Keeper::State::kSilent : Keeper::State::kPending;
}

// Unmapping gigabytes takes a second, which no caller should wait for. But it is urgent: if the
// kernel has killed the node for memory, it gains none until every client has unmapped the pool.
void NodeSession::unmap_retired() {
  std::vector<std::shared_ptr<Mapping>> unused;
  std::unique_lock lock(mutex_);
  if (mapping_ != nullptr && mapping_->node_ended()) retire_mapping();
  const auto used = [](const auto& mapping) { return mapping.use_count() > 1; };
  while (std::ranges::any_of(retired_, used) && monotonic_now() < retired_at_ + timing.unmap_wait)
    given_.wait_for(lock, std::chrono::milliseconds(1));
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
  uint64_t backed = 0;  // The node backs its memory from the front.
  for (const wire::Count& count : usage.counts) {
    if (count.name == "capacity_bytes") backed = std::min(count.value, mapped->bytes());
  }
  return incarnation == incarnation_.load() && mapped->populate(backed, ending_);
}

}  // namespace kvstore
