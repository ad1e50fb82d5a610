#include "server/server.h"

#include <unistd.h>

#include <algorithm>
#include <cerrno>
#include <system_error>

#include "memory/host_limits.h"
#include "wire/resolver.h"

namespace kvstore {
namespace {

constexpr size_t kEventsKept = 1000;
constexpr size_t kIoThreadsFew = 4, kIoThreadsMax = 64;
constexpr size_t kSlowThreadsMin = 16, kSlowThreadsMax = 256;
constexpr size_t kSlowThreadsPerDisk = 8;
// Connection ids are also used as epoll ids. Ids below kFirstConnection are reserved for the event
// loop's other descriptors.
constexpr uint64_t kFirstConnection = uint64_t{1} << 32;

}  // namespace

// Returns the default numbers of I/O threads and worker threads.
ServerThreads default_threads(unsigned cpus, size_t disks) {
  // Each I/O thread adds about 3 GB/s of TCP throughput. On a large host, use at most half of the
  // CPUs, because the inference engines need the rest.
  const size_t io =
      std::min<size_t>(cpus, std::clamp<size_t>(cpus / 2, kIoThreadsFew, kIoThreadsMax));
  // Each SSD needs several workers. It delivers 7 to 14 GB/s, while a worker reads about 3 GB/s and
  // uses half a CPU.
  const size_t slow = std::clamp(std::min(kSlowThreadsPerDisk * disks, size_t{2} * cpus),
                                 kSlowThreadsMin, kSlowThreadsMax);
  return {static_cast<unsigned>(io), static_cast<unsigned>(slow)};
}

std::unique_ptr<Server> Server::start(OpenService open, const ServerOptions& options,
                                      std::string* error) {
  try {
    std::unique_ptr<Server> server(new Server(std::move(open), options));
    if (!server->listen(error)) return nullptr;
    server->choose_paths();
    server->start_threads();
    return server;
  } catch (const std::system_error& failed) {
    *error = failed.what();
    return nullptr;
  }
}

Server::Server(OpenService open, const ServerOptions& options)
    : options_(options), peers_(std::move(open)), parts_(peers_) {
  parts_.credentials = {options.token, options.revocations};
  parts_.connections_of_a_peer = options.connections_of_a_peer;
  parts_.hello = options.hello;
  parts_.stall = options.stall;
  parts_.epoch = random_id().high;
  parts_.log_event = [this](const std::string& level, const std::string& event, auto fields) {
    log_event(level, event, std::move(fields));
  };
  parts_.run_slowly = [this](uint64_t connection, auto work) {
    {
      const std::lock_guard lock(mutex_);
      slow_work_.push_back({connection, std::move(work)});
    }
    slow_.notify_one();
  };
  parts_.watch = [this](const std::shared_ptr<Peer>& peer) { loops_.front()->watch(peer); };
  parts_.sweep = [this] {
    for (const auto& loop : loops_) loop->sweep();
  };
}

bool Server::listen(std::string* error) {
  for (const Address& address : options_.listen) {
    Address bound;
    std::string reason;
    Descriptor listener = listen_on(address, &bound, &reason);
    if (!listener) {
      *error = "cannot listen on " + address.text() + ": " + reason;
      return false;
    }
    if (bound.local() && parts_.socket_path.empty()) parts_.socket_path = bound.path;
    bound_.push_back(std::move(bound));
    listeners_.push_back(std::move(listener));
  }
  return true;
}

void Server::choose_paths() {
  for (const std::string& nic : options_.nics) parts_.nics.emplace_back(wire::nic_path(nic));
  if (!options_.advertise) return;
  std::vector<Address> paths = *options_.advertise;
  if (paths.empty()) {
    std::ranges::copy_if(bound_, std::back_inserter(paths), [](const Address& bound) {
      return !bound.local() && !is_loopback(bound.host) && !is_wildcard(bound.host);
    });
  }
  paths.resize(paths.size() < 2 ? 0 : std::min<size_t>(paths.size(), wire::kPathsMax));
  for (const Address& path : paths) parts_.paths.emplace_back(path.text());
}

void Server::start_threads() {
  const ServerThreads threads = default_threads(HostLimits().cpus(), options_.disks);
  const unsigned count = options_.io_threads > 0 ? options_.io_threads : threads.io;
  for (unsigned i = 0; i < count; ++i) {
    loops_.push_back(std::make_unique<Loop>(
        parts_, [this](Descriptor socket) { admit(std::move(socket)); },
        [this] { num_connections_.fetch_sub(1); }));
  }
  loops_.front()->listen(std::move(listeners_));
  for (unsigned i = 0; i < threads.slow; ++i)
    slow_threads_.emplace_back([this] { run_slow_work(); });
  for (const auto& loop : loops_) loop->start();
}

Server::~Server() { stop(0); }

bool Server::stop(Nanos deadline) {
  {
    const std::lock_guard lock(mutex_);
    if (stopped_) return true;
    stopped_ = true;
  }
  bool in_time = true;
  for (const auto& loop : loops_) loop->stop();
  for (const auto& loop : loops_) in_time = loop->wait(deadline) && in_time;
  {
    const std::lock_guard lock(mutex_);
    stopping_slow_ = true;
    slow_work_.clear();
  }
  slow_.notify_all();
  for (std::thread& thread : slow_threads_) thread.join();
  for (const auto& loop : loops_) loop->join();
  peers_.end_all();
  for (const Address& address : bound_) {
    if (address.local()) unlink(address.path.c_str());
  }
  return in_time;
}

// ---- connections -------------------------------------------------------------------------------

void Server::admit(Descriptor socket) {
  if (num_connections_.fetch_add(1) >= options_.connections_max) {
    num_connections_.fetch_sub(1);
    parts_.counters.refused.fetch_add(1);
    const std::string why = "this node has " + std::to_string(options_.connections_max) +
                            " connections, the most there may be (connections_max)";
    parts_.log_event("warning", "connection refused",
                     {{"peer", peer_name(socket.fd())}, {"why", why}});
    const Reply reply = refuse(wire::Why::kTooMany, why);
    wire::FrameHeader header;
    header.type = reply.type;
    header.body_bytes = static_cast<uint32_t>(reply.body.size());
    std::array<uint8_t, wire::kHeaderBytes> head;
    wire::encode(header, head);
    const iovec pieces[] = {{head.data(), head.size()},
                            {const_cast<uint8_t*>(reply.body.data()), reply.body.size()}};
    send_some(socket.fd(), pieces);  // Try once to tell the client why it is being disconnected.
    return;
  }
  parts_.counters.accepted.fetch_add(1);
  const uint64_t id = kFirstConnection + next_connection_.fetch_add(1);
  loop_of(id).add(id, std::move(socket));
}

Loop& Server::loop_of(uint64_t connection) { return *loops_[connection % loops_.size()]; }

void Server::run_slow_work() {
  std::unique_lock lock(mutex_);
  while (true) {
    slow_.wait(lock, [this] { return stopping_slow_ || !slow_work_.empty(); });
    if (stopping_slow_) return;
    SlowWork next = std::move(slow_work_.front());
    slow_work_.pop_front();
    lock.unlock();
    try {
      if (auto reply = next.work()) {
        loop_of(next.connection).answer(next.connection, std::move(*reply));
      } else {
        loop_of(next.connection).park(next.connection, std::move(next.work));
      }
    } catch (const std::bad_alloc&) {
      log_event("error", "out of memory", {{"connection", std::to_string(next.connection)}});
      loop_of(next.connection)
          .answer(next.connection,
                  refuse(wire::Why::kTooMany, "the node has no memory for this answer"));
    }
    lock.lock();
  }
}

// ---- log events and counters --------------------------------------------------------------------

void Server::log_event(const std::string& level, const std::string& event,
                       std::vector<std::pair<std::string, std::string>> fields) {
  {
    const std::lock_guard lock(mutex_);
    if (events_.size() >= kEventsKept) {
      ++events_dropped_;
      return;
    }
    events_.push_back({level, event, std::move(fields)});
  }
  events_ready_.signal();
}

void Server::look_again() {
  for (const auto& loop : loops_) loop->look_again();
}

std::vector<ServerEvent> Server::take_events() {
  events_ready_.quiet();
  const std::lock_guard lock(mutex_);
  std::vector<ServerEvent> events(events_.begin(), events_.end());
  events_.clear();
  if (events_dropped_ > 0) {
    events.push_back({"warning", "events dropped", {{"count", std::to_string(events_dropped_)}}});
    events_dropped_ = 0;
  }
  return events;
}

std::vector<std::pair<std::string, uint64_t>> Server::counts() const {
  const ServerCounters& counters = parts_.counters;
  return {{"connections", num_connections_.load()}, {"sessions", peers_.size()},
          {"accepted", counters.accepted.load()},   {"refused", counters.refused.load()},
          {"stalled", counters.stalled.load()},     {"requests", counters.requests.load()},
          {"bytes_in", counters.bytes_in.load()},   {"bytes_out", counters.bytes_out.load()}};
}

}  // namespace kvstore
