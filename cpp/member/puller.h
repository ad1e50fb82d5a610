// Carries out a master's orders: it pulls blocks from other nodes into this one.
//
//   ask the source → take slots → receive straight into them → check → commit → pause for the rate
//
// Threads: any; the work runs on one of its own.
// Owns: its connections to sources, which end soon after the last order.
#pragma once

#include <atomic>
#include <condition_variable>
#include <deque>
#include <map>
#include <memory>
#include <mutex>
#include <optional>
#include <string>
#include <thread>
#include <vector>

#include "client/window.h"
#include "node/node.h"
#include "wire/wire_copies.h"

namespace kvstore {

class Puller {
 public:
  struct Options {
    Token token;
    double hot_fraction = 0;  // of the pool that hot copies may take
    Fabrics nics{};           // With these it reads by RDMA from sources that offer it.
  };
  // `warn` is called with the reason why a source could not be pulled from.
  using Warn = std::function<void(const std::string& source, const std::string& why)>;
  Puller(std::shared_ptr<Node> node, Options options, Warn warn);
  ~Puller();
  Puller(const Puller&) = delete;
  Puller& operator=(const Puller&) = delete;

  void add(std::vector<wire::Order> orders);
  void forget();  // The master that gave the orders is gone.
  // The blocks of these orders are in the table by now, so the next report has them.
  std::vector<wire::OrderDone> take_done();
  uint64_t hot_room_bytes() const;

 private:
  struct Work {
    wire::Order order;  // Its keys are those that are left.
    wire::OrderDone done;
    size_t failovers = 0;  // since its last progress
  };
  struct Source {
    std::unique_ptr<Link> link;
    std::shared_ptr<Window> window;  // It is null without RDMA.
  };
  void run();
  void finish(const Work& work);  // REQUIRES: mutex_ held.
  // Pulls the next keys of an order. Returns the pause that follows, or nothing if the source failed.
  std::optional<Nanos> step(Work& work);
  Source* source_of(const wire::Order& order, std::string* error);
  bool receive(Source& source, std::optional<size_t> rail, const wire::Pulled& pulled,
               Nanos asked_at, Work& work);
  std::optional<Pool::Taken> take_slot(const wire::CopiedBlock& block, Nanos asked_at, Work& work);

  const std::shared_ptr<Node> node_;
  const Options options_;
  const Warn warn_;
  std::atomic<bool> ending_{false};
  std::map<uint64_t, Source> sources_;  // by epoch; the thread's own
  size_t turn_ = random_id().low >> 1;  // the path that new links take; the thread's own
  std::mutex mutex_;
  // Guarded by mutex_.
  std::deque<Work> queue_;
  std::vector<wire::OrderDone> done_;
  uint64_t generation_ = 0;  // It grows with each forget().
  std::condition_variable changed_;
  std::thread thread_;
};

}  // namespace kvstore
