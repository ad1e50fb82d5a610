// Membership runs a node's cluster state machines (agent.h) with real threads, sockets and time. It
// owns one thread per master, one for pulling blocks, one for slow background work, and one that
// periodically resolves the masters' host names.
#pragma once

#include <array>
#include <condition_variable>
#include <thread>

#include "member/puller.h"
#include "member/reporter.h"

namespace kvstore {

class Membership {
 public:
  struct Options {
    std::vector<Address> masters;
    Token token;
    std::vector<Address> listen;  // The node's server is bound to these addresses.
    // The node gives this address to the masters. If it is empty, one of the listen addresses is
    // used.
    std::string advertise;
    // The node uses these RDMA NICs to copy blocks from other nodes. It shares them with its
    // server.
    Fabrics nics{};
  };
  Membership(Options options, AgentOptions agent);
  // Reports to the masters that the node is stopping. REQUIRES: the node's server has stopped.
  ~Membership();
  Membership(const Membership&) = delete;
  Membership& operator=(const Membership&) = delete;

  const char* why_unready() { return agent_.why_unready(); }
  std::vector<size_t> outdated_disks() const { return agent_.restoration.outdated_disks(); }
  // Drains the node: its DRAM blocks are copied to other nodes, unless they already have enough
  // replicas there. Waits until the drain ends or `deadline` passes. If the drain `is_final`
  // and finishes, the masters forget the node when it stops.
  wire::DrainProgress drain(Nanos deadline, bool is_final = false);

 private:
  class MasterLink;
  void resolve_masters_loop();
  void report_to(std::vector<Address> masters);
  void pull();
  void do_chores();
  void wake();
  // Sleeps until the deadline or shutdown. If `wakes_seen` is not null, wake() also ends the sleep.
  void sleep(Nanos until, uint64_t* wakes_seen);
  void stop_threads();

  const Options options_;
  Agent agent_;
  std::atomic<bool> ending_{false};
  // links_ needs no lock. Between startup and shutdown, only the resolve_masters_loop() thread uses
  // it.
  std::array<std::unique_ptr<MasterLink>, kMastersMax> links_;
  bool warned_too_many_ = false;
  std::mutex mutex_;
  uint64_t wakes_ = 0;  // mutex_ guards this field.
  std::condition_variable woken_;
  std::vector<std::thread> threads_;
};

}  // namespace kvstore
