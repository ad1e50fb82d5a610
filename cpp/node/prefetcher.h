// Promotes the blocks of requests that wait in an engine's queue, so that their loads find them in DRAM.
//
// A long queue must not flush the DRAM. So the blocks that it has promoted, and that nobody has read
// since, take at most a quarter of the pool. Later ones wait in their order until earlier ones are read.
// After a minute a request counts as abandoned, and its blocks neither wait nor count any more.
// Threads: any. Its own thread starts with the first block.
#pragma once

#include <deque>
#include <thread>

#include "node/promoter.h"

namespace kvstore {

class Prefetcher {
 public:
  using Promote = std::function<void(KeySpan, const Namespace&, const CallLimits&)>;
  Prefetcher(Blocks& blocks, uint64_t pool_bytes, Promote promote);
  ~Prefetcher() { stop(); }
  Prefetcher(const Prefetcher&) = delete;
  Prefetcher& operator=(const Prefetcher&) = delete;

  void add(KeySpan keys, const Namespace& space);  // It does not wait for the tier.
  void stop();

 private:
  // These blocks are promoted in one call.
  struct Batch {
    const Namespace* space = nullptr;
    std::vector<BlockKey> keys{};
    uint64_t bytes = 0;
    Nanos expires = 0;
    std::vector<BlockKey> chain{};  // A request's last batch has all its keys.
  };
  void run();
  void promote(Batch batch);
  void touch(KeySpan chain, const Namespace& space);
  void keep_demoted(Batch* batch) const;
  void keep_unread(Batch* batch) const;
  bool has_room(uint64_t bytes);

  Blocks& blocks_;
  const uint64_t unread_bytes_max_, batch_bytes_max_;
  const Promote promote_;
  std::deque<Batch> unread_;  // Only the thread uses it.
  std::atomic<bool> stopping_{false};
  std::mutex mutex_;  // It guards the rest.
  std::deque<Batch> waiting_;
  size_t num_waiting_keys_ = 0;
  std::condition_variable wake_;
  std::thread thread_;
};

}  // namespace kvstore
