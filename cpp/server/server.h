// Server is the network front end of a node or master. It accepts connections, distributes them
// over its event loops, and ends the sessions of dead processes. A Service (service.h) handles the
// requests; the node's is in requests.h.
//
// All methods are thread-safe. A Server owns its listeners, its sessions, one thread per event
// loop, and a pool of worker threads for slow requests.
#pragma once

#include <condition_variable>
#include <deque>
#include <functional>
#include <memory>
#include <mutex>
#include <string>
#include <thread>
#include <utility>
#include <vector>

#include "server/connection.h"
#include "server/loop.h"
#include "server/peers.h"
#include "values/timing.h"
#include "wire/sockets.h"

namespace kvstore {

struct ServerThreads {
  unsigned io;    // Each I/O thread runs one event loop.
  unsigned slow;  // Worker threads run slow requests, mainly those that read from an SSD.
};
ServerThreads default_threads(unsigned cpus, size_t disks);

struct ServerOptions {
  std::vector<Address> listen;
  // `advertise` lists the addresses that a node gives to its clients. An empty list means all TCP
  // addresses in `listen`, except loopback and wildcard ones. On a master, it is nullopt.
  std::optional<std::vector<Address>> advertise;
  std::vector<std::string> nics;  // `nics` names the NICs that serve RDMA reads.
  Token token;
  std::shared_ptr<Revocations> revocations = std::make_shared<Revocations>();
  unsigned io_threads = 0;  // If zero, the thread count is derived from the available CPUs.
  size_t disks = 0;         // `disks` is the number of SSDs. More SSDs get more worker threads.
  uint32_t connections_max = 4096;
  uint32_t connections_of_a_peer = 64;
  Nanos hello = timing.server.hello;
  Nanos stall = timing.server.stalled_peer;
};

struct ServerEvent {
  std::string level;
  std::string event;
  std::vector<std::pair<std::string, std::string>> fields;
};

class Server {
 public:
  // Starts a server. On failure, returns null and sets `error`.
  static std::unique_ptr<Server> start(OpenService open, const ServerOptions& options,
                                       std::string* error);
  ~Server();
  Server(const Server&) = delete;
  Server& operator=(const Server&) = delete;

  const std::vector<Address>& addresses() const { return bound_; }
  // Returns traffic counters for each address that the node advertises to its clients. The list is
  // empty if there are fewer than two addresses.
  const std::deque<PathCounters>& paths() const { return parts_.paths; }
  const std::deque<PathCounters>& nics() const { return parts_.nics; }
  uint64_t epoch() const { return parts_.epoch; }
  std::vector<std::pair<std::string, uint64_t>> counts() const;
  const Latencies& latencies() const { return parts_.counters.latencies; }
  // Removes and returns the queued log events. event_fd() is readable while there are any.
  std::vector<ServerEvent> take_events();
  int event_fd() const { return events_ready_.fd(); }
  void log_event(const std::string& level, const std::string& event,
                 std::vector<std::pair<std::string, std::string>> fields);
  void look_again();  // Wakes the event loops to retry the requests that are waiting.
  // Shuts the server down gracefully. Returns true if all running requests finished before the
  // deadline.
  bool stop(Nanos deadline);

 private:
  struct SlowWork {
    uint64_t connection;
    Again work;
  };

  Server(OpenService open, const ServerOptions& options);
  bool listen(std::string* error);
  void choose_paths();
  void start_threads();
  void admit(Descriptor socket);
  Loop& loop_of(uint64_t connection);
  void run_slow_work();

  const ServerOptions options_;
  Peers peers_;
  ServerParts parts_;
  std::vector<Address> bound_;
  std::vector<Descriptor> listeners_;
  std::vector<std::unique_ptr<Loop>> loops_;
  std::atomic<uint64_t> next_connection_{0};
  std::atomic<uint32_t> num_connections_{0};

  Event events_ready_;
  mutable std::mutex mutex_;
  // mutex_ guards the fields below.
  std::deque<ServerEvent> events_;
  uint64_t events_dropped_ = 0;
  std::deque<SlowWork> slow_work_;
  bool stopping_slow_ = false;
  bool stopped_ = false;
  std::condition_variable slow_;
  std::vector<std::thread> slow_threads_;
};

}  // namespace kvstore
