// ReadCounts sends the server the hit statistics that only the client knows. For example, the
// server cannot tell whether an exists() call was a cache lookup. It also cannot tell that the
// client failed to read a block after a hit.
//
// After a lookup finds a block, the client is expected to read it. This class calls the block
// "awaited" until the client first tries to do so.
// Threads: all methods are thread-safe.
#pragma once

#include <atomic>
#include <mutex>
#include <span>

#include "wire/wire_hit_stats.h"

namespace kvstore {

class KeyCalls;

class ReadCounts {
 public:
  using Keys = std::span<const BlockKey>;
  using Statuses = std::span<const Status>;
  explicit ReadCounts(KeyCalls& store) : store_(store) {}

  // Remembers which blocks a lookup found, so that failed reads of them can be counted later.
  // `hits` is the length of the matched prefix. Use this method for lookups that the server counts
  // itself.
  void matched(Keys keys, size_t hits);
  // Reports a lookup that the server has not counted itself. Any status other than kMiss counts as
  // a hit.
  //
  // Set `chain` for a prefix lookup, in which the hits end at the first miss. Set `were_read` if
  // the client has already read the blocks.
  void looked_up(Keys keys, Statuses statuses, bool chain, bool were_read);

  // Counts the cache hits that a get failed to read. Each hit counts at most once, even if
  // the get is retried.
  void read(Keys keys, Statuses statuses);
  // A block can disappear after a lookup finds it and before the client leases it. This method
  // counts such blocks. It returns the `awaited` argument for read_leased().
  std::vector<bool> leased(Keys keys, const std::vector<bool>& is_leased);
  // Counts failed reads of leased blocks. A block that is read in several calls counts at most
  // once.
  void read_leased(std::vector<bool>* awaited, size_t first, Statuses statuses);
  void add_unread(Unread cause, uint64_t blocks);

 private:
  // A hash table with 2^kIndexBits entries tracks the blocks that the client has found but not yet
  // read. A collision or race can lose an entry, which affects only statistics.
  static constexpr unsigned kIndexBits = 17;
  static constexpr uint32_t kExpectedReadsMax = 255;
  // An Entry packs a key's 24-bit hash and an 8-bit count of expected reads into one word.
  struct Entry {
    std::atomic<uint32_t>& word;
    uint32_t tag, times;
    void set(uint32_t new_times) const { word.store(tag | new_times, std::memory_order_relaxed); }
  };
  // Returns the key's entry in the hash table `awaited_`, which must already be allocated.
  Entry entry_of(const BlockKey& key);
  bool take(const BlockKey& key);
  void report(const wire::UnreadBlocks& unread);

  KeyCalls& store_;
  std::once_flag allocate_once_;
  // `allocated_` is true once `awaited_` is allocated, which happens at the first cache hit.
  std::atomic<bool> allocated_{false};
  std::vector<std::atomic<uint32_t>> awaited_;
};

}  // namespace kvstore
