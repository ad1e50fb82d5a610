// A node's part in the plan for copies: it answers the leading master's surveys, and hands its orders
// to the puller. It ignores a master once any other has reported a later term.
//
// Threads: any; each master, named by its index below kMastersMax, has a reporter. One more thread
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

#include "member/puller.h"
#include "member/survey.h"
#include "node/node.h"
#include "wire/wire_cluster.h"

namespace kvstore {

// Writes an event to the node's log.
using LogEvent = std::function<void(const std::string& level, const std::string& event,
                                    std::vector<std::pair<std::string, std::string>> fields)>;

class Orders {
 public:
  Orders(std::shared_ptr<Node> node, Puller::Options options, LogEvent log);

  bool on_connect(size_t master, uint64_t epoch);  // False if another address reaches it already.
  void on_disconnect(size_t master);

  wire::CopyNews delta(size_t master);  // Other masters than the leader get only the drain.
  void on_reply(size_t master, const Address& address, wire::Reported reported, uint32_t drain);
  void on_wire1_reply(size_t master);  // Such a master gives no orders.
  bool follows(size_t master) const;   // It is the leader.
  bool busy(size_t master) const;      // The leader wants frequent reports.
  bool offering(size_t master) const;  // It wants the next offers at once.
  uint64_t short_blocks() const;       // of this node, as the leader has counted them

  // Moves what only this node has in memory to other nodes, for as long as a leader answers
  // or may yet be elected.
  wire::DrainProgress drain(Nanos deadline);

 private:
  // REQUIRES (both): mutex_ held.
  void follow(std::optional<size_t> leader, uint64_t term);
  void unfollow(size_t master);

  const std::shared_ptr<Node> node_;
  const LogEvent log_;
  std::atomic<Nanos> answered_{0};  // when the leader last replied
  mutable std::mutex mutex_;
  // Guarded by mutex_.
  std::array<uint64_t, kMastersMax> epochs_{};
  std::array<uint64_t, kMastersMax> terms_{};  // the last that each master knew of
  std::optional<size_t> leader_;
  uint64_t term_ = 0;
  uint64_t refused_term_ = 0;
  wire::CopyPlan plan_;        // the last one, without its orders
  uint64_t short_blocks_ = 0;  // The last leader's count stands while nobody leads.
  Survey survey_;
  std::future<Survey> next_survey_;
  bool next_survey_stale_ = false;  // An earlier leader wanted it.

  Nanos warned_at_ = 0;  // of a failed copy; the puller's thread has it
  Puller puller_;
};

}  // namespace kvstore
