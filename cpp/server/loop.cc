#include "server/loop.h"

#include <pthread.h>
#include <sys/epoll.h>
#include <unistd.h>

#include <algorithm>
#include <cerrno>
#include <csignal>
#include <new>
#include <system_error>
#include "values/timing.h"

namespace kvstore {
namespace {

constexpr int kEventsAtOnce = 64;
// kSpin is how long an active event loop busy-polls before it sleeps. Hosts with one or two CPUs
// never busy-poll.
constexpr Nanos kSpin = kMillisecond / 20;
// A request that has to wait is retried at this interval, in milliseconds.
constexpr int kRetryIntervalMs = 1;
// Epoll id 0 is the wake-up event, and the listeners' ids start at 1.
constexpr uint64_t kWakeId = 0;
// This is the first epoll id for watching client processes. The ids of connections start higher, at
// 1 << 32.
constexpr uint64_t kFirstWatch = uint64_t{1} << 31;

uint32_t interest(Connection::Wants wants) {
  if (wants == Connection::Wants::kNeither) return EPOLLRDHUP;
  return (wants == Connection::Wants::kOutput ? EPOLLOUT : EPOLLIN) | EPOLLRDHUP;
}

bool control(int epoll, int operation, int fd, uint64_t id, uint32_t events) {
  epoll_event event{};
  event.events = events;
  event.data.u64 = id;
  return epoll_ctl(epoll, operation, fd, &event) == 0;
}

// Returns true if the epoll events show that the peer has closed the connection, or that it failed.
bool hung_up(uint32_t events) { return (events & (EPOLLRDHUP | EPOLLHUP | EPOLLERR)) != 0; }

}  // namespace

Loop::Loop(ServerParts& parts, std::function<void(Descriptor)> accepted,
           std::function<void()> closed)
    : parts_(parts),
      accepted_(std::move(accepted)),
      closed_(std::move(closed)),
      epoll_(epoll_create1(EPOLL_CLOEXEC)),
      spare_(std::make_unique<Event>()) {
  if (!epoll_ || !control(epoll_.fd(), EPOLL_CTL_ADD, wake_.fd(), kWakeId, EPOLLIN))
    throw std::system_error(errno, std::generic_category(), "no descriptor for an I/O thread");
}

Loop::~Loop() { join(); }

void Loop::listen(std::vector<Descriptor> listeners) {
  listeners_ = std::move(listeners);
  for (size_t i = 0; i < listeners_.size(); ++i)
    control(epoll_.fd(), EPOLL_CTL_ADD, listeners_[i].fd(), i + 1, EPOLLIN);
}

void Loop::start() {
  // The new thread blocks all signals, which leaves them to the application's threads.
  sigset_t all, before;
  sigfillset(&all);
  pthread_sigmask(SIG_SETMASK, &all, &before);
  thread_ = std::thread([this] { run(); });
  pthread_sigmask(SIG_SETMASK, &before, nullptr);
}

// ---- from other threads ------------------------------------------------------------------------

void Loop::post(std::function<void()> work) {
  {
    const std::lock_guard lock(mutex_);
    posted_.push_back(std::move(work));
  }
  wake_.signal();
}

void Loop::add(uint64_t id, Descriptor socket) {
  post([this, id, holder = std::make_shared<Descriptor>(std::move(socket))] {
    const Nanos now = monotonic_now();
    auto connection = std::make_unique<Connection>(id, std::move(*holder), parts_, now);
    if (stopping_seen_ || !control(epoll_.fd(), EPOLL_CTL_ADD, connection->fd(), id,
                                   interest(Connection::Wants::kInput))) {
      closed_();
      return;
    }
    connections_.emplace(id, Served{std::move(connection)});
  });
}

void Loop::answer(uint64_t id, Reply reply) {
  post([this, id, holder = std::make_shared<Reply>(std::move(reply))] {
    bool there = false;
    advance(id, [&](Connection& connection) {
      there = true;
      return connection.answer(std::move(*holder), monotonic_now());
    });
    if (there) return;
    // The connection closed while a worker thread was preparing this reply. Nobody will receive the
    // reply, so release its leases here.
    if (holder->sent) holder->sent();
    if (holder->unheard) holder->unheard();
  });
}

void Loop::park(uint64_t id, Again again) {
  post([this, id, again = std::move(again)]() mutable {
    advance(id, [&](Connection& connection) {
      return connection.park(std::move(again), monotonic_now());
    });
  });
}

void Loop::watch(std::shared_ptr<Peer> peer) {
  post([this, peer = std::move(peer)] {
    const uint64_t id = kFirstWatch + next_watch_++ % kFirstWatch;
    if (peer->over.load()) return;
    if (control(epoll_.fd(), EPOLL_CTL_ADD, peer->process.pidfd.fd(), id, EPOLLIN))
      watched_.emplace(id, peer);
  });
}

void Loop::sweep() {
  post([this] {
    std::vector<uint64_t> over;
    for (const auto& [id, served] : connections_) {
      if (served.connection->over()) over.push_back(id);
    }
    for (const uint64_t id : over) keep_or_close(id, false);
    std::erase_if(watched_, [&](const auto& watched) {
      if (!watched.second->over.load()) return false;
      control(epoll_.fd(), EPOLL_CTL_DEL, watched.second->process.pidfd.fd(), watched.first, 0);
      return true;
    });
  });
}

void Loop::stop() {
  post([this] {
    stopping_seen_ = true;
    listeners_.clear();
    const Nanos now = monotonic_now();
    std::vector<uint64_t> ids;
    ids.reserve(connections_.size());
    for (const auto& [id, served] : connections_) ids.push_back(id);
    for (const uint64_t id : ids) {
      advance(id, [&](Connection& connection) {
        const bool under_way = !connection.idle();
        connection.stop_after_reply(now);
        return under_way && connection.advance(now);
      });
    }
  });
}

bool Loop::wait(Nanos deadline) {
  std::unique_lock lock(mutex_);
  return emptied_.wait_until(lock, to_time_point(deadline), [this] { return emptied_by_stop_; });
}

void Loop::join() {
  if (!thread_.joinable()) return;
  post([this] { ending_ = true; });
  thread_.join();
}

// ---- on the loop's thread -----------------------------------------------------------------------

void Loop::run() {
  epoll_event events[kEventsAtOnce];
  const bool may_spin = std::thread::hardware_concurrency() > 2;
  while (!ending_) {
    int count = 0;
    const Nanos began = monotonic_now();
    // Busy-poll only if the previous wait was shorter than kSpin, so that an idle loop sleeps.
    for (Nanos then = began; may_spin && spinning_ && count == 0 && then - began < kSpin;
         then = monotonic_now())
      count = epoll_wait(epoll_.fd(), events, kEventsAtOnce, 0);
    if (count == 0) count = epoll_wait(epoll_.fd(), events, kEventsAtOnce, pause());
    const Nanos now = monotonic_now();
    spinning_ = count > 0 && now - began < kSpin;
    for (int i = 0; i < count; ++i) on_event(events[i].data.u64, events[i].events);
    advance_unfinished();
    if (!parked_.empty() || now >= next_deadline_check_) tick(now);
    if (stopping_seen_ && connections_.empty()) {
      const std::lock_guard lock(mutex_);
      emptied_by_stop_ = true;
      emptied_.notify_all();
    }
  }
  for (size_t left = connections_.size(); left > 0; --left) closed_();
  connections_.clear();
}

// Gives one more turn to each connection that yielded with work left.
void Loop::advance_unfinished() {
  std::unordered_set<uint64_t> ids;
  ids.swap(unfinished_);
  for (const uint64_t id : ids) {
    advance(id, [](Connection& connection) {
      return !connection.unfinished() || connection.advance(monotonic_now());
    });
  }
}

int Loop::pause() const {
  if (!unfinished_.empty()) return 0;
  if (!parked_.empty()) return kRetryIntervalMs;
  if (connections_.empty() && accept_again_ == 0) return -1;
  return static_cast<int>(
      std::max<Nanos>(1, (next_deadline_check_ - monotonic_now()) / kMillisecond + 1));
}

void Loop::on_event(uint64_t id, uint32_t events) {
  if (id == kWakeId) {
    take_posted();
  } else if (id <= listeners_.size()) {
    accept_all(listeners_[id - 1]);
  } else if (const auto watched = watched_.find(id); watched != watched_.end()) {
    const std::shared_ptr<Peer> peer = watched->second;
    control(epoll_.fd(), EPOLL_CTL_DEL, peer->process.pidfd.fd(), id, 0);
    watched_.erase(watched);
    parts_.peers.died(*peer);
    LogFields fields = peer->named();
    fields.emplace_back("why", "its process died");
    parts_.log_event("info", "session ended", std::move(fields));
    parts_.sweep();
  } else {
    advance(id, [&](Connection& connection) {
      const bool waiting = connection.wants() == Connection::Wants::kNeither;
      return !(waiting && hung_up(events)) && connection.advance(monotonic_now());
    });
  }
}

void Loop::take_posted() {
  wake_.quiet();
  std::vector<std::function<void()>> posted;
  {
    const std::lock_guard lock(mutex_);
    posted.swap(posted_);
  }
  for (const auto& work : posted) work();
}

void Loop::accept_all(Descriptor& listener) {
  bool exhausted = false;
  while (auto socket = accept_from(listener.fd(), &exhausted)) accepted_(std::move(*socket));
  if (!exhausted) return;
  // The process is out of file descriptors. Close the one kept in reserve, so that one connection
  // can be accepted and closed. That client then fails at once instead of hanging.
  spare_.reset();
  const bool refused = accept_from(listener.fd(), &exhausted).has_value();
  parts_.counters.refused.fetch_add(1);
  parts_.log_event("warning", "connection refused", {{"why", "no descriptors left (ulimit -n)"}});
  try {
    spare_ = std::make_unique<Event>();
  } catch (const std::system_error&) {
    // There is no file descriptor left to keep in reserve. New clients will have to wait in the
    // listen backlog.
    spare_ = nullptr;
  }
  if (refused) return;
  accept_again_ = monotonic_now() + timing.server.accept_pause;
  for (size_t i = 0; i < listeners_.size(); ++i)
    control(epoll_.fd(), EPOLL_CTL_MOD, listeners_[i].fd(), i + 1, 0);
}

void Loop::tick(Nanos now) {
  std::vector<uint64_t> ids(parked_.begin(), parked_.end());
  if (now >= next_deadline_check_) {
    next_deadline_check_ = now + timing.server.deadline_check;
    ids.clear();
    for (const auto& [id, served] : connections_) ids.push_back(id);
  }
  for (const uint64_t id : ids)
    advance(id, [&](Connection& connection) { return connection.tick(now); });
  if (accept_again_ == 0 || now < accept_again_) return;
  accept_again_ = 0;
  for (size_t i = 0; i < listeners_.size(); ++i)
    control(epoll_.fd(), EPOLL_CTL_MOD, listeners_[i].fd(), i + 1, EPOLLIN);
}

// Calls `step` on the connection with this id, if it still exists. Closes the connection if `step`
// returns false or runs out of memory.
template <class Step>
void Loop::advance(uint64_t id, Step&& step) {
  const auto at = connections_.find(id);
  if (at == connections_.end()) return;
  Connection& connection = *at->second.connection;
  bool alive = false;
  try {
    alive = step(connection);
  } catch (const std::bad_alloc&) {
    parts_.log_event("error", "out of memory", {{"descriptor", std::to_string(connection.fd())}});
  }
  keep_or_close(id, alive);
}

void Loop::keep_or_close(uint64_t id, bool alive) {
  const auto at = connections_.find(id);
  if (!alive) {
    parked_.erase(id);
    any_parked_.store(!parked_.empty());
    unfinished_.erase(id);
    const auto ended = std::move(at->second.connection);
    connections_.erase(at);
    closed_();
    return;
  }
  Served& served = at->second;
  if (served.connection->unfinished()) unfinished_.insert(id);
  if (served.connection->parked()) {
    parked_.insert(id);
  } else {
    parked_.erase(id);
  }
  any_parked_.store(!parked_.empty());
  const Connection::Wants wants = served.connection->wants();
  if (wants == served.wants) return;
  served.wants = wants;
  control(epoll_.fd(), EPOLL_CTL_MOD, served.connection->fd(), id, interest(wants));
}

}  // namespace kvstore
