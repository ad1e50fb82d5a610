// Tells a master what a node holds, for as long as the node lives.
//
// Life: join → everything → what has changed, round after round; a master that is away is tried
//   again, and then told everything anew.
// Threads: one of its own.
#pragma once

#include <atomic>
#include <functional>
#include <memory>
#include <string>
#include <thread>
#include <utility>
#include <vector>

#include "client/link.h"
#include "node/node.h"
#include "wire/wire_cluster.h"

namespace kvstore {

class Reporter {
 public:
  struct Options {
    Address master;
    std::string token;
    wire::ClusterNode self;  // epoch and address
  };
  // What an operator should hear of.
  using Tell = std::function<void(const std::string& level, const std::string& event,
                                  std::vector<std::pair<std::string, std::string>> fields)>;
  // `reported` is called after each round that somebody waits for.
  Reporter(std::shared_ptr<Node> node, Options options, Tell tell, std::function<void()> reported);
  ~Reporter();
  Reporter(const Reporter&) = delete;
  Reporter& operator=(const Reporter&) = delete;

 private:
  void run();
  std::unique_ptr<Link> join(uint32_t* number, std::string* error) const;
  // One round, or nothing if there is nothing to tell. False, with why: it is over.
  bool report(Link& link, uint32_t number, std::string* error);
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
  Nanos counted_ = 0;  // when; as often the master hears something at least
  std::thread thread_;
};

}  // namespace kvstore
