// A node's part in the plan for copies: it answers the leading master's surveys, and hands its orders
// to the puller. A master whose term is over, as any other has told, has no say.
//
// Threads: any; each master, named by its place below kMastersMax, has a reporter. One more thread
//   lists the blocks for a survey.
#pragma once

#include <array>
#include <atomic>
#include <functional>
#include <future>
#include <memory>
#include <mutex>
#include <optional>
#include <string>
#include <utility>
#include <vector>

#include "client/puller.h"
#include "node/node.h"
#include "node/survey.h"
#include "wire/wire_cluster.h"

namespace kvstore {

// What an operator should hear of.
using Tell = std::function<void(const std::string& level, const std::string& event,
                                std::vector<std::pair<std::string, std::string>> fields)>;
inline constexpr Nanos kTellAgain = 60'000 * kMillisecond;  // of the same

class Orders {
 public:
  Orders(std::shared_ptr<Node> node, Puller::Options options, Tell tell);

  bool meet(size_t master, uint64_t epoch);  // False: it is reached by another address already.
  void lose(size_t master);

  wire::CopyNews news(size_t master);  // Only the leader hears more than whether the node drains.
  void take(size_t master, const Address& address, wire::Reported reported, uint32_t drain);
  void take_nothing(size_t master);    // It speaks wire 1.
  bool busy(size_t master) const;      // The leader wants to hear often.
  bool offering(size_t master) const;  // It wants to hear at once.

  // Moves what only this node has in memory to other nodes, for as long as a leader answers
  // or may yet be elected.
  wire::DrainProgress drain(Nanos deadline);

 private:
  // REQUIRES (both): mutex_ held.
  void follow(std::optional<size_t> leader, uint64_t term);
  void without(size_t master);

  const std::shared_ptr<Node> node_;
  const Tell tell_;
  std::atomic<Nanos> answered_{0};  // when the leader last did
  mutable std::mutex mutex_;
  // Guarded by mutex_.
  std::array<uint64_t, kMastersMax> epochs_{};
  std::array<uint64_t, kMastersMax> terms_{};  // the last that each master knew of
  std::optional<size_t> leader_;
  uint64_t term_ = 0;
  uint64_t refused_term_ = 0;
  wire::CopyPlan plan_;  // the last one, without its orders
  Survey survey_;
  std::future<Survey> next_survey_;
  bool next_survey_void_ = false;  // An earlier leader wanted it.

  Nanos warned_at_ = 0;  // of a failed copy; the puller's thread has it
  Puller puller_;
};

}  // namespace kvstore
