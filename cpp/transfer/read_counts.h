// ReadCounts collects the hit statistics that a server cannot see. These are cache lookups made
// through calls such as exists(), and blocks that matched but then could not be read.
//
// A matched block is called "awaited" until the first attempt to read it.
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

  // Records a match that the server has already counted. The first `hits` keys were found.
  void matched(Keys keys, size_t hits);
  // Counts a lookup that the server has not counted. Any status but kMiss is a hit. The `chain`
  // flag counts only the hits before the first miss. Set `were_read` if the lookup also read the
  // blocks.
  void looked_up(Keys keys, Statuses statuses, bool chain, bool were_read);

  // Counts matched blocks that could not be read. Only the first read after a match counts.
  void read(Keys keys, Statuses statuses);
  // Counts the blocks that matched earlier but could not be leased. Returns flags for the matched
  // blocks that were leased; pass them to read_leased().
  std::vector<bool> leased(Keys keys, const std::vector<bool>& is_leased);
  // Counts failed reads of leased blocks. A block that is read in several calls counts at most
  // once.
  void read_leased(std::vector<bool>* awaited, size_t first, Statuses statuses);
  void add_unread(Unread cause, uint64_t blocks);

 private:
  // The table counts, for each key, the matches that no read has followed yet. An entry has a
  // 24-bit hash and an 8-bit count. Collisions and races can lose an entry, but at worst a failed
  // read then goes uncounted.
  static constexpr unsigned kIndexBits = 17;
  static constexpr uint32_t kTimesMax = 255;
  struct Entry {
    std::atomic<uint32_t>& word;
    uint32_t tag, times;
    void set(uint32_t new_times) const { word.store(tag | new_times, std::memory_order_relaxed); }
  };
  Entry entry_of(const BlockKey& key);  // REQUIRES: the table has been allocated.
  bool take(const BlockKey& key);
  void report(const wire::UnreadBlocks& unread);

  KeyCalls& store_;
  std::once_flag making_;
  // The table is allocated at the first hit, since a client without hits does not need it.
  std::atomic<bool> made_{false};
  std::vector<std::atomic<uint32_t>> awaited_;
};

}  // namespace kvstore
