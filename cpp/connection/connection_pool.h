// ConnectionPool holds a session's idle data connections, and counts those in use.
// Threads: the pool is not thread-safe; the session's mutex guards it.
#pragma once

#include <algorithm>
#include <condition_variable>
#include <memory>
#include <utility>
#include <vector>

#include "connection/link.h"
#include "connection/network_paths.h"
#include "values/timing.h"

namespace kvstore {

class ConnectionPool {
 public:
  using Links = std::vector<std::unique_ptr<Link>>;

  // Calls that wait for a connection get one in the order of their arrival. Otherwise the lanes of a
  // long transfer would take back each connection at once, and no other call would get one.
  class Turn {
   public:
    // `changed` is notified when the call leaves the line.
    Turn(ConnectionPool& pool, std::condition_variable& changed) : pool_(pool), changed_(changed) {}
    ~Turn() { leave(); }
    Turn(const Turn&) = delete;
    Turn& operator=(const Turn&) = delete;
    // Returns whether the pool has a connection to spare for this call, and for all before it.
    bool has_come() const {
      const auto& line = pool_.line_;
      const auto num_before = static_cast<size_t>(std::ranges::find(line, this) - line.begin());
      return pool_.num_in_use_ + num_before < pool_.limit();
    }
    void queue_up() {
      if (!is_queued_) pool_.line_.push_back(this);
      is_queued_ = true;
    }
    void leave() {
      if (!std::exchange(is_queued_, false)) return;
      std::erase(pool_.line_, this);
      changed_.notify_all();
    }

   private:
    ConnectionPool& pool_;
    std::condition_variable& changed_;
    bool is_queued_ = false;
  };

  // Returns an idle connection on the preferred network path, or null. If `check` is set,
  // connections that the node has closed are discarded.
  std::unique_ptr<Link> take_idle(const NetworkPaths* paths, std::optional<size_t> path,
                                  bool check) {
    for (std::unique_ptr<Link>& link : paths == nullptr ? std::span(idle_).first(0) : idle_) {
      if (!paths->up(link->path())) stranded_.push_back(std::move(link));
    }
    if (!stranded_.empty()) std::erase(idle_, nullptr);
    const size_t picked = paths == nullptr ? 0 : paths->pick(path);
    for (auto at = idle_.end(); at != idle_.begin();) {
      if ((*--at)->path() != picked && !is_narrowed()) continue;
      std::unique_ptr<Link> link = std::move(*at);
      at = idle_.erase(at);
      if (!check || link->idle_and_alive()) return link;
    }
    // The caller will now open a connection. If the pool is at its limit, make room by closing an
    // idle connection on another network path.
    if (!idle_.empty() && idle_.size() + num_in_use_ >= kConnectionsMax) close_oldest();
    return nullptr;
  }
  void add_idle(std::unique_ptr<Link> link) { idle_.push_back(std::move(link)); }
  size_t num_idle() const { return idle_.size(); }
  // Removes and returns the idle connections that use a failed network path.
  Links take_stranded() { return std::exchange(stranded_, {}); }
  // Closes the connections that only a past transfer needed, so that other clients of the node, and
  // other sessions of this process, can have them.
  void close_unused(Nanos now) {
    while (idle_.size() > kConnectionsKept &&
           now - idle_.front()->last_activity_at() >= timing.session.close_unused)
      close_oldest();
  }
  void close_idle() {
    idle_.clear();
    stranded_.clear();
  }

  // A connection counts as in use while it is still being opened.
  void begin_use() { ++num_in_use_; }
  void end_use() { --num_in_use_; }
  // Returns whether one more connection would be beyond the few that a session may always have.
  bool has_enough() const { return num_in_use_ + idle_.size() >= kConnectionsKept; }
  // Call this when the node or this process cannot afford one more connection. For a while, calls
  // then wait for those that the pool has. Returns false if it has none.
  bool narrow() {
    narrowed_to_ = num_in_use_ + idle_.size();
    narrowed_until_ = monotonic_now() + kNarrowedFor;
    return narrowed_to_ > 0;
  }

 private:
  static constexpr size_t kConnectionsMax = 32, kConnectionsKept = 4;
  static constexpr Nanos kNarrowedFor = 10'000 * kMillisecond;
  void close_oldest() {
    // The ping tells the node that its last reply arrived. If we closed the connection without it,
    // the node would release the leases granted in that reply.
    idle_.front()->ping();
    idle_.erase(idle_.begin());
  }
  bool is_narrowed() const { return narrowed_to_ > 0 && monotonic_now() < narrowed_until_; }
  size_t limit() const { return is_narrowed() ? narrowed_to_ : kConnectionsMax; }

  Links idle_, stranded_;
  std::vector<const Turn*> line_;
  size_t num_in_use_ = 0, narrowed_to_ = 0;
  Nanos narrowed_until_ = 0;
};

}  // namespace kvstore
