// While a request waits in an engine's queue, Prefetcher loads its blocks from SSD into DRAM.
//
// Blocks that are prefetched but not yet read may fill at most a quarter of the DRAM pool. This
// leaves room for other blocks. At that limit, prefetching waits until earlier blocks are read. A
// prefetch request expires after a minute.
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
    Nanos expires = 0;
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

  Blocks& blocks_;
  const uint64_t unread_bytes_max_, batch_bytes_max_;
  const Promote promote_;
  std::deque<Batch> unread_;  // Only the prefetch thread accesses unread_.
  std::atomic<bool> stopping_{false};
  std::mutex mutex_;  // Guards the members below.
  std::deque<Batch> waiting_;
  size_t num_waiting_keys_ = 0;
  std::condition_variable wake_;
  std::thread thread_;
};

}  // namespace kvstore
