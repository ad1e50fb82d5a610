// Serves other processes: listens, deals connections to its loops, and ends sessions whose process
// is dead. What is served is a Service (service.h); a node's is in requests.h.
//
// Threads: any. Its own: the loops, each with an epoll and the connections dealt to it, and some for
//   requests that take long.
// Owns: listeners, loops, sessions.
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
  unsigned io;    // the loops
  unsigned slow;  // for requests that take long: above all, those that read from an SSD
};
ServerThreads default_threads(unsigned cpus, size_t disks);

struct ServerOptions {
  std::vector<Address> listen;
  // A node's addresses for its clients. Empty: those of `listen` that name a NIC. A master has none.
  std::optional<std::vector<Address>> advertise;
  std::vector<std::string> nics;  // that clients read over by RDMA
  Token token;
  std::shared_ptr<Revocations> revocations = std::make_shared<Revocations>();
  unsigned io_threads = 0;  // 0: by the CPUs that the process may use
  size_t disks = 0;         // of the node's SSD tier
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
  // Null with a reason.
  static std::unique_ptr<Server> start(OpenService open, const ServerOptions& options,
                                       std::string* error);
  ~Server();
  Server(const Server&) = delete;
  Server& operator=(const Server&) = delete;

  const std::vector<Address>& addresses() const { return bound_; }
  const std::deque<PathCounters>& paths() const { return parts_.paths; }  // several, or none
  const std::deque<PathCounters>& nics() const { return parts_.nics; }
  uint64_t epoch() const { return parts_.epoch; }
  std::vector<std::pair<std::string, uint64_t>> counts() const;
  const Latencies& latencies() const { return parts_.counters.latencies; }
  // What an operator should hear of; the descriptor is readable while there is something.
  std::vector<ServerEvent> take_events();
  int event_fd() const { return events_ready_.fd(); }
  void log_event(const std::string& level, const std::string& event,
                 std::vector<std::pair<std::string, std::string>> fields);
  void look_again();  // requests that wait may have their answer now
  // No new connections or requests; what is under way ends. True: all of it did in time.
  bool stop(Nanos deadline);

 private:
  struct SlowWork {
    uint64_t connection;
    std::function<std::optional<Reply>()> work;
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
  // Guarded by mutex_.
  std::deque<ServerEvent> events_;
  uint64_t events_dropped_ = 0;
  std::deque<SlowWork> slow_work_;
  bool stopping_slow_ = false;
  bool stopped_ = false;
  std::condition_variable slow_;
  std::vector<std::thread> slow_threads_;
};

}  // namespace kvstore
