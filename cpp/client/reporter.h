// Tells a master what a node holds, for as long as the node lives, and hands the master's orders
// to the puller.
//
// Life: join → everything → what has changed, round after round; a master that is away is tried
//   again, and then told everything anew.
// Threads: one of its own, and another while it lists the blocks for a survey.
#pragma once

#include <atomic>
#include <functional>
#include <future>
#include <memory>
#include <string>
#include <thread>
#include <utility>
#include <vector>

#include "client/link.h"
#include "client/puller.h"
#include "client/route.h"
#include "node/node.h"
#include "node/survey.h"
#include "wire/wire_cluster.h"

namespace kvstore {

class Reporter {
 public:
  struct Options {
    Address master;
    Token token;
    uint64_t epoch = 0;
    std::vector<Address> listen;  // as bound
    std::string advertise;        // If it is empty, one of `listen` is chosen at each join.
    uint64_t copy_rate = 0;       // in bytes a second; zero has no bound
    double hot_fraction = 0;
  };
  // What an operator should hear of.
  using Tell = std::function<void(const std::string& level, const std::string& event,
                                  std::vector<std::pair<std::string, std::string>> fields)>;
  // `reported` is called after each round that somebody waits for.
  Reporter(std::shared_ptr<Node> node, Options options, Tell tell, std::function<void()> reported);
  ~Reporter();
  Reporter(const Reporter&) = delete;
  Reporter& operator=(const Reporter&) = delete;

  // Moves what only this node has in memory to other nodes, for as long as the master answers.
  wire::DrainProgress drain(Nanos deadline);

 private:
  void run();
  std::unique_ptr<Link> join(uint32_t* number, std::string* error);
  // One round, or nothing if there is nothing to tell. False, with why: it is over.
  bool report(Link& link, uint32_t number, std::string* error);
  wire::CopyNews copy_news();
  void take_plan(wire::CopyPlan plan, uint32_t drain);
  void lose_master();
  void count();
  void leave(Link& link, uint32_t number);
  Patience patience(Nanos most) const { return {monotonic_now() + most, &ending_}; }

  const std::shared_ptr<Node> node_;
  const Options options_;
  const Tell tell_;
  const std::function<void()> reported_;
  std::atomic<bool> ending_{false};
  uint64_t namespaces_told_ = 0;  // of the table's changes
  uint64_t news_seen_ = 0;        // of the master's
  wire::NodeCounts counts_;
  Nanos counted_ = 0;
  std::atomic<Nanos> answered_{0};  // when the master last did
  Advertised advertised_;
  wire::CopyPlan plan_;  // the last one, without its orders
  uint32_t drain_told_ = 0;
  Survey survey_;
  std::future<Survey> next_survey_;
  Nanos warned_at_ = 0;  // of a failed copy; the puller's thread has it
  Puller puller_;
  std::thread thread_;
};

}  // namespace kvstore
