// A client's share of the hit counts. A node or a master counts the matches that it answers. Only
// the client knows which of its other lookups stand for a match, and which hits it could not read.
// Threads: any.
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

  // The server has counted this match, of which the first `hits` were found.
  void matched(Keys keys, size_t hits);
  // Counts a lookup that the server has not counted. A key was found unless its status is kMiss. In
  // a `chain` the hits end at the first miss. Unless they `were_read`, they are awaited.
  void looked_up(Keys keys, Statuses statuses, bool chain, bool were_read);

  // A read counts only if its block is awaited: a hit that nobody has tried to read since.
  void read(Keys keys, Statuses statuses);
  // Returns which of the leased blocks were awaited, for read_leased(). The keys that `is_leased`
  // denies are unread.
  std::vector<bool> leased(Keys keys, const std::vector<bool>& is_leased);
  // A lease may be read in parts, and its block counts at the first failure.
  void read_leased(std::vector<bool>* awaited, size_t first, Statuses statuses);
  void add_unread(Unread cause, uint64_t blocks);

 private:
  // An entry has 24 bits of a key's lot, and in 8 how often it is awaited. A later key overwrites
  // an earlier one, and racing threads may lose a count. Either leaves a failed read uncounted.
  static constexpr unsigned kIndexBits = 17;
  static constexpr uint32_t kTimesMax = 255;
  struct Entry {
    std::atomic<uint32_t>& word;
    uint32_t tag, times;
    void set(uint32_t new_times) const { word.store(tag | new_times, std::memory_order_relaxed); }
  };
  Entry entry_of(const BlockKey& key);  // REQUIRES: made_.
  bool take(const BlockKey& key);
  void report(const wire::UnreadBlocks& unread);

  KeyCalls& store_;
  std::once_flag making_;
  std::atomic<bool> made_{false};  // A client that never finds a block needs no table.
  std::vector<std::atomic<uint32_t>> awaited_;
};

}  // namespace kvstore
