// Transfers runs store calls in the background.
//
//   1. submit() queues a transfer.
//   2. A worker runs it. Every transfer finishes exactly once; cancel() only makes that sooner.
//   3. wait() or drain() collects the finished transfer.
//
// Threads: all methods are thread-safe. Workers start on first use, and never need the GIL.
// Ownership: it owns the workers and two event descriptors. One signals that there are transfers to
// drain, and the other wakes event loops that await a transfer.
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
  // Returns `limits` tied to this transfer, so that cancelling the transfer cancels the call.
  CallLimits bind(CallLimits limits) const {
    limits.cancelled = &cancelled;
    return limits;
  }
  uint64_t id = 0;
  std::function<void(Transfer&)> work;
  std::atomic<bool> cancelled{false};
  std::atomic<bool> done{false};
  bool is_save = false;
  // `prefix` identifies a prompt before a save appends to it, and `end` identifies it afterwards.
  // The ids keep a prompt's saves in order, so that a save need not resend the earlier blocks' keys
  // (node/registered_prefixes.h).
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

  // Matches, loads and saves each have their own queue and workers. Loads have priority, so a save
  // pauses while any are pending. To avoid starvation, the pause ends after a quarter of the save's
  // timeout or after timing.call.save_yield, whichever comes first.
  //
  // A save becomes urgent when a thread waits for it, and moves to the front of its queue. All
  // saves then stop yielding to loads, so that a worker becomes free for the urgent one.
  enum class Kind : uint8_t { kMatch, kLoad, kSave };

  Transfers() = default;
  // Cancels all unfinished transfers and waits for them.
  ~Transfers();
  Transfers(const Transfers&) = delete;
  Transfers& operator=(const Transfers&) = delete;

  // Queues `work`. If the `here` flag is set, runs it on the calling thread instead, which is
  // faster for very short work. Returns null if kFinishedMax finished transfers are still
  // uncollected.
  std::shared_ptr<Transfer> submit(std::function<void(Transfer&)> work, bool here,
                                   Kind kind = Kind::kSave, Transfer::Ids chain = {});
  // Returns the limits for a background transfer. If the `idle` flag is set, the transfer times out
  // only when none of the client's transfers is making progress.
  CallLimits in_background(CallLimits limits, Kind kind, bool idle);
  // Moves an unfinished save to the front of its queue, and stops saves from pausing for loads.
  void hurry(Transfer& transfer);
  // Waits for the transfer, and returns false on timeout. After a successful wait, drain() no
  // longer returns the transfer.
  bool wait(Transfer& transfer, Nanos deadline);
  // Collects the finished transfers, in the order in which they finished.
  std::vector<std::shared_ptr<Transfer>> drain();
  // Cancels a transfer. A load or save that is still queued finishes on the calling thread, because
  // all workers may be stalled.
  void cancel(Transfer& transfer);
  void cancel_all();
  size_t num_unfinished() const;

  // Returns a descriptor that is readable whenever drain() has transfers to return. Signalling
  // starts with the first call to this method.
  int event_fd();
  int await_fd() const { return await_event_.fd(); }
  // Sets whether every finished transfer also signals await_fd().
  void set_awaiting(bool awaiting) { awaiting_.store(awaiting); }

 private:
  static constexpr unsigned kWorkers = 2;  // Each queue has this many worker threads.
  struct Queue {
    std::deque<std::shared_ptr<Transfer>> waiting;
    std::condition_variable submitted;
    std::vector<std::thread> workers;
  };
  // Dequeues the next runnable transfer. If there is none, returns null and stores the time for the
  // next check in `*again`.
  // REQUIRES: mutex_ is held.
  std::shared_ptr<Transfer> take_next(Queue& queue, Nanos* again);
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
  std::list<std::shared_ptr<Transfer>> running_;
  std::list<std::shared_ptr<Transfer>> finished_;
  bool stopping_ = false;
  std::condition_variable finished_one_;
};

}  // namespace kvstore
