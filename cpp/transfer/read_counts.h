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

  // Remembers that a lookup found the first `hits` keys, so that a failure to read them can be
  // counted later. The server has already counted the lookup itself.
  void matched(Keys keys, size_t hits);
  // Reports a lookup that the server has not counted. Every status except kMiss is a hit.
  //
  // Set `chain` for a prefix lookup, where every key after the first miss is also a miss. Set
  // `were_read` if the lookup also read the blocks, so that no later read is expected.
  void looked_up(Keys keys, Statuses statuses, bool chain, bool were_read);

  // Counts the blocks that an earlier lookup found, but that this get failed to read. If the client
  // retries the get without a new lookup, the failure is not counted again.
  void read(Keys keys, Statuses statuses);
  // A block can disappear between a lookup and the client's attempt to lease it. This call counts
  // such blocks. It returns true for each hit that did get a lease; read_leased() needs those
  // flags.
  std::vector<bool> leased(Keys keys, const std::vector<bool>& is_leased);
  // Counts failed reads of leased blocks. A block that is read in several calls counts at most
  // once.
  void read_leased(std::vector<bool>* awaited, size_t first, Statuses statuses);
  void add_unread(Unread cause, uint64_t blocks);

 private:
  // The hash table `awaited_` remembers the keys that lookups have found but the client has not yet
  // read. Each entry has a 24-bit hash and an 8-bit count of expected reads. A collision or race
  // can lose an entry, which at worst leaves a failed read uncounted.
  static constexpr unsigned kIndexBits = 17;
  static constexpr uint32_t kTimesMax = 255;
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
  std::once_flag making_;
  // The table is allocated at the first hit, since a client without hits does not need it.
  std::atomic<bool> made_{false};
  std::vector<std::atomic<uint32_t>> awaited_;
};

}  // namespace kvstore
