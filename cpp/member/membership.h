// The threads, sockets and clock around a node's step machines (agent.h).
// Threads: one for each master, one for pulls, one for chores, and one that follows the addresses
//   that the masters' names have.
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
    std::vector<Address> listen;  // as bound
    std::string advertise;        // If it is empty, one of `listen` is chosen at each join.
    Fabrics nics{};               // of the node's server
  };
  Membership(Options options, AgentOptions agent);
  ~Membership();  // It tells the masters that the node stops. REQUIRES: its server has stopped.
  Membership(const Membership&) = delete;
  Membership& operator=(const Membership&) = delete;

  const char* why_unready() { return agent_.why_unready(); }
  std::vector<size_t> outdated_disks() const { return agent_.restoration.outdated_disks(); }
  // Moves what only this node has in memory to other nodes.
  wire::DrainProgress drain(Nanos deadline);

 private:
  class MasterLink;
  void follow_names();
  void report_to(std::vector<Address> masters);
  void pull();
  void do_chores();
  void wake();
  void sleep(Nanos until, uint64_t* wakes_seen);  // or until wake(), if that is given
  void stop_threads();

  const Options options_;
  Agent agent_;
  std::atomic<bool> ending_{false};
  std::array<std::unique_ptr<MasterLink>, kMastersMax> links_;  // of the names' thread
  bool warned_too_many_ = false;
  std::mutex mutex_;
  uint64_t wakes_ = 0;  // guarded by mutex_
  std::condition_variable woken_;
  std::vector<std::thread> threads_;
};

}  // namespace kvstore
