// While a request waits in an engine's queue, Prefetcher loads its blocks from SSD into DRAM.
//
// Requests are served in order. Their unread blocks may fill a quarter of the DRAM pool, and at that
// limit the next request waits until earlier blocks are read. A request expires after a minute.
//
// An engine aborts a request without a word. A request counts as aborted if it is some seconds old and
// a later one has been read. Its blocks then stop counting, and age in DRAM like other blocks.
//
// If nothing at all is read, the engines may have aborted everything, or may be busy. The newest requests
// are then served *early*, within a second quarter of the pool, and the next read tells which it is.
// Threads: any. The prefetch thread starts on first use.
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

  // Queues the blocks for promotion, and returns without waiting for the SSD.
  void add(KeySpan keys, const Namespace& space);
  void stop();

 private:
  // A Batch holds the blocks that are promoted in one call.
  struct Batch {
    const Namespace* space = nullptr;
    std::vector<BlockKey> keys{};
    uint64_t bytes = 0;
    uint64_t request = 0;  // Requests are numbered in the order of their arrival.
    Nanos since = 0;       // This is the time of the request, and later that of the promotion.
    bool was_served_early = false;
    // In a prompt's last batch, `chain` lists all keys of the prompt. They are marked as recently
    // used when the prefetch ends.
    std::vector<BlockKey> chain{};
  };
  void run();
  using Batches = std::deque<Batch>;
  // The next three methods return whether they have made progress.
  bool serve_next();
  bool drop_aborted();
  bool serve_early();
  void pop_waiting();
  void promote(Batch batch, Batches* unread);
  void touch(KeySpan chain, const Namespace& space);
  void keep_demoted(Batch* batch) const;
  bool keep_unread(Batch* batch) const;
  bool has_room(uint64_t bytes);

  Blocks& blocks_;
  const uint64_t unread_bytes_max_, batch_bytes_max_;
  const Promote promote_;
  // Only the prefetch thread accesses the next four members.
  Batches unread_, early_;
  uint64_t newest_read_ = 0;  // This is the newest request whose read the thread has noticed.
  Nanos moved_at_ = 0;  // A batch of unread_ was last promoted or seen to be read at this time.
  std::atomic<bool> stopping_{false};
  std::mutex mutex_;  // Guards the members below.
  // Other threads only append, so the prefetch thread may use a batch without the mutex.
  Batches waiting_;
  size_t num_waiting_keys_ = 0;
  uint64_t last_request_ = 0;
  std::condition_variable wake_;
  std::thread thread_;
};

}  // namespace kvstore
