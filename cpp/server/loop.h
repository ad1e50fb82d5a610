// A Loop is one I/O thread of a server. It owns an epoll instance and the connections assigned to
// it, which only that thread touches. Any thread may call the public methods.
#pragma once

#include <condition_variable>
#include <functional>
#include <memory>
#include <mutex>
#include <thread>
#include <unordered_map>
#include <unordered_set>
#include <vector>

#include "server/connection.h"
#include "wire/sockets.h"

namespace kvstore {

class Loop {
 public:
  // The loop calls `accepted` with each new socket, and `closed` when one of its connections ends.
  Loop(ServerParts& parts, std::function<void(Descriptor)> accepted, std::function<void()> closed);
  ~Loop();
  Loop(const Loop&) = delete;
  Loop& operator=(const Loop&) = delete;

  void start();
  void listen(std::vector<Descriptor> listeners);  // REQUIRES: start() has not been called yet.
  void add(uint64_t id, Descriptor socket);
  void answer(uint64_t id, Reply reply);
  void park(uint64_t id, Again again);
  // Watches a local client's process, and ends the client's session when the process dies.
  void watch(std::shared_ptr<Peer> peer);
  // Wakes the loop to retry waiting requests, such as a put that waits for free space.
  void look_again() {
    if (any_parked_.load()) wake_.signal();
  }
  // Closes the connections that a client has abandoned in a failover, or whose session has ended.
  void sweep();
  // Stops accepting connections, and closes each open one after its current request.
  void stop();
  // Returns true once all connections have closed after stop(), or false at the deadline.
  bool wait(Nanos deadline);
  void join();  // Stops the thread, and closes the remaining connections.

 private:
  void post(std::function<void()> work);
  void run();
  void on_event(uint64_t id, uint32_t events);
  void take_posted();
  void accept_all(Descriptor& listener);
  void tick(Nanos now);
  void advance_unfinished();
  void keep_or_close(uint64_t id, bool alive);
  template <class Step>
  void advance(uint64_t id, Step&& step);
  int pause() const;

  ServerParts& parts_;
  const std::function<void(Descriptor)> accepted_;
  const std::function<void()> closed_;
  Descriptor epoll_;
  Event wake_;
  // This file descriptor is held in reserve. It lets the loop turn new clients away even when the
  // process has run out of descriptors.
  std::unique_ptr<Event> spare_;
  std::vector<Descriptor> listeners_;
  struct Served {
    std::unique_ptr<Connection> connection;
    Connection::Wants wants = Connection::Wants::kInput;
  };
  std::unordered_map<uint64_t, Served> connections_;
  std::unordered_set<uint64_t> parked_;
  std::atomic<bool> any_parked_{false};
  // unfinished_ lists the connections that yielded with work left. They run again after the others.
  std::unordered_set<uint64_t> unfinished_;
  std::unordered_map<uint64_t, std::shared_ptr<Peer>> watched_;
  uint64_t next_watch_ = 0;
  Nanos next_deadline_check_ =
      0;  // The deadlines of all connections are next checked at this time.
  // When file descriptors run out, the loop stops accepting connections until this time. The value
  // is normally zero.
  Nanos accept_again_ = 0;
  bool spinning_ = false;  // The loop busy-polls if its last wait was short.
  bool stopping_seen_ = false;
  bool ending_ = false;

  mutable std::mutex mutex_;
  // mutex_ guards the fields below.
  std::vector<std::function<void()>> posted_;
  bool emptied_by_stop_ = false;
  std::condition_variable emptied_;
  std::thread thread_;
};

}  // namespace kvstore
