// A node's membership in a cluster: a reporter for each master, and the orders of the one that leads.
// Threads: one of its own, which follows the addresses that the masters' names have.
#pragma once

#include <array>
#include <condition_variable>
#include <memory>
#include <mutex>
#include <thread>
#include <vector>

#include "member/orders.h"
#include "member/reporter.h"

namespace kvstore {

class Membership {
 public:
  // `copy_rate` is in bytes a second; zero has no bound.
  Membership(std::vector<Address> masters, Reporter::Options options, uint64_t copy_rate,
             double hot_fraction);
  ~Membership();
  Membership(const Membership&) = delete;
  Membership& operator=(const Membership&) = delete;

  wire::DrainProgress drain(Nanos deadline) { return orders_.drain(deadline); }

 private:
  void run();
  void report_to(std::vector<Address> masters);

  const std::vector<Address> masters_;
  const Reporter::Options options_;
  Orders orders_;
  std::array<std::unique_ptr<Reporter>, kMastersMax> reporters_;  // the thread's, while it runs
  bool warned_too_many_ = false;
  std::atomic<bool> ending_{false};
  std::mutex mutex_;
  std::condition_variable ended_;
  std::thread thread_;
};

}  // namespace kvstore
