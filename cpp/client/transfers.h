// Calls that go on in the background: submit, then wait, poll or drain.
//
// Life of a transfer: submit() → queued → running → done, and finished once. cancel() makes it
//   finish early, never not.
// Threads: any; workers of its own, started with the first transfer. They need no interpreter.
// Owns: its workers and two event descriptors: one tells of transfers to drain, the other wakes
//   awaiting loops.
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
  CallLimits bind(CallLimits limits) const {  // Cancelling the transfer ends a call under these.
    limits.cancelled = &cancelled;
    return limits;
  }
  uint64_t id = 0;
  std::function<void(Transfer&)> work;
  std::atomic<bool> cancelled{false};
  std::atomic<bool> done{false};
  bool is_save = false;
  // A save lets the running one finish that ends in its long head, if that is quick, so that it finds
  // the head named (node/registered_prefixes.h).
  struct Ids {
    uint64_t head = 0, end = 0;
  } chain;
  bool urgent = false;  // Guarded by the mutex of Transfers.
  Nanos submitted = 0, started = 0;
  // Results; constant once done.
  Nanos finished = 0;
  PutOutcome put;
  GetOutcome get;
  std::optional<Matched> matched;             // none: the node could not be asked
  std::optional<std::vector<bool>> held;      // none: nobody could be asked
  std::optional<wire::GroupsMatched> groups;  // likewise
};

class Transfers {
 public:
  static constexpr size_t kFinishedMax = 65536;

  // Each kind has its own queue and workers, so none waits behind another. A running save also
  // pauses while there are loads, for a quarter of its timeout and at most timing.call.save_yield after it was
  // submitted; so loads cannot starve it. A save that somebody waits for is urgent: it goes to the
  // front of its queue, and no save pauses until it is done, since it may need that one's worker.
  enum class Kind : uint8_t { kMatch, kLoad, kSave };

  Transfers() = default;
  // Cancels what is left and waits for it.
  ~Transfers();
  Transfers(const Transfers&) = delete;
  Transfers& operator=(const Transfers&) = delete;

  // With `here` the work is done before this returns: it is shorter than handing it over. Null if
  // kFinishedMax transfers have finished and nobody has collected them.
  std::shared_ptr<Transfer> submit(std::function<void(Transfer&)> work, bool here,
                                   Kind kind = Kind::kSave, Transfer::Ids chain = {});
  // Returns a call's limits for a transfer that is submitted now. With `idle` its timeout counts
  // from the last progress of any transfer here, so neither queueing nor length cuts it off.
  CallLimits in_background(CallLimits limits, Kind kind, bool idle);
  void hurry(Transfer& transfer);  // Makes an unfinished save urgent, as waiting for it does.
  // True once done; false at the deadline. Collects it: drain() will not name it any more.
  bool wait(Transfer& transfer, Nanos deadline);
  // Finished and not collected, in order of finishing.
  std::vector<std::shared_ptr<Transfer>> drain();
  // A load or save that is still queued ends before this returns, since all workers may be stalled.
  void cancel(Transfer& transfer);
  void cancel_all();
  size_t num_unfinished() const;

  // Readable while something finished and was not drained; nobody is told before it is asked for.
  int event_fd();
  int await_fd() const { return await_event_.fd(); }
  // Whether each finish shall also be signalled on await_fd.
  void set_awaiting(bool awaiting) { awaiting_.store(awaiting); }

 private:
  static constexpr unsigned kWorkers = 2;  // of a queue
  struct Queue {
    std::deque<std::shared_ptr<Transfer>> waiting;
    std::condition_variable submitted;
    std::vector<std::thread> workers;
  };
  // REQUIRES: mutex_ held. If it returns null, `again` is when a transfer may be due.
  std::shared_ptr<Transfer> take_next(Queue& queue, Nanos* again);
  void work(Kind kind);
  void finish(const std::shared_ptr<Transfer>& transfer);

  Traffic traffic_;
  Event finished_event_;
  Event await_event_;
  std::atomic<bool> watched_{false};  // event_fd was asked for
  std::atomic<bool> awaiting_{false};
  mutable std::mutex mutex_;
  // Guarded by mutex_.
  uint64_t next_id_ = 1;
  std::array<Queue, 3> queues_;  // by kind
  std::list<std::shared_ptr<Transfer>> running_;
  std::list<std::shared_ptr<Transfer>> finished_;
  bool stopping_ = false;
  std::condition_variable finished_one_;
};

}  // namespace kvstore
