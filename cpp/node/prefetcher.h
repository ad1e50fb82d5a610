// While a request waits in an engine's queue, Prefetcher loads its blocks from SSD into DRAM.
//
// Blocks that are prefetched but not yet read may fill at most a quarter of the DRAM pool. This
// leaves room for other blocks. At that limit, prefetching waits until earlier blocks are read. An
// engine may abort a request without a word, so blocks that stay unread for some seconds stop counting
// when a newer request waits. They then age in DRAM like other blocks. A request expires after a minute.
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
    // In a prompt's last batch, `chain` lists all keys of the prompt. They are marked as recently
    // used when the prefetch ends.
    std::vector<BlockKey> chain{};
  };
  void run();
  void promote(Batch batch);
  void touch(KeySpan chain, const Namespace& space);
  void keep_demoted(Batch* batch) const;
  void keep_unread(Batch* batch) const;
  bool has_room(uint64_t bytes);
  uint64_t give_way();

  Blocks& blocks_;
  const uint64_t unread_bytes_max_, batch_bytes_max_;
  const Promote promote_;
  // Only the prefetch thread accesses the next two members.
  std::deque<Batch> unread_;
  Nanos last_read_ = 0;  // The thread last noticed the read of a prefetched block at this time.
  std::atomic<bool> stopping_{false};
  std::mutex mutex_;  // Guards the members below.
  std::deque<Batch> waiting_;
  size_t num_waiting_keys_ = 0;
  uint64_t last_request_ = 0;
  std::condition_variable wake_;
  std::thread thread_;
};

}  // namespace kvstore
