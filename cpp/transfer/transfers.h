// The Transfers class runs a client's lookups, loads and saves on background threads.
//
// submit() queues a transfer, a worker thread runs it, and wait() or drain() collects the result.
// Every transfer finishes exactly once, even if it is cancelled.
//
// Threads: all methods are thread-safe. Workers start on first use, and never need the GIL.
// Ownership: the object owns the worker threads, and the descriptors that event_fd() and await_fd()
// return.
#pragma once

#include <array>
#include <atomic>
#include <condition_variable>
#include <cstdint>
#include <deque>
#include <functional>
#include <list>
#include <memory>
#include <mutex>
#include <optional>
#include <thread>
#include <vector>

#include "transfer/transport.h"
#include "values/types.h"
#include "wire/sockets.h"

namespace kvstore {

struct Transfer {
  // Returns a copy of `limits` that makes the call stop when this transfer is cancelled.
  CallLimits bind(CallLimits limits) const {
    limits.cancelled = &cancelled;
    return limits;
  }
  uint64_t id = 0;
  std::function<void(Transfer&)> work;
  std::atomic<bool> cancelled{false};
  std::atomic<bool> done{false};
  bool is_save = false;
  size_t size_class = 0;  // A load waits only for loads of its own class.
  // A long prompt is saved by several transfers. Running them in order avoids resending keys
  // (node/registered_prefixes.h). These ids give the order: each transfer's `prefix` equals the
  // previous transfer's `end`.
  struct Ids {
    uint64_t prefix = 0, end = 0;
  } chain;
  bool urgent = false;  // Transfers::mutex_ guards this flag.
  Nanos submitted = 0, started = 0;
  // The results below are constant once `done` is set.
  Nanos finished = 0;
  PutOutcome put;
  GetOutcome get;
  // The next three results stay empty if no server could be reached.
  std::optional<Matched> matched;
  std::optional<std::vector<bool>> held;
  std::optional<wire::GroupsMatched> groups;
};

class Transfers {
 public:
  static constexpr size_t kFinishedMax = 65536;

  // Prefix lookups, loads and saves each have their own queue and worker threads. Loads have
  // priority, so a save pauses for a limited time while any load is pending.
  //
  // Loads fall into classes by their size, each four times as large as the previous one. A few loads
  // of each class run at once, in the order of their arrival. So a short load passes long ones, and
  // never starves them.
  enum class Kind : uint8_t { kMatch, kLoad, kSave };

  Transfers() = default;
  // Cancels all unfinished transfers and waits for them.
  ~Transfers();
  Transfers(const Transfers&) = delete;
  Transfers& operator=(const Transfers&) = delete;

  // Queues `work` for a worker thread. For very short work, pass here=true to run it on the calling
  // thread. Returns null if kFinishedMax results are already waiting to be collected.
  std::shared_ptr<Transfer> submit(std::function<void(Transfer&)> work, bool here,
                                   Kind kind = Kind::kSave, Transfer::Ids chain = {},
                                   uint64_t bytes = 0);
  // Returns the time limits for a background call. If `idle` is true, the call does not time out
  // while any background transfer is making progress.
  CallLimits in_background(CallLimits limits, Kind kind, bool idle);
  // Marks a save as urgent, and moves it ahead of the ordinary saves. Until it finishes, no save
  // pauses for loads, so that a worker becomes free for it. wait() calls this too.
  void hurry(Transfer& transfer);
  // Waits for the transfer, and returns false on timeout. After a successful wait, drain() no
  // longer returns the transfer.
  bool wait(Transfer& transfer, Nanos deadline);
  // Collects the finished transfers, in the order in which they finished.
  std::vector<std::shared_ptr<Transfer>> drain();
  // Cancels a transfer. A load or save that is still queued ends at once, even if all worker
  // threads are stuck.
  void cancel(Transfer& transfer);
  void cancel_all();
  size_t num_unfinished() const;

  // Returns a descriptor that is readable whenever drain() has transfers to return.
  int event_fd();
  // Returns the descriptor that wakes an event loop while it awaits a transfer.
  int await_fd() const { return await_event_.fd(); }
  // While `awaiting` is true, each transfer signals await_fd() when it finishes.
  void set_awaiting(bool awaiting) { awaiting_.store(awaiting); }

 private:
  static constexpr size_t kWorkers = 2;  // This many lookups, and this many saves, run at once.
  static constexpr size_t kSizeClasses = 7;
  struct Queue {
    std::deque<std::shared_ptr<Transfer>> waiting;
    std::condition_variable submitted;
    std::vector<std::thread> workers;
  };
  // Dequeues the next runnable transfer. If there is none, returns null and stores the time for the
  // next check in `*again`.
  // REQUIRES: mutex_ is held.
  std::shared_ptr<Transfer> take_next(Kind kind, Nanos* again);
  size_t workers_wanted(Kind kind) const;  // REQUIRES: mutex_ is held.
  void work(Kind kind);
  void finish(const std::shared_ptr<Transfer>& transfer);

  Traffic traffic_;
  Event finished_event_;
  Event await_event_;
  std::atomic<bool> watched_{false};  // This flag is set once event_fd() has been called.
  std::atomic<bool> awaiting_{false};
  mutable std::mutex mutex_;
  // mutex_ guards the members below.
  uint64_t next_id_ = 1;
  std::array<Queue, 3> queues_;  // The array is indexed by Kind.
  // These arrays count the loads of each size class: the queued ones, and those on a worker.
  std::array<size_t, kSizeClasses> loads_waiting_{}, loads_running_{};
  std::list<std::shared_ptr<Transfer>> running_;
  std::list<std::shared_ptr<Transfer>> finished_;
  bool stopping_ = false;
  std::condition_variable finished_one_;
};

}  // namespace kvstore
